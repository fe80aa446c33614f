"""Tests the guarantees that docs/reference/protocol.md gives to authors of native clients.

The 60-second idle timeout is tested in tests/unit/server/gateway/test_gateway.py.
"""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb
from tests.support.clients.binding import (
    ERROR,
    HELLO,
    LEASE_KEEP_ALIVE,
    MALFORMED,
    MEMBER_ADD,
    MESSAGE,
    OUTCOME_UNKNOWN,
    PIECE,
    PING,
    PONG,
    PUT,
    PUT_BATCH,
    RANGE,
    RECEIVING,
    REQUEST,
    REQUESTS,
    RESPONSES,
    SESSION_CLOSE,
    TXN,
    WATCH,
    Binding,
    get,
    put,
    values,
    watch,
)
from tests.support.servers.node import ROOT, Node
from tests.support.servers.process import send_signal

LEASE_NOT_FOUND, REQUEST_TOO_LARGE, APPLIED = 11, 14, 26
Connect = Callable[[], Binding]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node shared by the module's tests."""
    made = Node(tmp_path_factory.mktemp("protocol") / "data")
    made.start()
    yield made
    made.stop()
    made.fsck()


@pytest.fixture
def connect(node: Node) -> Iterator[Connect]:
    """A factory for connections that have not sent HELLO yet."""
    made: list[Binding] = []

    def new_binding() -> Binding:
        made.append(Binding(node.endpoint))
        return made[-1]

    yield new_binding
    for binding in made:
        binding.close()


@pytest.fixture
def binding(connect: Connect) -> Binding:
    return connect()


@pytest.mark.parametrize(
    ("session", "kind", "body"),
    [
        (False, PUT, put(b"once", b"v")),
        (False, RANGE, get(b"once")),
        (True, RANGE, get(b"once")),
        (True, LEASE_KEEP_ALIVE, b"\x08\x07"),
        (True, MEMBER_ADD, rpcpb.MemberAddRequest(peerURLs=["http://h:1"]).SerializeToString()),
    ],
)
def test_sequence_number_is_rejected_unless_it_can_be_honored(
    binding: Binding, session: bool, kind: int, body: bytes
) -> None:
    """The sender expects deduplication, but the request would be executed on every retry."""
    binding.hello(want=session)
    refused = binding.ask(kind, body, sequence=1)
    assert (refused.code, refused.state) == (MALFORMED, 0)
    assert refused.body == (
        b"only a write in a session may have a sequence number: nothing was executed"
    )
    assert values(binding.ask(RANGE, get(b"once"))) == []


def test_session_can_be_resumed_until_it_is_closed(connect: Connect, binding: Binding) -> None:
    session = binding.hello(want=True).session
    assert session
    first = binding.ask(PUT, put(b"resumed", b"1"), sequence=1)
    again = connect()
    assert again.hello(session).session == session
    assert again.ask(PUT, put(b"resumed", b"1"), sequence=1) == (0, 1, first.body)
    close = kvnodepb.SessionClose(session=session).SerializeToString()
    assert again.ask(SESSION_CLOSE, close).code == 0
    # Writes in the closed session fail, and it cannot be resumed.
    assert binding.ask(PUT, put(b"resumed", b"2"), sequence=2).code == OUTCOME_UNKNOWN
    assert connect().hello(session).session == 0
    assert connect().hello(session, want=True).session not in (0, session)
    assert values(binding.ask(RANGE, get(b"resumed"))) == [b"1"]


def test_nothing_is_accepted_before_hello_ok(node: Node, binding: Binding) -> None:
    applier = node.process_ids()["applier"]
    send_signal(applier, signal.SIGSTOP)  # so that the session can't be opened yet
    try:
        binding.send(HELLO, kvnodepb.Hello(version_max=1, want_session=True).SerializeToString())
        binding.send(PING)
        assert binding.error() == (MALFORMED, b"the first message must be HELLO")
    finally:
        os.kill(applier, signal.SIGCONT)


def test_a_second_hello_changes_the_session(binding: Binding) -> None:
    binding.hello()
    binding.stream(7, WATCH, watch(b"twice"))
    assert binding.answer(7).code == 0
    first = binding.hello(want=True).session
    assert binding.ask(PUT, put(b"twice", b"1"), sequence=1).code == 0
    assert binding.answer(7).code == 0  # the watch is still active
    assert binding.hello(want=True).session not in (0, first)
    assert binding.ask(PUT, put(b"twice", b"2"), sequence=1)[:2] == (0, 0)
    binding.session = first
    binding.request((1, PUT, 2, put(b"twice", b"3")))
    assert binding.error() == (OUTCOME_UNKNOWN, b"not the session of this connection's HELLO")


def test_retry_returns_the_original_error(binding: Binding) -> None:
    binding.hello(want=True)
    lost = rpcpb.PutRequest(key=b"leased", lease=77).SerializeToString()
    assert binding.ask(PUT, lost, sequence=1)[:2] == (LEASE_NOT_FOUND, 8)
    assert binding.ask(PUT, put(b"leased", b"1"), sequence=1)[:2] == (LEASE_NOT_FOUND, 8 | 1)
    assert binding.ask(PUT, put(b"leased", b"1"), sequence=2)[:2] == (0, 0)


def test_retry_without_a_stored_response_returns_the_header(binding: Binding) -> None:
    binding.hello(want=True)
    body = rpcpb.PutRequest(key=b"whole", prev_kv=True).SerializeToString()
    first = rpcpb.PutResponse.FromString(binding.ask(PUT, body, sequence=1).body)
    again = binding.ask(PUT, body, sequence=1)
    assert again[:2] == (APPLIED, 1)
    assert rpcpb.PutResponse.FromString(again.body) == first


def test_hello_reports_the_batch_size_limit(binding: Binding) -> None:
    limits = binding.hello()
    assert limits.max_batch_bytes >= limits.max_request_bytes
    most = limits.max_batch_bytes
    for size, code in ((most, 0), (most + 1, REQUEST_TOO_LARGE)):
        assert binding.ask(PUT_BATCH, batch_of(size)).code == code


def batch_of(size: int) -> bytes:
    """Returns a PutBatch of exactly `size` bytes."""
    count = size // 900_000 - 1
    puts = [rpcpb.PutRequest(key=b"%04d" % n, value=bytes(900_000)) for n in range(count)]
    batch = kvnodepb.PutBatch(puts=puts)
    left = size - batch.ByteSize()
    batch.puts.add(key=b"last", value=bytes(left - 20))
    batch.puts[-1].value += bytes(size - batch.ByteSize())
    assert batch.ByteSize() == size
    return batch.SerializeToString()


def test_a_read_may_overtake_a_write(node: Node, binding: Binding) -> None:
    binding.hello()
    assert binding.ask(PUT, put(b"order", b"old")).code == 0
    node.signal_processes(signal.SIGSTOP, "consensus")
    try:
        binding.request((1, PUT, 0, put(b"order", b"new")), (2, RANGE, 0, get(b"order")))
        assert values(binding.answer(2)) == [b"old"]
    finally:
        node.signal_processes(signal.SIGCONT, "consensus")
    assert binding.answer(1).code == 0
    assert values(binding.ask(RANGE, get(b"order"))) == [b"new"]


def test_a_write_may_overtake_a_write(binding: Binding) -> None:
    """Writes with a sequence number currently go first. Clients must not rely on this."""
    binding.hello(want=True)
    binding.request((1, PUT, 0, put(b"both", b"sent first")), (2, PUT, 1, put(b"both", b"second")))
    first, second = (rpcpb.PutResponse.FromString(binding.answer(n).body) for n in (1, 2))
    assert second.header.revision < first.header.revision


def test_connections_may_share_a_session(connect: Connect, binding: Binding) -> None:
    other = connect()
    assert other.hello(binding.hello(want=True).session).session == binding.session
    for sequence, sender in enumerate((binding, other, binding, other), 1):
        assert sender.ask(PUT, put(b"shared", b"%d" % sequence), sequence)[:2] == (0, 0)
    # Reusing a sequence number returns the earlier response and drops the new write.
    assert binding.ask(PUT, put(b"shared", b"lost"), sequence=4)[:2] == (0, 1)
    assert values(binding.ask(RANGE, get(b"shared"))) == [b"4"]


def test_requests_after_a_protocol_error_are_dropped(connect: Connect, binding: Binding) -> None:
    """Requests before the malformed item may still be executed."""
    session = binding.hello(want=True).session
    before = put(b"before", b"1")
    item = REQUEST.pack(1, len(before), PUT, 0, 0, 0, 1) + before
    binding.socket.send(MESSAGE.pack(b"KVN1", REQUESTS, 0, 0, 2, 0, session, 1) + item + b"cut")
    assert binding.error() == (MALFORMED, b"item header is truncated")
    binding.request((2, PUT, 2, put(b"after", b"1")))
    assert binding.error() == (MALFORMED, b"the first message must be HELLO")
    again = connect()
    assert again.hello(session).session == session
    assert again.ask(PUT, before, sequence=1)[:2] == (0, 1)
    assert values(again.ask(RANGE, get(b"after"))) == []


def test_long_messages_travel_in_pieces(binding: Binding) -> None:
    binding.hello()
    value = os.urandom(100_000)
    body = put(b"pieces", value)
    whole = (
        MESSAGE.pack(b"KVN1", REQUESTS, 0, 0, 1, 0, 0, 0)
        + REQUEST.pack(1, len(body), PUT, 0, 0, 0, 0)
        + body
    )
    binding.send(PIECE, whole[:10], len(whole))
    binding.send(PING)
    assert [binding.receive()[0] for _ in range(2)] == [RECEIVING, PONG]
    binding.send(PIECE, whole[10:], len(whole))
    while binding.receive()[0] != RESPONSES:
        pass
    binding.request((2, RANGE, 0, get(b"pieces")))
    first = binding.socket.recv()
    assert (first[4], len(first)) == (PIECE, MESSAGE.size + 16384)
    binding.pieces += first[MESSAGE.size :]
    assert values(binding.answer(2)) == [value]


@pytest.mark.parametrize(
    "pieces",
    [
        [(b"", 0)],
        [(b"ab", 1)],
        [(b"a", 1 << 30)],
        [(b"a", 50), (b"b", 60)],
        [(b"a", 1)],
        [(MESSAGE.pack(b"KVN1", PIECE, 0, 0, 99, 0, 0, 0), MESSAGE.size)],
    ],
)
def test_wrong_pieces_end_the_connection(binding: Binding, pieces: list[tuple[bytes, int]]) -> None:
    binding.hello()
    for body, count in pieces:
        binding.send(PIECE, body, count)
    while (message := binding.receive())[0] == RECEIVING:
        pass
    assert message[0] == ERROR and message[2][0] == MALFORMED


def test_session_survives_a_gateway_crash(node: Node, connect: Connect, binding: Binding) -> None:
    """The restarted gateway knows the session and the results of its writes."""
    session = binding.hello(want=True).session
    first = binding.ask(PUT, put(b"outlives", b"1"), sequence=1)
    node.signal_processes(signal.SIGKILL, "gateway")
    binding.wait_disconnected()
    again = connect()
    assert again.hello(session).session == session
    assert again.ask(PUT, put(b"outlives", b"1"), sequence=1) == (0, 1, first.body)
    assert again.ask(PUT, put(b"outlives", b"2"), sequence=2)[:2] == (0, 0)


@pytest.mark.slow(seconds=120)
def test_response_size_limit(binding: Binding) -> None:
    binding.hello()
    everything = get(b"large", b"largf")
    for number in range(14):
        puts = [
            rpcpb.PutRequest(key=b"large%02d%02d" % (number, n), value=bytes(1_000_000))
            for n in range(15)
        ]
        answer = binding.ask(PUT_BATCH, kvnodepb.PutBatch(puts=puts).SerializeToString())
        assert answer.code == 0
        if number == 12:
            assert len(values(binding.ask(RANGE, everything))) == 13 * 15
    refused = binding.ask(RANGE, everything)
    assert refused.code == REQUEST_TOO_LARGE
    assert refused.body == b"the response is larger than 201326592 bytes: read fewer keys at a time"
    # A transaction has already been applied by then, so it cannot be rejected.
    txn = rpcpb.TxnRequest()
    txn.success.add().request_range.ParseFromString(everything)
    txn.success.add().request_put.ParseFromString(put(b"read", b"all"))
    given_up = binding.ask(TXN, txn.SerializeToString())
    left = rpcpb.TxnResponse.FromString(given_up.body)
    assert (given_up.code, left.succeeded, len(left.responses)) == (APPLIED, True, 0)
    assert (
        left.header.revision
        == rpcpb.RangeResponse.FromString(binding.ask(RANGE, get(b"read")).body).kvs[0].mod_revision
    )
    assert values(binding.ask(RANGE, get(b"read"))) == [b"all"]


def test_documented_proto_files_are_self_contained(tmp_path: Path) -> None:
    page = (ROOT / "docs/reference/protocol.md").read_text()
    (command,) = (line for line in page.splitlines() if line.startswith("protoc "))
    words = command.split()[1:]
    for name in words:
        if name.endswith(".proto"):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "OUT").mkdir()
    subprocess.run(
        [sys.executable, "-m", "grpc_tools.protoc", "-I.", *words],
        cwd=tmp_path,
        check=True,
        timeout=60,
    )
    assert len(list(tmp_path.glob("OUT/kvnode/proto/*"))) == 4
