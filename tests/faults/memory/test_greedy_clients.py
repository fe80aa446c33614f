"""The node's memory stays bounded when clients send requests and never read the responses.

The quick tests use a node with small limits, and the slow test runs the attacks at full size. Other
tests here check that the limits do not affect well-behaved clients.
"""

import socket
import statistics
import struct
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from multiprocessing import get_context
from pathlib import Path

import grpc
import pytest

from kvnode.base.codes import Code, Kind
from kvnode.client.client import Client
from kvnode.client.messages import range_request
from kvnode.proto import rpc_pb2 as pb
from tests.faults.attacks.probe_client import MIB, GrpcProbeClient
from tests.faults.memory.greedy_client import (
    GRPC,
    HTTP1,
    LARGE,
    NATIVE,
    PREFACE,
    VALUE_BYTES,
    GreedyClient,
    attack,
    data,
    h2_frame,
    head,
    watch_create,
)
from tests.support.clients.binding import (
    MESSAGE,
    PIECE,
    PING,
    PONG,
    REQUEST,
    REQUESTS,
    TAKEN,
    Binding,
    watch,
)
from tests.support.clients.outcomes import start_all
from tests.support.servers.node import Node
from tests.support.servers.process import GATEWAYS
from tests.support.waiting import wait_until

ATTACKS = {**GRPC, **HTTP1, **NATIVE}
ONE, ALL = 32 * MIB, GATEWAYS * 128 * MIB
SMALL_LIMITS = (f"--max-client-bytes={ONE}", f"--max-all-clients-bytes={ALL}")


def fill(node: Node, count: int) -> None:
    """Writes the data that the attacks read: one large value and `count` values of 16 KB."""
    with Client(node.endpoint, timeout=60) as client:
        client.put(LARGE, bytes(VALUE_BYTES))
        for number in range(count):
            client.put(b"hoard/%d" % number, bytes(16384))


def disconnected_clients(node: Node) -> int:
    """Returns the number of clients that the node has disconnected, from /metrics."""
    with urllib.request.urlopen(f"http://127.0.0.1:{node.port}/metrics", timeout=10) as answer:
        for line in answer.read().decode().splitlines():
            if line.startswith("kvnode_clients_ended_total "):
                return int(float(line.split()[1]))
    raise AssertionError("no such counter")


@pytest.fixture(scope="module")
def small(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node with small memory limits."""
    node = Node(tmp_path_factory.mktemp("hoard") / "data", *SMALL_LIMITS)
    node.start()
    try:
        fill(node, 200)
        yield node
    finally:
        node.stop()
    node.fsck()


@pytest.mark.slow(seconds=20)
def test_no_attack_fills_the_memory(small: Node) -> None:
    """Runs all attacks at once, each until the node stops accepting its data."""
    before = small.memory().pss_anon
    peak = 0
    greedy_clients = {
        name: GreedyClient(small.zmq_port if name in NATIVE else small.port, attack, name in NATIVE)
        for name, attack in ATTACKS.items()
    }
    busy = dict(greedy_clients)
    until = time.monotonic() + 8
    while busy and time.monotonic() < until:
        for name, greedy_client in list(busy.items()):
            sent = greedy_client.sent
            greedy_client.push(0.06)
            if greedy_client.sent == sent or greedy_client.ended:
                del busy[name]
        peak = max(peak, small.memory().pss_anon - before)
    print(
        {
            name: (greedy_client.sent, greedy_client.ended)
            for name, greedy_client in greedy_clients.items()
        },
        peak / MIB,
    )
    with Client(small.endpoint, timeout=10) as client:
        client.put(b"honest", b"x")
        assert client.get(b"honest") is not None
    # Without limits the peak exceeds 1 GB. It includes consensus and the applier, which the
    # limits do not cover.
    assert peak < 4 * ALL
    for greedy_client in greedy_clients.values():
        greedy_client.close()


@pytest.mark.slow(seconds=20)
def test_grpc_client_that_does_not_read_responses_is_disconnected(small: Node) -> None:
    """The client reads its socket but sends no window updates, so its responses pile up."""
    before = disconnected_clients(small)
    greedy_client = GreedyClient(small.port, GRPC["gets"], drain=True)
    assert greedy_client.is_disconnected_within(2 * ONE)
    assert disconnected_clients(small) == before + 1


def test_native_client_that_ignores_errors_is_disconnected(small: Node) -> None:
    """A ZeroMQ client keeps sending requests and never reads the responses or errors."""
    before = disconnected_clients(small)
    greedy_client = GreedyClient(small.zmq_port, NATIVE["native gets"], zmtp=True)
    assert greedy_client.is_disconnected_within(2 * ONE)
    assert disconnected_clients(small) > before


@pytest.mark.slow(seconds=10)
def test_requests_for_progress_do_not_pile_up_above_the_limit(tmp_path: Path) -> None:
    """They would fill the stream's inbox, which ends it. Each further stream has another inbox."""
    with (
        Node(tmp_path, f"--max-client-bytes={4 * MIB}") as node,
        Client(node.endpoint, timeout=60) as client,
        closing(Binding(node.endpoint)) as binding,
    ):
        client.publish(dict.fromkeys("abcde", bytes(MIB)))
        binding.hello()
        binding.stream(1, Kind.WATCH, watch(b"a", b"z", start_revision=1), window=1)
        assert pb.WatchResponse.FromString(binding.message(1).body).created
        for _ in range(80):
            item = REQUEST.pack(1, 2, Kind.WATCH, 0, 0, 0, 0) + b"\x1a\0"
            binding.send(REQUESTS, item * 10_000, 10_000)
            binding.send(PING)
            assert binding.next_reply()[0] == PONG
        binding.send(TAKEN, struct.pack("<II", 1, 64 * MIB))
        assert len(pb.WatchResponse.FromString(binding.message(1).body).events) == 5
        progress = binding.message(1)
        assert progress.code == Code.OK
        assert pb.WatchResponse.FromString(progress.body).watch_id == -1


def test_pieces_cannot_exceed_the_credit(small: Node) -> None:
    with closing(Binding(small.endpoint)) as binding:
        binding.send(PIECE, b"a", binding.hello().credit_bytes + MESSAGE.size + 1)
        assert binding.error()[0] == Code.MALFORMED


class Frames:
    """Counts the DATA frames received on each stream of an HTTP/2 connection."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.rest = b""
        self.counts: dict[int, int] = {}

    def wait(self, streams: int, frames: int) -> None:
        """Reads until `streams` streams have received `frames` frames each."""
        while sum(count >= frames for count in self.counts.values()) < streams:
            got = self.sock.recv(1 << 20)
            assert got, "the node closed the connection"
            self.rest += got
            at = 0
            while len(self.rest) - at >= 9:
                high, low, kind, _, stream = struct.unpack_from(">BHBBI", self.rest, at)
                size = (high << 16) + low
                if len(self.rest) - at < 9 + size:
                    break
                if kind == 0:
                    self.counts[stream] = self.counts.get(stream, 0) + 1
                at += 9 + size
            self.rest = self.rest[at:]


def test_ten_thousand_watches_on_one_connection(tmp_path: Path) -> None:
    """It has its own node, because the attacks leave memory in use."""
    with Node(tmp_path / "data", *SMALL_LIMITS) as node:
        watch_on_one_connection(node, 10_000)


def test_an_idle_node_confirms_twenty_thousand_watches(tmp_path: Path) -> None:
    """A flush parses the last requests, and no other client wakes the gateway after it."""
    with Node(tmp_path / "data") as node:
        watch_on_one_connection(node, 20_000)


def watch_on_one_connection(node: Node, count: int) -> None:
    """Opens `count` streams, 500 at a time, and waits for an event on each."""
    with socket.create_connection(("127.0.0.1", node.port), timeout=30) as sock:
        sock.sendall(PREFACE + h2_frame(8, 0, 0, struct.pack(">I", 1 << 30)))
        frames = Frames(sock)
        create = watch_create(b"watched", start=0)
        for first in range(0, count, 500):
            sock.sendall(
                b"".join(
                    head(stream, "/etcdserverpb.Watch/Watch") + data(stream, create, end=False)
                    for stream in range(2 * first + 1, 2 * first + 1001, 2)
                )
            )
            frames.wait(first + 500, 1)
        with Client(node.endpoint) as client:
            client.put(b"watched", b"x" * 1000)
        frames.wait(count, 2)


RESPONSES = 60  # concurrent responses of VALUE_BYTES each, about twice the limit


def test_burst_above_the_limit_is_served_over_grpc(small: Node) -> None:
    ask = pb.RangeRequest(key=LARGE)
    txn = pb.TxnRequest(success=[pb.RequestOp(request_range=ask)])
    with grpc.insecure_channel(f"127.0.0.1:{small.port}") as channel:
        read = channel.unary_unary(
            "/etcdserverpb.KV/Range", pb.RangeRequest.SerializeToString, pb.RangeResponse.FromString
        )
        run = channel.unary_unary(
            "/etcdserverpb.KV/Txn", pb.TxnRequest.SerializeToString, pb.TxnResponse.FromString
        )
        reads = [read.future(ask, timeout=60) for _ in range(RESPONSES)]
        runs = [run.future(txn, timeout=60) for _ in range(RESPONSES)]
        for call in reads:
            assert len(call.result().kvs[0].value) == VALUE_BYTES
        for call in runs:
            assert len(call.result().responses[0].response_range.kvs[0].value) == VALUE_BYTES


def test_burst_above_the_limit_is_served_over_zeromq(small: Node) -> None:
    ask = range_request(LARGE)
    with Client(small.endpoint, timeout=60) as client:
        for pending in start_all(client, [(Kind.RANGE, ask)] * RESPONSES):
            assert len(pending.result()) > VALUE_BYTES


# --- at full size ---------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def full(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node with default settings."""
    node = Node(tmp_path_factory.mktemp("full") / "data")
    node.start()
    try:
        fill(node, 4000)
        yield node
    finally:
        node.stop()
    node.fsck()


def p99(times: list[float]) -> float:
    """Returns the 99th percentile of a probe client's round times, in seconds."""
    return statistics.quantiles(times, n=100)[98] if len(times) > 1 else 0.0


@pytest.mark.slow(seconds=90)
@pytest.mark.parametrize("name", ATTACKS)
def test_full_size_attack(full: Node, name: str) -> None:
    """One attacker adds less than 600 MiB to the node. Prints another client's latency."""
    native = name in NATIVE
    before = full.memory().pss_anon
    probe_client = GrpcProbeClient(full.port)
    probe_client.start()
    wait_until(lambda: len(probe_client.times) >= 500 or not probe_client.is_alive())
    quiet = p99(probe_client.times)
    rounds_before_attack = len(probe_client.times)
    with ProcessPoolExecutor(1, get_context("forkserver")) as pool, full.watch_memory() as peak:
        port = full.zmq_port if native else full.port
        sent, ended = pool.submit(attack, port, name, 12).result()
    under = p99(probe_client.times[rounds_before_attack:])
    probe_client.ending.set()
    probe_client.join()
    growth = peak.pss_anon - before
    print(
        f"\n{name}: + {growth / MIB:.0f} MiB, sent {sent / MIB:.1f} MiB, ended: "
        f"{ended}, p99 {quiet * 1000:.1f} -> {under * 1000:.1f} ms"
    )
    assert probe_client.error is None, probe_client.error
    assert growth < 600 * MIB
