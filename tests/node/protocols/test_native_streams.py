"""Tests the native protocol's streams against docs/reference/protocol.md: watches, large ranges,
cancellation, windows, and the notice that a gateway sends before it exits."""

import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvnode.base.codes import Code
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb
from tests.support.clients.binding import (
    CANCEL,
    GOODBYE,
    LEAVING,
    MORE,
    PART,
    PING,
    PONG,
    PUT_BATCH,
    RANGE,
    RANGE_STREAM,
    RESPONSES,
    TAKEN,
    UNKNOWN,
    WATCH,
    Binding,
    Response,
    get,
    put,
    watch,
)
from tests.support.servers.node import Node

MIB = 1 << 20
Connect = Callable[..., Binding]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node shared by the module's tests."""
    made = Node(tmp_path_factory.mktemp("streams") / "data")
    made.start()
    yield made
    made.stop()
    made.fsck()


@pytest.fixture
def connect(node: Node) -> Iterator[Connect]:
    """A factory for connections that have completed the handshake."""
    made: list[Binding] = []

    def new_binding(messages_max: int = 1000) -> Binding:
        made.append(Binding(node.endpoint, messages_max))
        made[-1].hello()
        return made[-1]

    yield new_binding
    for binding in made:
        binding.close()


@pytest.fixture
def binding(connect: Connect) -> Binding:
    return connect()


def write(binding: Binding, *pairs: tuple[bytes, bytes], number: int = 900) -> int:
    """Puts the pairs and returns the revision of the last one."""
    puts = [rpcpb.PutRequest(key=key, value=value) for key, value in pairs]
    binding.request((number, PUT_BATCH, 0, kvnodepb.PutBatch(puts=puts).SerializeToString()))
    answer = binding.answer(number)
    assert answer.code == 0
    return int(kvnodepb.BatchResponse.FromString(answer.body).last_revision)


def memory(node: Node) -> int:
    """Returns the gateways' anonymous memory in bytes."""
    return sum(
        int(line.split()[1]) << 10
        for pid in node.gateway_pids()
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
        if line.startswith("Anonymous")
    )


def decode(answer: Response) -> Any:
    """Decodes a watch response."""
    assert (answer.code, answer.state) == (0, MORE), answer
    return rpcpb.WatchResponse.FromString(answer.body)


def events(binding: Binding, number: int, count: int) -> list[tuple[int, bytes, bytes]]:
    """Returns (watch_id, key, value) for the next `count` events."""
    found: list[tuple[int, bytes, bytes]] = []
    while len(found) < count:
        message = decode(binding.message(number))
        found += [(message.watch_id, e.kv.key, e.kv.value) for e in message.events]
    return found


def test_several_watches_in_one_stream(binding: Binding) -> None:
    first = write(binding, (b"a/1", b"old"))
    binding.stream(1, WATCH, watch(b"a/", b"a0", start_revision=first, prev_kv=True))
    assert decode(binding.message(1)).created
    assert events(binding, 1, 1) == [(0, b"a/1", b"old")]
    binding.stream(1, WATCH, watch(b"b", filters=[rpcpb.WatchCreateRequest.NOPUT]))
    assert decode(binding.message(1)).created
    write(binding, (b"b", b"not wanted"), (b"a/1", b"new"), (b"c", b"nobody's"))
    message = decode(binding.message(1))
    assert [(e.kv.value, e.prev_kv.value) for e in message.events] == [(b"new", b"old")]
    cancel = rpcpb.WatchRequest(cancel_request=rpcpb.WatchCancelRequest(watch_id=0))
    binding.stream(1, WATCH, cancel.SerializeToString())
    assert decode(binding.message(1)).canceled
    progress = rpcpb.WatchRequest(progress_request=rpcpb.WatchProgressRequest())
    binding.stream(1, WATCH, progress.SerializeToString())
    assert decode(binding.message(1)).header.revision == first + 3


def test_a_watch_from_the_past_is_created_before_its_events(binding: Binding) -> None:
    """A client therefore must not resume from the revision in the `created` response."""
    first = write(binding, (b"past", b"1"))
    last = write(binding, (b"past", b"2"))
    binding.stream(1, WATCH, watch(b"past", start_revision=first))
    created = decode(binding.message(1))
    assert (created.created, created.header.revision, len(created.events)) == (True, last, 0)
    assert events(binding, 1, 2) == [(0, b"past", b"1"), (0, b"past", b"2")]
    binding.stream(2, WATCH, watch(b"past"))
    assert decode(binding.message(2)).header.revision == last
    write(binding, (b"past", b"3"))
    assert decode(binding.message(2)).events[0].kv.mod_revision == last + 1


def test_large_event_is_sent_in_parts(binding: Binding) -> None:
    binding.stream(1, WATCH, watch(b"large"))
    assert decode(binding.message(1)).created
    value = bytes(range(250)) * 4000
    write(binding, (b"large", value))
    parts = [binding.answer(1)]
    while parts[-1].state == MORE | PART:
        parts.append(binding.answer(1))
    assert max(len(part.body) for part in parts) == 256 << 10
    whole = Response(0, parts[-1].state, b"".join(part.body for part in parts))
    assert decode(whole).events[0].kv.value == value


def test_cancelled_streams_end_at_once(binding: Binding) -> None:
    binding.stream(1, WATCH, watch(b"x"))
    assert decode(binding.message(1)).created
    binding.send(CANCEL, (1).to_bytes(4, "little"))
    assert binding.message(1) == (Code.CANCELLED, 0, b"")
    binding.stream(1, WATCH, watch(b"y"))  # its id is free again
    assert decode(binding.message(1)).created
    # Cancelling an unknown id or a unary request has no effect.
    binding.send(CANCEL, (77).to_bytes(4, "little"))
    binding.request((2, RANGE, 0, get(b"x")))
    binding.send(CANCEL, (2).to_bytes(4, "little"))
    assert binding.answer(2).code == 0


def test_large_range_is_streamed(binding: Binding) -> None:
    pairs = [(b"r/%02d" % n, bytes([n]) * MIB) for n in range(24)]
    for at in range(0, len(pairs), 8):
        write(binding, *pairs[at : at + 8])
    binding.stream(1, RANGE_STREAM, get(b"r/", b"r0"), window=MIB)
    found: list[tuple[bytes, bytes]] = []
    while (answer := binding.message(1)).state:
        part = rpcpb.RangeStreamResponse.FromString(answer.body).range_response
        found += [(kv.key, kv.value) for kv in part.kvs]
        binding.send(TAKEN, b"\1\0\0\0" + len(answer.body).to_bytes(4, "little"))
    assert (answer.code, answer.body) == (0, b"")
    assert found == pairs
    binding.stream(1, RANGE_STREAM, get(b""))
    assert binding.message(1)[:2] == (Code.EMPTY_KEY, 0)


def test_full_window_does_not_block_other_streams(binding: Binding) -> None:
    first = write(binding, (b"w", b""))
    binding.stream(1, WATCH, watch(b"w", start_revision=first), window=MIB // 2)
    binding.stream(2, WATCH, watch(b"w", start_revision=first + 1))
    last = b""
    for n in range(30):
        last = b"%02d" % n + bytes(300_000)
        write(binding, (b"w", last))
    assert events(binding, 2, 30)[-1] == (0, b"w", last)
    held = sum(len(answer.body) for answer in binding.answers[1])
    assert held < 2 * MIB
    binding.send(TAKEN, b"\1\0\0\0" + (100 * MIB).to_bytes(4, "little"))
    assert events(binding, 1, 31)[-1] == (0, b"w", last)


@pytest.mark.slow(seconds=20)
def test_stalled_watcher_uses_little_memory(node: Node, connect: Connect) -> None:
    """Its events stay in the store, and it receives all of them later."""
    lazy, writer = connect(1), connect()
    lazy.stream(1, WATCH, watch(b"lazy"))
    writer.stream(1, WATCH, watch(b"lazy"))
    assert decode(writer.message(1)).created
    before = memory(node)
    for n in range(80):
        write(writer, (b"lazy", b"%03d" % n + bytes(500_000)))
        assert events(writer, 1, 1)[0][2][:3] == b"%03d" % n
    assert memory(node) - before < 20 * MIB
    assert [value[:3] for _, _, value in events(lazy, 1, 80)] == [b"%03d" % n for n in range(80)]


def test_messages_from_a_newer_client_are_tolerated(binding: Binding) -> None:
    binding.send(99, b"a message of the future")
    assert binding.receive() == (UNKNOWN, 0, (99).to_bytes(4, "little"))
    binding.socket.send(b"KVN1\5\xff\xff\xff" + b"\xff" * 24 + b"fields that mean nothing yet")
    assert binding.receive()[0] == PONG
    binding.request((1, 250, 0, b"a kind of the future"))
    assert binding.answer(1).code == Code.UNKNOWN_KIND
    binding.send(PING)
    assert binding.receive()[0] == PONG


def test_disconnect_closes_the_clients_streams(connect: Connect) -> None:
    """Other clients are unaffected, even if the next connection reuses the same number."""
    stays = connect()
    stays.stream(1, WATCH, watch(b"stay"))
    assert decode(stays.message(1)).created
    for _ in range(3):
        goes = connect()
        for number in range(1, 50):
            goes.stream(number, WATCH, watch(b"stay"))
            assert decode(goes.message(number)).created
        goes.send(GOODBYE)
        write(stays, (b"stay", b"1"))
        assert events(stays, 1, 1) == [(0, b"stay", b"1")]


def test_gateway_notifies_clients_before_it_exits(
    node: Node, binding: Binding, connect: Connect
) -> None:
    binding.stream(1, WATCH, watch(b"end"))
    assert decode(binding.message(1)).created
    other = connect()
    node.signal_processes(signal.SIGTERM, "gateway")
    assert other.receive()[0] == LEAVING
    other.request((1, RANGE, 0, get(b"end")), (2, 1, 0, put(b"end", b"still taken")))
    assert (other.answer(1).code, other.answer(2).code) == (0, 0)
    seen = {binding.receive()[0], binding.receive()[0]}
    assert seen == {LEAVING, RESPONSES}
    other.wait_disconnected()
    again = connect()
    assert b"still taken" in again.ask(RANGE, get(b"end")).body
