"""The applier's fast path produces exactly the same bytes as the general path."""

from __future__ import annotations

import select
import struct
from pathlib import Path
from threading import Thread

import pytest

from kvnode._core.applier.fastpath import FastPath
from kvnode._core.codec.envelope import build_batch
from kvnode._core.net.unixlink import UnixEndpoint
from kvnode._core.raft.codec import encode_entries
from kvnode._core.shared.counters import (
    ACKNOWLEDGED,
    ALWAYS,
    APPLIED,
    WANTED,
    SharedCounters,
)
from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdbstore import LmdbStore
from kvnode._core.storage.storetxn import TREE_META
from kvnode.base.codes import Kind
from kvnode.base.errors import DiskError
from kvnode.base.ids import MemberID
from kvnode.net.frames import Frame
from kvnode.net.link import Peer
from kvnode.server.loop import Loop

MEMBER = MemberID(0xA1)
SECONDS = 5.0


class Links:
    """A listener with a gateway and an applier connected to it."""

    def __init__(self, folder: Path) -> None:
        self.server = UnixEndpoint.listen(str(folder / "socket"))
        self.gateway, self.to_server = UnixEndpoint.connect(str(folder / "socket"))
        self.gateway_peer = self.handshake(self.gateway, self.to_server)
        self.applier, self.applier_other = UnixEndpoint.connect(str(folder / "socket"))
        self.applier_peer = self.handshake(self.applier, self.applier_other)
        self.loop = Loop()
        self.loop.add(self.server.fileno(), lambda: None)

    def handshake(self, endpoint: UnixEndpoint, listener: Peer) -> Peer:
        """Sends a hello on a new connection and returns the listener's peer for it."""
        endpoint.send(listener, Frame.HELLO, b"")
        assert self.server.receive() == []
        (hello,) = self.server.receive()
        return hello.peer


def batch_of(kind: Kind, body: bytes, slot: int) -> bytes:
    """Builds a batch with one request and no session, from gateway incarnation 5."""
    return build_batch([{
        "flags": 0, "user": 0, "session": 0, "sequence": 0, "lowest": 0, "member": MEMBER,
        "incarnation": 5, "slot": slot, "auth_revision": 0, "requests": [(kind, body)],
    }])


def committed(index: int, batch: bytes) -> bytes:
    return struct.pack("<QQ", index, 1) + encode_entries([(index, 1, 0, batch)])


def commit(index: int, term: int = 1) -> bytes:
    return struct.pack("<QQ", index, term)


def never(*_: object) -> None:
    raise AssertionError("this callback must not be called")


def test_the_fast_path_matches_the_general_path(tmp_path: Path) -> None:
    """Compares results, state and shared counters with those of `Machine.apply`."""
    links = Links(tmp_path)
    counters = SharedCounters(str(tmp_path / "counters"), create=True)
    stores = []
    for name in ("fast", "long"):
        (tmp_path / name).mkdir()
        stores.append(LmdbStore(tmp_path / name, 1 << 28))
    machine, general = (Machine(store, MEMBER, 1) for store in stores)
    settled: list[int] = []
    fast = FastPath(
        links.loop.fileno(), lambda *_: settled.append(fast.entries), 4, counters,
        lambda: None, never, never,
    )
    gateways = {5: links.applier_peer}
    for index in range(1, 30):
        kind = Kind.COMPACT if index == 20 else Kind.PUT
        body = b"\x08\x05" if kind == Kind.COMPACT else b"\x0a\x02k%d\x12\x01v" % (index % 10)
        batch = batch_of(kind, body, index)
        # The fast path leaves a frame alone unless it contains the next entry.
        fast.arm(links.server, links.gateway_peer, machine, gateways)
        links.gateway.send(links.to_server, Frame.FEED, committed(index + 1, batch))
        assert fast.wait(SECONDS) and not settled
        assert [m.payload for m in links.server.receive()] == [committed(index + 1, batch)]
        fast.arm(links.server, links.gateway_peer, machine, gateways)
        # It also leaves a frame that has another one after it.
        links.gateway.send(links.to_server, Frame.FEED, committed(index, batch))
        links.gateway.send(links.to_server, Frame.MARKS)
        assert fast.wait(0.0) and not settled
        assert [m.kind for m in links.server.receive()] == [Frame.FEED, Frame.MARKS]
        links.gateway.send(links.to_server, Frame.FEED, committed(index, batch))
        assert fast.wait(0.0)
        assert settled == [1]
        settled.clear()
        ((_, results),) = general.apply(committed(index, batch)[16:])
        (response,) = links.applier.receive()
        assert (response.kind, response.payload) == (Frame.RESULTS, results)
        assert machine.state_hash == general.state_hash and machine.revision == general.revision
        assert counters.get(APPLIED) == machine.applied_index == index
        assert counters.get(ACKNOWLEDGED) == (index if kind == Kind.PUT else index - 1)
    assert counters.wait_applied(29, 1000) and not counters.wait_applied(30, 1000)


def test_a_full_map_leaves_a_usable_machine(tmp_path: Path) -> None:
    """The loop has a usable state machine until it retries the entry.

    The retry then fails on the general path, which grows the map.
    """
    links = Links(tmp_path)
    counters = SharedCounters(str(tmp_path / "counters"), create=True)
    (tmp_path / "map").mkdir()
    store = LmdbStore(tmp_path / "map", 1 << 18)
    machine = Machine(store, MEMBER, 1)
    undone: list[bytes] = []
    fast = FastPath(links.loop.fileno(), lambda *_: None, 4, counters, never, never, undone.append)
    for index in range(1, 1000):
        batch = batch_of(Kind.PUT, b"\x0a\x04%04d\x12\xa0\x1f" % index + b"v" * 4000, index)
        links.gateway.send(links.to_server, Frame.FEED, committed(index, batch))
        fast.arm(links.server, links.gateway_peer, machine, {5: links.applier_peer})
        assert fast.wait(0.0)
        if undone:
            break
        assert links.applier.receive()
    (entries,) = undone
    assert store.map_full
    # The commit failed after the results were sent. An earlier failure would leave the frame
    # unread.
    assert links.server.receive() == [] and entries == committed(index, batch)[16:]
    again = Machine(store, MEMBER, 1)
    assert again.applied_index == index - 1 and again.used_bytes() > 0
    with pytest.raises(DiskError):
        again.apply(committed(index, batch)[16:])
    assert store.map_full


class Held:
    """A fast path whose transaction stays open, and a second machine on the general path."""

    def __init__(self, folder: Path, map_bytes: int = 1 << 28) -> None:
        self.links = Links(folder)
        self.counters = SharedCounters(str(folder / "counters"), create=True)
        for name in ("fast", "long"):
            (folder / name).mkdir()
        self.store = LmdbStore(folder / "fast", map_bytes)
        self.machine = Machine(self.store, MEMBER, 1)
        self.general = Machine(LmdbStore(folder / "long", 1 << 28), MEMBER, 1)
        self.undone: list[bytes] = []
        self.settled: list[int] = []
        self.heads = 0
        self.gateways = {5: self.links.applier_peer}
        self.fast = FastPath(
            self.links.loop.fileno(), lambda *_: self.settled.append(self.fast.entries), 16,
            self.counters, never, self.on_unheard, self.undone.append,
        )
        self.fast.hold_ms = 1000 * int(SECONDS)
        self.waiter = Thread(target=lambda: self.fast.wait(SECONDS))

    def on_unheard(self) -> None:
        self.heads += 1

    def start(self) -> None:
        links = self.links
        self.fast.arm(links.server, links.gateway_peer, self.machine, self.gateways)
        self.waiter.start()

    def put(self, index: int, value: bytes = b"v") -> bytes:
        """Sends an entry and its commit index, and returns the entry."""
        links = self.links
        body = b"\x0a\x02k%d\x12" % (index % 10) + bytes([len(value)]) + value
        frame = committed(index, batch_of(Kind.PUT, body, index))
        links.gateway.send(links.to_server, Frame.FEED, frame)
        return frame[16:]

    def result(self) -> bytes:
        """Returns the next results that the gateway receives."""
        until = select.poll()
        until.register(self.links.applier.fileno(), select.POLLIN)
        assert until.poll(1000 * SECONDS)
        (response,) = self.links.applier.receive()
        assert response.kind == Frame.RESULTS
        return response.payload

    def in_map(self) -> int:
        """Returns the applied index that a reader of the map sees."""
        with self.store.begin_read() as txn:
            return int.from_bytes((txn.get(TREE_META, b"applied") or b"")[:8], "little")


@pytest.mark.parametrize("end", ["wanted", "time", "passes", "another frame"])
def test_entries_join_an_open_transaction(tmp_path: Path, end: str) -> None:
    """Results are sent immediately.

    The entries reach the map together, at the latest when a reader needs one.
    """
    held = Held(tmp_path)
    links, count = held.links, 16 if end == "passes" else 5
    if end == "time":
        held.fast.hold_ms = 1
    held.start()
    for index in range(1, count + 1):
        entry = held.put(index)
        ((_, expected),) = held.general.apply(entry)
        assert held.result() == expected
        assert held.counters.get(ACKNOWLEDGED) == index
        if end not in ("time", "passes"):
            assert held.counters.get(APPLIED) == held.in_map() == 0
    if end == "wanted":
        links.applier.send(links.applier_other, Frame.WANTED)
    elif end == "another frame":
        links.gateway.send(links.to_server, Frame.MARKS, b"")
    if end != "passes":
        assert held.counters.wait_applied(count, int(1e6 * SECONDS))
        links.applier.send(links.applier_other, Frame.WANTED)
    held.waiter.join(SECONDS)
    assert held.in_map() == held.counters.get(APPLIED) == count
    assert held.machine.state_hash == held.general.state_hash
    assert sum(held.settled) == count and not held.undone and not held.heads


def test_a_requested_commit_is_not_delayed(tmp_path: Path) -> None:
    held = Held(tmp_path)
    held.counters.set(WANTED, ALWAYS)
    held.start()
    for index in range(1, 5):
        held.put(index)
        held.result()
        assert held.counters.wait_applied(index, int(1e6 * SECONDS)) and held.in_map() == index
    held.links.applier.send(held.links.applier_other, Frame.WANTED)
    held.waiter.join(SECONDS)
    assert held.settled == [4]


@pytest.mark.parametrize("wanted", [0, ALWAYS])
def test_a_gateway_is_notified_of_entries_proposed_elsewhere(tmp_path: Path, wanted: int) -> None:
    """Local watchers must learn at once about entries that no local client proposed."""
    held = Held(tmp_path)
    held.counters.set(WANTED, wanted)
    held.gateways = {6: held.links.applier_peer}
    held.start()
    for index in range(1, 4):
        held.put(index)
        while held.machine.applied_index < index:
            assert held.waiter.is_alive()
        assert not wanted or held.counters.wait_applied(index, int(1e6 * SECONDS))
    held.links.applier.send(held.links.applier_other, Frame.WANTED)
    held.waiter.join(SECONDS)
    assert held.counters.get(APPLIED) == 3 and held.heads == (3 if wanted else 1)


@pytest.mark.parametrize("header", [(3, 2), (2, 1), (0, 0), (0, 1)])
def test_an_uncommitted_entry_leaves_no_trace(tmp_path: Path, header: tuple[int, int]) -> None:
    """The held entries are committed, and the general path gets the frame."""
    held = Held(tmp_path)
    held.start()
    for index in (1, 2):
        held.general.apply(held.put(index))
        held.result()
    third = commit(*header) + committed(3, batch_of(Kind.PUT, b"\x0a\x01k\x12\x01v", 3))[16:]
    links = held.links
    links.gateway.send(links.to_server, Frame.FEED, third)
    held.waiter.join(SECONDS)
    assert not held.undone and held.settled == [2] and held.in_map() == 2
    assert held.machine.state_hash == held.general.state_hash
    assert held.counters.get(ACKNOWLEDGED) == held.counters.get(APPLIED) == 2
    assert [(m.kind, m.payload) for m in links.server.receive()] == [(Frame.FEED, third)]
    assert links.applier.receive() == []


def test_acknowledged_entries_take_the_general_path_when_the_map_is_full(tmp_path: Path) -> None:
    held = Held(tmp_path, 1 << 18)
    sent: list[bytes] = []
    turns = 0
    while not held.undone:
        turns += 1
        assert turns < 1000
        held.waiter = Thread(target=lambda: held.fast.wait(SECONDS))
        held.start()
        for index in range(held.machine.applied_index + 1, held.machine.applied_index + 4):
            sent.append(held.put(index, b"v" * 120))
            held.result()
        held.links.applier.send(held.links.applier_other, Frame.WANTED)
        held.waiter.join(SECONDS)
        held.links.server.receive()
    (entries,) = held.undone
    again = Machine(held.store, MEMBER, 1)
    assert again.applied_index == held.counters.get(APPLIED) == held.counters.get(ACKNOWLEDGED)
    assert entries and b"".join(sent[again.applied_index:]).startswith(entries)
