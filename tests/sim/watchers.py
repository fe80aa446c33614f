"""Watchers of a simulated cluster: the production hub on each member, clients that resume.

A stream is in order and whole, or broken (as TCP): pieces that the network lost end it, and the
watcher opens another one, at any member, from the revision behind the last one it knows that it
has all of. What it was told is held against the model's history at the end (`check`): each event
of its interest once, in order, equal in all fields, whole revisions only, nothing missing below a
revision that a response named, and nothing at all missing when the cluster has come to rest.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvnode._core.gateway.watchcalls import Watches
from kvnode._core.watch.watchhub import WatchHub
from kvnode.base.codes import USER_NODE
from kvnode.proto import kv_pb2, rpc_pb2
from tests.ext.localcalls import LocalCalls
from tests.oracle.mvcc import Mvcc, in_range
from tests.oracle.watch import WatchSpec
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.member import Member
    from tests.sim.simulation import Simulation

WATCHERS = 3
LOOK_US = 500 * MS
GAP_US = 2 * SECOND
PROGRESS_US = 3 * SECOND
STREAM_BYTES = 3000
WISHES = [
    WatchSpec(b"\0", b"\0"),
    WatchSpec(b"\0", b"\0", prev_kv=True),
    WatchSpec(b"p/", b"p0", prev_kv=True),
    WatchSpec(b"a"),
    WatchSpec(b"n/", b"n0", progress_notify=True),
    WatchSpec(b"b", b"d", nodelete=True),
    WatchSpec(b"q", b"r", noput=True),
    WatchSpec(b"a", b"z", fragment=True, progress_notify=True),
]


class Hub:
    """A member's side, in one life."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.calls = LocalCalls(STREAM_BYTES)
        self.calls.caller = USER_NODE       # watchers may see everything
        self.hub = WatchHub(
            self.calls, seed=member.starts, slice_bytes=700, fragment_bytes=500,
            progress_us=PROGRESS_US,
        )
        self.hub.identify(1, member.id)
        self.watches = Watches(self.hub)
        self.streams: dict[int, tuple[Watcher, int]] = {}
        self.sent: dict[int, int] = {}

    def open(self, watcher: Watcher, stream: int, request: bytes) -> None:
        if watcher.accepted >= stream:
            return   # the network's copy
        watcher.accepted = stream
        handle = self.calls.open(self.watches)
        self.streams[handle] = (watcher, stream)
        self.sent[handle] = 0
        self.calls.message(handle, request)
        self.turn()

    def ask(self, watcher: Watcher, stream: int, request: bytes) -> None:
        for handle, owner in self.streams.items():
            if owner == (watcher, stream):
                self.calls.message(handle, request)
                self.turn()
                return

    def turn(self) -> None:
        """Everything that the hub has for its streams; a slow watcher's stream stays full."""
        member = self.member
        if not self.streams or member.marked:
            return   # watches stay open, and go on when it is healed
        world = member.sim.world
        more = True
        while more:
            more = self.watches.turn(member.gateway.reader, world.now)
            member.gateway.reader.close()
            more |= self.take()

    def take(self) -> bool:
        """What streams hold leaves; whether room was made."""
        taken = False
        network = self.member.sim.network
        for handle, (watcher, stream) in list(self.streams.items()):
            if watcher.stream != stream:
                self.calls.reset(handle)
                del self.streams[handle]
                continue
            if watcher.slow:
                continue
            for body in self.calls.take(handle):
                number = self.sent[handle]
                self.sent[handle] = number + 1
                network.send(
                    self.member.id, watcher.name,
                    lambda w=watcher, s=stream, n=number, b=body: w.on_piece(s, n, b),  # type: ignore[misc]
                )
                taken = True
        return taken

    def close(self) -> None:
        """The process ends: its streams break."""
        for watcher, stream in self.streams.values():
            watcher.broken(stream)
        self.streams.clear()


@dataclass
class WatchChecker:
    """One stream: from which revision it is owed, and what came."""

    first: int
    responses: list[rpc_pb2.WatchResponse] = field(default_factory=list)
    compacted: int = 0
    upto: int = 0


class Watcher:
    """One client that watches for ever."""

    def __init__(self, sim: Simulation, number: int) -> None:
        self.sim = sim
        self.name = f"watcher {number}"
        self.wish = sim.world.random.choice(WISHES)
        self.next = 0                # 0: from now on
        self.stream = self.accepted = 0
        self.slow = False
        self.told: list[WatchChecker] = []
        self.pieces: dict[int, bytes] = {}
        self.expected = 0
        self.heard = 0
        self.is_open = False
        self.member: Member | None = None

    def begin(self) -> None:
        self.reopen()
        self.look()

    def reopen(self) -> None:
        """Another stream, at some member."""
        self.stream += 1
        self.sim.watch_streams += 1
        self.pieces, self.expected = {}, 0
        self.heard = self.sim.world.now
        self.is_open = False
        self.member = member = self.sim.pick()
        stream, body = self.stream, self.request()
        self.sim.network.send(self.name, member.id, lambda: member.deliver(
            lambda: member.gateway.hub.open(self, stream, body)))

    def request(self) -> bytes:
        wish = self.wish
        create = WatchSpec(wish.key, wish.end, self.next, wish.prev_kv, wish.noput, wish.nodelete,
                      wish.fragment, wish.progress_notify)
        return create.request().SerializeToString()

    def broken(self, stream: int) -> None:
        if stream == self.stream:
            self.sim.world.after(self.sim.world.between(1 * MS, 300 * MS), lambda: (
                self.reopen() if self.stream == stream else None))

    def look(self) -> None:
        """Now and then: a gap that stays or silence ends the stream, and progress is asked for."""
        sim, world = self.sim, self.sim.world
        world.after(LOOK_US, self.look)
        quiet = world.now - self.heard
        self.slow = not sim.ended and world.chance(0.1)
        stuck = quiet > (4 * GAP_US if self.is_open and not self.pieces else GAP_US)
        # As etcd's clients that ask for a leader: a member without one ends their streams.
        stuck |= self.member is not None and self.member.leaderless_us() > GAP_US
        if stuck or (not sim.ended and world.chance(0.02)):
            self.reopen()
        elif self.is_open and self.member is not None and (sim.ended or world.chance(0.2)):
            member, stream = self.member, self.stream
            ask = rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest())
            body = ask.SerializeToString()
            sim.network.send(self.name, member.id, lambda: member.deliver(
                lambda: member.gateway.hub.ask(self, stream, body)))

    def on_piece(self, stream: int, number: int, body: bytes) -> None:
        """In the stream's order; repeated ones count for nothing."""
        if stream != self.stream or number < self.expected:
            return
        self.pieces[number] = body
        while self.expected in self.pieces:
            self.heard = self.sim.world.now
            raw = self.pieces.pop(self.expected)
            self.expected += 1
            self.on_response(rpc_pb2.WatchResponse.FromString(raw))
            if stream != self.stream:
                return

    def on_response(self, response: rpc_pb2.WatchResponse) -> None:
        revision = response.header.revision
        if response.created:
            if response.canceled:
                raise self.sim.violated(f"{self.name}: its watch was refused: {response}")
            self.is_open = True
            self.next = self.next or revision + 1
            self.told.append(WatchChecker(self.next))
            return
        told = self.told[-1]
        if response.canceled:
            if not response.compact_revision:
                raise self.sim.violated(f"{self.name}: its watch was cancelled: {response}")
            if response.compact_revision <= self.next:
                raise self.sim.violated(
                    f"{self.name} is owed from {self.next} on and was cancelled, compacted at "
                    f"{response.compact_revision}"
                )
            told.compacted = self.next = response.compact_revision
            self.sim.watch_compacted += 1
            self.reopen()
            return
        told.responses.append(response)
        self.sim.watch_events += len(response.events)
        if not response.fragment:
            if revision < told.upto:
                raise self.sim.violated(f"{self.name} was at {told.upto}, now at {revision}")
            told.upto = revision
            self.next = max(self.next, revision + 1)   # a member may be behind the one before


def check(watcher: Watcher, model: Mvcc, final: int) -> None:
    """All that a watcher was told against the history of the model."""
    wish, sim = watcher.wish, watcher.sim
    owed = []
    for main, sub, key in model.log:
        if in_range(key, wish.key, wish.end):
            version = next(v for v in model.keys[key] if (v.main, v.sub) == (main, sub))
            if not (wish.nodelete if version.kv is None else wish.noput):
                owed.append((main, key, version.kv))
    mains = [main for main, _, _ in owed]

    def fail(text: str) -> None:
        raise sim.violated(f"{watcher.name} ({wish}): {text}")

    for told in watcher.told:
        at = bisect_left(mains, told.first)
        for response in told.responses:
            for event in response.events:
                if at >= len(owed):
                    fail(f"was told of an event that never was: {event}")
                main, key, kv = owed[at]
                check_event(watcher, model, event, main, key, kv)
                at += 1
            if response.fragment:
                continue
            revision = response.header.revision
            if at < len(owed) and mains[at] <= revision:
                fail(f"is said to be at {revision}, but {mains[at]} did not come")
            if response.events and at and mains[at - 1] > revision:
                fail(f"was told of {mains[at - 1]} under revision {revision}")
            if at and at < len(owed) and mains[at] == mains[at - 1] and mains[at] >= told.first:
                fail(f"was told of a part of revision {mains[at]}")
    if watcher.next <= final:
        fail(f"is at {watcher.next - 1} at the end, the cluster at {final}")


def check_event(
    watcher: Watcher, model: Mvcc, event: kv_pb2.Event, main: int, key: bytes, kv: object
) -> None:
    """One event, all its fields."""
    want = kv_pb2.KeyValue(key=key, mod_revision=main)
    if kv is not None:
        want = kv_pb2.KeyValue.FromString(kv.encode())  # type: ignore[attr-defined]
    deleted = event.type == kv_pb2.Event.DELETE
    if event.kv != want or deleted != (kv is None):
        raise watcher.sim.violated(f"{watcher.name} was told {event}, owed is {want}")
    before = model.at(key, main - 1) if watcher.wish.prev_kv else None
    if not event.HasField("prev_kv"):
        if before is not None and main - 1 >= model.compacted:
            raise watcher.sim.violated(f"{watcher.name}: {event} came without {before}")
    elif before is None or event.prev_kv != kv_pb2.KeyValue.FromString(before.encode()):
        raise watcher.sim.violated(f"{watcher.name}: {event}, but before it was {before}")
