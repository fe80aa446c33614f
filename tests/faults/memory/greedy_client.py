"""Clients that send requests and never read a response, for each of the node's protocols.

tests/faults/memory/test_greedy_clients.py attacks a node with them. An attack is a generator
function that yields the bytes to send on one connection, usually without end.
"""

import itertools
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator

from kvnode.base.codes import Kind
from kvnode.client.messages import range_request
from kvnode.proto import rpc_pb2 as pb
from tests.support.clients.zmtp import Raw, frame

MIB = 1 << 20
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex(
    "000000040000000000"  # SETTINGS
    "000000040100000000"  # acknowledges the server's SETTINGS, so that its larger windows apply
)
LARGE = b"hoard/large"
VALUE_BYTES = MIB

Attack = Callable[[], Iterator[bytes]]


def h2_frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    """Encodes an HTTP/2 frame."""
    return struct.pack(">BHBBI", len(body) >> 16, len(body) & 0xFFFF, kind, flags, stream) + body


def literal(name: bytes, value: bytes) -> bytes:
    """Encodes a header field as an HPACK literal without indexing."""
    return b"\0" + _length(len(name)) + name + _length(len(value)) + value


def _length(size: int) -> bytes:
    if size < 127:
        return bytes((size,))
    size -= 127
    out = bytearray(b"\x7f")
    while size > 127:
        out.append(size & 127 | 128)
        size >>= 7
    return bytes(out) + bytes((size,))


def head(stream: int, path: str, *more: tuple[bytes, bytes]) -> bytes:
    """Encodes the headers of a gRPC call."""
    block = b"".join(
        literal(name, value)
        for name, value in (
            (b":method", b"POST"),
            (b":scheme", b"http"),
            (b":authority", b"x"),
            (b":path", path.encode()),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
            *more,
        )
    )
    parts = [block[at : at + 16000] for at in range(0, len(block), 16000)]
    out = h2_frame(1, 4 if len(parts) == 1 else 0, stream, parts[0])
    for number, part in enumerate(parts[1:], 2):
        out += h2_frame(9, 4 if number == len(parts) else 0, stream, part)
    return out


def data(stream: int, body: bytes, end: bool = True, missing: int = 0) -> bytes:
    """Encodes a gRPC message as DATA frames. Its prefix announces `missing` extra bytes."""
    whole = b"\0" + struct.pack(">I", len(body) + missing) + body
    parts = [whole[at : at + 16384] for at in range(0, len(whole), 16384)]
    return b"".join(
        h2_frame(0, int(end and number == len(parts)), stream, part)
        for number, part in enumerate(parts, 1)
    )


def calls(path: str, body: bytes, end: bool = True, *more: tuple[bytes, bytes]) -> Attack:
    """Returns an attack that repeats one call, each time on a new stream."""

    def attack() -> Iterator[bytes]:
        yield PREFACE
        for stream in itertools.count(1, 2):
            yield head(stream, path, *more) + data(stream, body, end)

    return attack


def large_txn() -> bytes:
    """Encodes a transaction that reads the large value sixteen times."""
    read = pb.RequestOp(request_range=pb.RangeRequest(key=LARGE))
    return pb.TxnRequest(success=[read] * 16).SerializeToString()


def large_put() -> bytes:
    """Encodes a put whose response contains the previous large value."""
    return pb.PutRequest(key=LARGE, value=bytes(VALUE_BYTES), prev_kv=True).SerializeToString()


def watch_create(key: bytes, end: bytes = b"", start: int = 1) -> bytes:
    """Encodes a watch request with the options that make its events large."""
    return pb.WatchRequest(
        create_request=pb.WatchCreateRequest(
            key=key, range_end=end, start_revision=start, prev_kv=True
        )
    ).SerializeToString()


def half_sent() -> Iterator[bytes]:
    """Yields requests that lack their last byte."""
    yield PREFACE
    for stream in itertools.count(1, 2):
        yield head(stream, "/etcdserverpb.KV/Put") + data(stream, bytes(1_000_000), False, 1)


def metadata_only() -> Iterator[bytes]:
    """Yields calls with 60 KB of headers and no request."""
    yield PREFACE
    for stream in itertools.count(1, 2):
        yield head(stream, "/etcdserverpb.Maintenance/Status", (b"token", b"t" * 60_000))


def pings() -> Iterator[bytes]:
    """Yields pings, whose acknowledgements are never read."""
    yield PREFACE
    ping = h2_frame(6, 0, 0, bytes(8))
    while True:
        yield ping * 100


def watches_on_one_stream() -> Iterator[bytes]:
    """Yields watch requests with long keys."""
    yield PREFACE + head(1, "/etcdserverpb.Watch/Watch")
    for number in itertools.count():
        yield data(1, watch_create(b"%d" % number + bytes(60_000), start=0), False)


GRPC: dict[str, Attack] = {
    "ranges": calls("/etcdserverpb.KV/Range", range_request(b"hoard/", range_end=b"hoard0")),
    "gets": calls("/etcdserverpb.KV/Range", range_request(LARGE)),
    "streamed ranges": calls(
        "/etcdserverpb.KV/RangeStream", range_request(b"hoard/", range_end=b"hoard0")
    ),
    "ranges with long keys": calls(
        "/etcdserverpb.KV/Range", range_request(b"hoard/", range_end=b"hoard0" + bytes(1_000_000))
    ),
    "transactions of gets": calls("/etcdserverpb.KV/Txn", large_txn()),
    "puts with prev_kv": calls("/etcdserverpb.KV/Put", large_put()),
    "watches": calls("/etcdserverpb.Watch/Watch", watch_create(LARGE), False),
    "watches on one stream": watches_on_one_stream,
    "lists of leases": calls("/etcdserverpb.Lease/LeaseLeases", b""),
    "half-sent puts": half_sent,
    "metadata": metadata_only,
    "pings": pings,
}


def http1(path: str, body: bytes) -> Attack:
    """Returns an attack that pipelines the same JSON request forever."""

    def attack() -> Iterator[bytes]:
        request = b"POST %s HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s" % (
            path.encode(),
            len(body),
            body,
        )
        while True:
            yield request

    return attack


HTTP1: dict[str, Attack] = {
    "JSON gets": http1("/v3/kv/range", b'{"key":"aG9hcmQvbGFyZ2U="}'),
    "JSON ranges": http1("/v3/kv/range", b'{"key":"aG9hcmQv","range_end":"aG9hcmQw"}'),
    "JSON transactions": http1(
        "/v3/kv/txn",
        b'{"success":[%s]}' % b",".join([b'{"request_range":{"key":"aG9hcmQvbGFyZ2U="}}'] * 16),
    ),
    "JSON half-sent": lambda: iter(
        (
            b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 2000000\r\n\r\n"
            + bytes(1_999_999),
        )
    ),
}


def native(kind: int, body: bytes) -> Attack:
    """Returns an attack that repeats one native request."""

    def attack() -> Iterator[bytes]:
        item = struct.pack("<IIBBHIQ", 7, len(body), kind, 0, 0, 0, 0) + body
        count = max(1, 2000 // len(item))
        message = b"KVN1" + bytes((3, 0, 0, 0)) + struct.pack("<IIQQ", count, 0, 0, 0)
        while True:
            yield frame(message + item * count)

    return attack


NATIVE: dict[str, Attack] = {
    "native gets": native(Kind.RANGE, range_request(LARGE)),
    "native ranges": native(Kind.RANGE, range_request(b"hoard/", range_end=b"hoard0")),
    "native transactions": native(Kind.TXN, large_txn()),
    "native puts with prev_kv": native(Kind.PUT, large_put()),
}


class GreedyClient:
    """One attacking connection. With `drain` it reads, but sends no HTTP/2 window updates."""

    def __init__(self, port: int, attack: Attack, zmtp: bool = False, drain: bool = False) -> None:
        if zmtp:
            raw = Raw(port)
            raw.hello()
            self.sock = raw.sock
        else:
            self.sock = socket.create_connection(("127.0.0.1", port), timeout=5)
        self.sock.settimeout(0.05)
        self.chunks = attack()
        self.rest = b""
        self.sent = 0
        self.ended = False
        self.drain = drain

    def push(self, seconds: float) -> None:
        """Sends as fast as possible for `seconds`, or until the node closes the connection."""
        until = time.monotonic() + seconds
        while time.monotonic() < until and not self.ended:
            while len(self.rest) < 65536:
                chunk = next(self.chunks, b"")
                if not chunk:
                    break
                self.rest += chunk
            if not self.rest:
                time.sleep(0.01)
                continue
            try:
                if self.drain and select.select([self.sock], [], [], 0)[0]:
                    self.ended = not self.sock.recv(1 << 20)
                count = self.sock.send(self.rest)
                self.sent += count
                self.rest = self.rest[count:]
            except TimeoutError:
                continue
            except OSError:
                self.ended = True

    def is_disconnected_within(self, bytes_max: int) -> bool:
        """Sends until the node closes the connection, or has accepted more than `bytes_max`."""
        while not self.ended and self.sent <= bytes_max:
            self.push(0.1)
        return self.ended

    def close(self) -> None:
        self.sock.close()


def attack(port: int, name: str, seconds: float) -> tuple[int, bool]:
    """Runs the named attack. Returns the bytes sent and whether the node disconnected it.

    Run it in a separate process, because as a thread it would delay the test's other threads.
    """
    greedy_client = GreedyClient(port, {**GRPC, **HTTP1, **NATIVE}[name], name in NATIVE)
    greedy_client.push(seconds)
    greedy_client.close()
    return greedy_client.sent, greedy_client.ended
