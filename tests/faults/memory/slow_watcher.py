"""Loads a node while many watchers read, and one may have stopped reading.

The readers are raw HTTP/2 connections that discard their input, so that they keep up.
"""

import re
import selectors
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kvnode.proto import rpc_pb2
from tests.support.clients.watch_stream import dial
from tests.support.servers.etcd import find
from tests.support.servers.node import Node
from tests.support.servers.process import cpu_seconds

WINDOW = 1 << 30
PER_CONNECTION = 111
# Watch all keys, because `benchmark put` writes random ones.
KEY, END = b"\0", b"\0"
SMALL_WINDOW = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 65536))


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return (
        len(payload).to_bytes(3, "big") + bytes([kind, flags]) + struct.pack(">I", stream) + payload
    )


def literal(name: bytes, value: bytes) -> bytes:
    """Encodes a header field without indexing or Huffman coding (RFC 7541 6.2.2)."""
    return bytes([0, len(name)]) + name + bytes([len(value)]) + value


def create(key: bytes, end: bytes) -> rpc_pb2.WatchRequest:
    request = rpc_pb2.WatchCreateRequest(key=key, range_end=end)
    return rpc_pb2.WatchRequest(create_request=request)


class Drains:
    """Watchers that read continuously and discard the data."""

    def __init__(self, port: int, watchers: int) -> None:
        self.selector = selectors.DefaultSelector()
        self.bytes = 0
        self.ended = False
        while watchers > 0:
            self._connect(port, min(watchers, PER_CONNECTION))
            watchers -= PER_CONNECTION
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _connect(self, port: int, watchers: int) -> None:
        sock = socket.create_connection(("127.0.0.1", port))
        headers = b"".join(
            literal(name, value)
            for name, value in (
                (b":method", b"POST"),
                (b":scheme", b"http"),
                (b":authority", b"localhost"),
                (b":path", b"/etcdserverpb.Watch/Watch"),
                (b"te", b"trailers"),
                (b"content-type", b"application/grpc"),
            )
        )
        body = create(KEY, END).SerializeToString()
        message = b"\0" + struct.pack(">I", len(body)) + body
        sock.sendall(
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
            + frame(4, 0, 0, struct.pack(">HI", 4, WINDOW))
            + frame(8, 0, 0, struct.pack(">I", WINDOW))
            + frame(4, 1, 0, b"")
            + frame(1, 4, 1, headers)
            + frame(0, 0, 1, message * watchers)
        )
        sock.setblocking(False)
        self.selector.register(sock, selectors.EVENT_READ, [0])

    def _run(self) -> None:
        buffer = bytearray(1 << 20)
        while not self.ended:
            for key, _ in self.selector.select(0.2):
                sock = key.fileobj
                assert isinstance(sock, socket.socket)
                n = sock.recv_into(buffer)
                self.bytes += n
                key.data[0] += n
                if key.data[0] >= WINDOW // 2:
                    more = struct.pack(">I", key.data[0])
                    sock.sendall(frame(8, 0, 0, more) + frame(8, 0, 1, more))
                    key.data[0] = 0

    def close(self) -> None:
        self.ended = True
        self.thread.join()
        for key in list(self.selector.get_map().values()):
            assert isinstance(key.fileobj, socket.socket)
            key.fileobj.close()


class Stalled:
    """A watcher that does not read until `read_until` is called."""

    def __init__(self, port: int) -> None:
        self.channel = dial(f"127.0.0.1:{port}", *SMALL_WINDOW)
        method = self.channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=lambda m: m.SerializeToString(),
            response_deserializer=rpc_pb2.WatchResponse.FromString,
        )
        self.wait = threading.Event()
        self.call = method(self._requests())
        created = next(self.call)
        assert created.created
        self.revision = int(created.header.revision)

    def _requests(self) -> Iterator[rpc_pb2.WatchRequest]:
        yield create(KEY, END)
        self.wait.wait()

    def read_until(self, upto: int) -> int:
        """Reads up to a revision, checks for gaps and duplicates, and returns the event count."""
        count = 0
        for response in self.call:
            for event in response.events:
                self.revision += 1
                assert event.kv.mod_revision == self.revision
                count += 1
            if self.revision >= upto:
                return count
        raise AssertionError("the stream ended")

    def close(self) -> None:
        self.wait.set()
        self.call.cancel()
        self.channel.close()


@dataclass
class Run:
    """The results of one run."""

    p99_ms: float
    puts_per_second: float
    peak_mib: float
    gateway_cpu_seconds: float
    caught_up: int
    catch_up_seconds: float


def load(folder: Path, puts: int, watchers: int, stall: bool) -> Run:
    """Sends the puts to a new node with `watchers` watchers. With `stall`, one does not read."""
    program = find("benchmark")
    assert program is not None
    node = Node(folder)
    with node:
        drains = Drains(node.port, watchers - stall)
        stalled = Stalled(node.port) if stall else None
        gateway = next(p for name, p in node.process_ids().items() if name.startswith("gateway"))
        before = cpu_seconds(gateway)
        with node.watch_memory() as peak:
            done = subprocess.run(
                [
                    str(program),
                    "put",
                    "--endpoints",
                    f"127.0.0.1:{node.port}",
                    "--conns",
                    "10",
                    "--clients",
                    "100",
                    "--total",
                    str(puts),
                    "--val-size",
                    "64",
                    "--key-space-size",
                    "100000",
                    "--precise",
                ],
                capture_output=True,
                text=True,
                check=True,
            )
        cpu = cpu_seconds(gateway) - before
        p99 = re.search(r"99% in ([0-9.]+) secs", done.stdout)
        rate = re.search(r"Requests/sec:\s+([0-9.]+)", done.stdout)
        assert p99 and rate, done.stdout
        caught, begun = 0, time.monotonic()
        if stalled is not None:
            caught = stalled.read_until(stalled.revision + puts)
            stalled.close()
        took = time.monotonic() - begun
        drains.close()
    return Run(float(p99[1]) * 1000, float(rate[1]), peak.pss_anon / (1 << 20), cpu, caught, took)
