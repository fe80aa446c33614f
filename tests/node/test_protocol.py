"""The native protocol as the author of a binding meets it. Each answer that docs/protocol.md gives
is held by a test here; that of 60 silent seconds is in tests/unit/test_gateway.py."""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb
from tests.support.binding import (
    HELLO,
    LEASE_KEEP_ALIVE,
    MALFORMED,
    MEMBER_ADD,
    MESSAGE,
    OUTCOME_UNKNOWN,
    PING,
    PUT,
    PUT_BATCH,
    RANGE,
    REQUEST,
    REQUESTS,
    SESSION_CLOSE,
    TXN,
    WATCH,
    Binding,
    get,
    put,
    values,
    watch,
)
from tests.support.node import ROOT, Node

LEASE_NOT_FOUND, REQUEST_TOO_LARGE, APPLIED = 11, 14, 26
Connect = Callable[[], Binding]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """One member for all tests here."""
    made = Node(tmp_path_factory.mktemp("protocol") / "data")
    made.start()
    yield made
    made.stop()
    made.fsck()


@pytest.fixture
def connect(node: Node) -> Iterator[Connect]:
    """Makes connections that have not said HELLO yet."""
    made: list[Binding] = []

    def one() -> Binding:
        made.append(Binding(node.endpoint))
        return made[-1]

    yield one
    for binding in made:
        binding.close()


@pytest.fixture
def binding(connect: Connect) -> Binding:
    """One of them."""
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
def test_a_sequence_that_would_not_be_kept_is_refused(
    binding: Binding, session: bool, kind: int, body: bytes
) -> None:
    """Its sender counts on it: the request would be executed each time that it is sent."""
    binding.hello(want=session)
    refused = binding.ask(kind, body, sequence=1)
    assert (refused.code, refused.state) == (MALFORMED, 0)
    assert refused.body == (
        b"only a write in a session may have a sequence number: nothing was executed"
    )
    assert values(binding.ask(RANGE, get(b"once"))) == []


def test_a_session_is_resumed_until_it_ends(connect: Connect, binding: Binding) -> None:
    session = binding.hello(want=True).session
    assert session
    first = binding.ask(PUT, put(b"resumed", b"1"), sequence=1)
    again = connect()
    assert again.hello(session).session == session
    assert again.ask(PUT, put(b"resumed", b"1"), sequence=1) == (0, 1, first.body)
    close = kvnodepb.SessionClose(session=session).SerializeToString()
    assert again.ask(SESSION_CLOSE, close).code == 0
    # Who still writes in it hears that, and so does who comes to resume it.
    assert binding.ask(PUT, put(b"resumed", b"2"), sequence=2).code == OUTCOME_UNKNOWN
    assert connect().hello(session).session == 0
    assert connect().hello(session, want=True).session not in (0, session)
    assert values(binding.ask(RANGE, get(b"resumed"))) == [b"1"]


def test_nothing_is_taken_before_hello_ok(binding: Binding) -> None:
    binding.send(HELLO, kvnodepb.Hello(version_max=1, want_session=True).SerializeToString())
    binding.send(PING)
    assert binding.error() == (MALFORMED, b"the first message must be HELLO")


def test_a_second_hello_changes_the_session(binding: Binding) -> None:
    binding.hello()
    binding.stream(7, WATCH, watch(b"twice"))
    assert binding.answer(7).code == 0
    first = binding.hello(want=True).session
    assert binding.ask(PUT, put(b"twice", b"1"), sequence=1).code == 0
    assert binding.answer(7).code == 0      # the watch goes on
    assert binding.hello(want=True).session not in (0, first)
    assert binding.ask(PUT, put(b"twice", b"2"), sequence=1)[:2] == (0, 0)
    binding.session = first
    binding.request((1, PUT, 2, put(b"twice", b"3")))
    assert binding.error() == (OUTCOME_UNKNOWN, b"not the session of this connection's HELLO")


def test_a_refusal_may_be_the_outcome(binding: Binding) -> None:
    binding.hello(want=True)
    lost = rpcpb.PutRequest(key=b"leased", lease=77).SerializeToString()
    assert binding.ask(PUT, lost, sequence=1)[:2] == (LEASE_NOT_FOUND, 0)
    assert binding.ask(PUT, put(b"leased", b"1"), sequence=1)[:2] == (LEASE_NOT_FOUND, 1)
    assert binding.ask(PUT, put(b"leased", b"1"), sequence=2)[:2] == (0, 0)


def test_an_outcome_that_is_not_whole_has_a_header(binding: Binding) -> None:
    binding.hello(want=True)
    body = rpcpb.PutRequest(key=b"whole", prev_kv=True).SerializeToString()
    first = rpcpb.PutResponse.FromString(binding.ask(PUT, body, sequence=1).body)
    again = binding.ask(PUT, body, sequence=1)
    assert again[:2] == (APPLIED, 1)
    assert rpcpb.PutResponse.FromString(again.body) == first


def test_hello_names_the_largest_batch(binding: Binding) -> None:
    limits = binding.hello()
    assert limits.max_batch_bytes >= limits.max_request_bytes
    most = limits.max_batch_bytes
    for size, code in ((most, 0), (most + 1, REQUEST_TOO_LARGE)):
        assert binding.ask(PUT_BATCH, batch_of(size)).code == code


def batch_of(size: int) -> bytes:
    """A PutBatch of exactly so many bytes."""
    count = size // 1_000_000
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
    """Those with a sequence go first today; nobody should count on that either."""
    binding.hello(want=True)
    binding.request((1, PUT, 0, put(b"both", b"sent first")), (2, PUT, 1, put(b"both", b"second")))
    first, second = (rpcpb.PutResponse.FromString(binding.answer(n).body) for n in (1, 2))
    assert second.header.revision < first.header.revision


def test_connections_may_share_a_session(connect: Connect, binding: Binding) -> None:
    other = connect()
    assert other.hello(binding.hello(want=True).session).session == binding.session
    for sequence, one in enumerate((binding, other, binding, other), 1):
        assert one.ask(PUT, put(b"shared", b"%d" % sequence), sequence)[:2] == (0, 0)
    # Who takes a sequence that is taken gets the other's answer, and its own write is lost.
    assert binding.ask(PUT, put(b"shared", b"lost"), sequence=4)[:2] == (0, 1)
    assert values(binding.ask(RANGE, get(b"shared"))) == [b"4"]


def test_after_an_error(connect: Connect, binding: Binding) -> None:
    """What stood before the fault may be executed, what comes after it is not."""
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


def test_after_the_death_of_a_gateway(node: Node, connect: Connect, binding: Binding) -> None:
    """Its node starts another, which knows the session and what it has done."""
    session = binding.hello(want=True).session
    first = binding.ask(PUT, put(b"outlives", b"1"), sequence=1)
    node.kill_process("gateway")
    binding.wait_disconnected()
    again = connect()
    assert again.hello(session).session == session
    assert again.ask(PUT, put(b"outlives", b"1"), sequence=1) == (0, 1, first.body)
    assert again.ask(PUT, put(b"outlives", b"2"), sequence=2)[:2] == (0, 0)


@pytest.mark.slow(seconds=120)
def test_the_largest_answer(binding: Binding) -> None:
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
    # A transaction can't be refused any more.
    txn = rpcpb.TxnRequest()
    txn.success.add().request_range.ParseFromString(everything)
    txn.success.add().request_put.ParseFromString(put(b"read", b"all"))
    given_up = binding.ask(TXN, txn.SerializeToString())
    assert (given_up.code, given_up.body) == (APPLIED, b"")
    assert values(binding.ask(RANGE, get(b"read"))) == [b"all"]


def test_the_named_protobuf_files_are_all_that_a_binding_needs(tmp_path: Path) -> None:
    page = (ROOT / "docs/protocol.md").read_text()
    (command,) = (line for line in page.splitlines() if line.startswith("protoc "))
    words = command.split()[1:]
    for name in words:
        if name.endswith(".proto"):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "OUT").mkdir()
    subprocess.run(
        [sys.executable, "-m", "grpc_tools.protoc", "-I.", *words], cwd=tmp_path, check=True,
        timeout=60,
    )
    assert len(list(tmp_path.glob("OUT/kvnode/proto/*"))) == 4
