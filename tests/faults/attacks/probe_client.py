"""A node under attack, and a well-behaved client that uses it at the same time.

The attack tests of both ports end with `Target.check`. It asserts that the gateway survived, that
its memory stayed bounded and that the client was served. It also prints the client's p99 latency.
"""

import contextlib
import statistics
import threading
import time
from collections.abc import Callable, Iterator

import grpc

from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as pb
from tests.support.servers.node import Node
from tests.support.servers.process import memory

MIB = 1 << 20
ROUNDS = 150


class ProbeClient(threading.Thread):
    """A well-behaved client that puts and gets in a loop and times each round."""

    def __init__(self, endpoint: str) -> None:
        super().__init__(daemon=True)
        self.endpoint = endpoint
        self.times: list[float] = []
        self.ending = threading.Event()
        self.error: Exception | None = None

    @contextlib.contextmanager
    def connect(self) -> Iterator[Callable[[], None]]:
        """Connects and yields a function that runs one round."""
        with Client(self.endpoint, timeout=10) as client:

            def rounds() -> None:
                client.put(b"bystander", b"x")
                assert client.get(b"bystander") is not None

            yield rounds

    def run(self) -> None:
        try:
            with self.connect() as rounds:
                while not self.ending.is_set():
                    begun = time.monotonic()
                    rounds()
                    self.times.append(time.monotonic() - begun)
                    self.ending.wait(0.002)
        except Exception as error:
            self.error = error


class GrpcProbeClient(ProbeClient):
    """A probe client that uses the etcd API."""

    def __init__(self, port: int) -> None:
        super().__init__(f"127.0.0.1:{port}")

    @contextlib.contextmanager
    def connect(self) -> Iterator[Callable[[], None]]:
        with grpc.insecure_channel(self.endpoint) as channel:
            put = channel.unary_unary(
                "/etcdserverpb.KV/Put", pb.PutRequest.SerializeToString, pb.PutResponse.FromString
            )
            read = channel.unary_unary(
                "/etcdserverpb.KV/Range",
                pb.RangeRequest.SerializeToString,
                pb.RangeResponse.FromString,
            )

            def rounds() -> None:
                put(pb.PutRequest(key=b"bystander", value=b"x"), timeout=10)
                assert read(pb.RangeRequest(key=b"bystander"), timeout=10).count == 1

            yield rounds


class Target:
    """A node with a probe client; `check` ends each test."""

    def __init__(self, node: Node, grpc: bool = False) -> None:
        self.node = node
        self.port = node.zmq_port
        self.client_port = node.port
        with Client(node.endpoint) as client:
            client.put(b"warm", b"up")
        self.gateways = node.gateway_pids()
        self.before = memory(self.gateways).pss_anon
        self.peak = self.before
        self.probe_client = GrpcProbeClient(node.port) if grpc else ProbeClient(node.endpoint)
        self.probe_client.start()

    def look(self) -> int:
        """Returns the gateways' memory growth in bytes and updates the peak."""
        now = memory(self.gateways).pss_anon
        self.peak = max(self.peak, now)
        return now - self.before

    def check(self, what: str, growth_max: int = 40 * MIB) -> None:
        until = time.monotonic() + 10
        while len(self.probe_client.times) < ROUNDS and time.monotonic() < until:
            time.sleep(0.01)
        self.probe_client.ending.set()
        self.probe_client.join(15)
        assert self.probe_client.error is None, self.probe_client.error
        assert self.node.gateway_pids() == self.gateways, "\n".join(self.node.tail)
        self.look()
        growth = self.peak - self.before
        times = self.probe_client.times
        p99 = statistics.quantiles(times, n=100)[98] if len(times) > 1 else 0.0
        print(
            f"\n{what}: gateway survived, peak memory + {growth / MIB:.1f} MiB, probe client "
            f"{len(times)} rounds, p99 {p99 * 1000:.1f} ms"
        )
        assert growth < growth_max
        assert len(times) > 1
