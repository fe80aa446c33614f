"""Simulated watch clients, served by the real watch hub of each gateway.

Like TCP, a stream either delivers everything in order or breaks. After a lost message, the watcher
opens a new stream at a random member and resumes after its last complete revision.

At the end, `check` compares the events with the model's history. Each matching event must arrive
exactly once, in order and with the right fields, and no revision may be split. No event may be
missing up to a response's revision, and none at all once the cluster has converged.

`Hub` checks that a compaction neither cancels a watch that was up to date nor drops its prev_kv,
unless its gateway has paused for long, or its member has lacked space or installed a snapshot.
"""

from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvnode.base.codes import USER_NODE
from kvnode.proto import kv_pb2, rpc_pb2
from kvnode.server.gateway.watches.watch_calls import WatchCalls
from kvnode.server.gateway.watches.watch_hub import WatchHub
from tests.ext.local_calls import LocalCalls
from tests.oracle.mvcc import Mvcc, in_range
from tests.oracle.watch import WatchSpec
from tests.sim.effects import Effect
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.gateway import Gateway
    from tests.sim.member import Member
    from tests.sim.simulation import Simulation

WATCHERS = 3
POLL_US = 500 * MS
GAP_US = 2 * SECOND
PROGRESS_US = 3 * SECOND
PAUSE_US_MAX = 2 * SECOND  # of a gateway whose watches survive a compaction
STREAM_BYTES = 3000
SPECS = [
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
    """Replaces `WatchService` and the streams, for one run of a gateway."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self.member = member = gateway.host
        self.calls = LocalCalls(STREAM_BYTES)
        self.calls.caller = USER_NODE  # watchers may see everything
        self.hub = WatchHub(
            self.calls,
            seed=gateway.incarnation,
            step_bytes=700,
            fragment_bytes=500,
            progress_us=PROGRESS_US,
        )
        self.hub.identify(1, member.id)
        self.watches = WatchCalls(self.hub, counters=gateway.counters, gateway=gateway.number)
        self.has_work = False
        self.streams: dict[int, tuple[Watcher, int]] = {}
        self.sent: dict[int, int] = {}
        self.sent_at_arrival: dict[int, int] = {}  # see `member_order`
        self.up_to_date: set[int] = set()
        """The streams that had all events after the last turn, and have had no response since."""
        self.turn_at = 0  # of the last turn
        self.turn_clock_us = 0  # the same on the member's clock

    @property
    def has_streams(self) -> bool:
        return not self.watches.idle

    @property
    def wants_turn(self) -> bool:
        return self.has_streams and (self.has_work or self.watches.wants_turn)

    def check(self) -> None:
        self.watches.check()

    def on_database_changed(self) -> None:
        self.has_work = True

    def open(self, watcher: Watcher, stream: int, request: bytes, sent_at_arrival: int) -> None:
        if watcher.accepted >= stream:
            return  # the network duplicated the request
        watcher.accepted = stream
        handle = self.calls.open(self.watches)
        self.streams[handle] = (watcher, stream)
        self.sent[handle] = 0
        self.sent_at_arrival[handle] = sent_at_arrival
        self.calls.message(handle, request)
        self.gateway.turns.soon()

    def ask(self, watcher: Watcher, stream: int, request: bytes, _: int) -> None:
        for handle, owner in self.streams.items():
            if owner == (watcher, stream):
                self.calls.message(handle, request)
                self.gateway.turns.soon()
                return

    def turn(self) -> None:
        """Sends everything that the hub has ready. A slow watcher's stream stays full."""
        member, watches = self.member, self.watches
        more, self.has_work = self.has_work or watches.wants_turn, False
        while more:
            more = watches.turn(self.gateway.view.snapshot(), member.sim.world.now)
            more |= self.take()
            watches.check()
        self.turn_at, self.turn_clock_us = member.sim.world.now, member.own_clock()
        self.up_to_date = {
            handle for handle in self.streams if not (self.hub.slow or self.calls.pending(handle))
        }

    def check_response(self, handle: int, response: rpc_pb2.WatchResponse) -> None:
        member, revision = self.member, response.header.revision
        order = member.sim.member_order
        if response.created:
            order.on_read(member, "a new watch", revision, self.sent_at_arrival[handle])
        else:
            order.on_response(member, revision)
        watcher, _ = self.streams[handle]
        lacks_prev_kv = watcher.spec.prev_kv and any(
            event.kv.version != 1 and not event.HasField("prev_kv") for event in response.events
        )
        if (response.compact_revision or lacks_prev_kv) and handle in self.up_to_date:
            paused_us = member.own_clock() - self.turn_clock_us
            if paused_us < PAUSE_US_MAX and member.history_lost_at < self.turn_at:
                harm = "drops the prev_kv of" if lacks_prev_kv else "cancels"
                raise member.sim.violated(
                    f"a compaction {harm} a watch on {member.id} that was up to date "
                    f"{paused_us / SECOND:.3f} s before"
                )
        self.up_to_date.discard(handle)

    def take(self) -> bool:
        """Sends the buffered responses, and returns whether that freed any space."""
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
                self.check_response(handle, rpc_pb2.WatchResponse.FromString(body))
                number = self.sent[handle]
                self.sent[handle] = number + 1
                network.send(
                    self.member.id,
                    watcher.name,
                    lambda w=watcher, s=stream, n=number, b=body: w.on_message(s, n, b),  # type: ignore[misc]
                )
                taken = True
        return taken

    def close(self) -> None:
        """Breaks all streams, because the process has exited."""
        for watcher, stream in self.streams.values():
            watcher.broken(stream)
        self.streams.clear()


@dataclass
class StreamRecord:
    """The start revision of one stream, and the responses received on it."""

    first: int
    responses: list[rpc_pb2.WatchResponse] = field(default_factory=list)
    compacted: int = 0
    upto: int = 0


class Watcher:
    """A client that keeps one watch going for the whole run."""

    def __init__(self, sim: Simulation, number: int) -> None:
        self.sim = sim
        self.name = f"watcher {number}"
        self.spec = sim.world.random.choice(SPECS)
        self.next = 0  # the next revision to receive; 0 means from now on
        self.stream = self.accepted = 0
        self.slow = False
        self.seen: list[StreamRecord] = []
        self.buffered: dict[int, bytes] = {}
        self.expected = 0
        self.received_at = 0
        self.is_open = False
        self.member: Member | None = None
        self.gateway_number = 0

    def begin(self) -> None:
        self.reopen()
        self.poll()

    def reopen(self) -> None:
        """Opens a new stream at a random gateway of a random member."""
        self.stream += 1
        self.buffered, self.expected = {}, 0
        self.received_at = self.sim.world.now
        self.is_open = False
        self.member, self.gateway_number = self.sim.pick(), self.sim.pick_gateway()
        self.send(Hub.open, self.request())

    def send(self, handle: Callable[[Hub, Watcher, int, bytes, int], None], body: bytes) -> None:
        """Sends a request on the current stream. Its gateway passes it to `handle`."""
        member, number, stream = self.member, self.gateway_number, self.stream
        assert member is not None

        def read(gateway: Gateway, sent_at_arrival: int) -> None:
            handle(gateway.hub, self, stream, body, sent_at_arrival)

        self.sim.network.send(self.name, member.id, lambda: member.accept(number, read))

    def request(self) -> bytes:
        spec = self.spec
        create = WatchSpec(
            spec.key,
            spec.end,
            self.next,
            spec.prev_kv,
            spec.noput,
            spec.nodelete,
            spec.fragment,
            spec.progress_notify,
        )
        return create.request().SerializeToString()

    def broken(self, stream: int) -> None:
        if stream == self.stream:
            self.sim.world.after(
                self.sim.world.between(1 * MS, 300 * MS),
                lambda: self.reopen() if self.stream == stream else None,
            )

    def poll(self) -> None:
        """Runs periodically to replace a stalled stream, and sometimes requests progress."""
        sim, world = self.sim, self.sim.world
        world.after(POLL_US, self.poll)
        quiet = world.now - self.received_at
        self.slow = not sim.ended and world.chance(0.1)
        stuck = quiet > (4 * GAP_US if self.is_open and not self.buffered else GAP_US)
        # As with etcd's require-leader option, a member without a leader ends the stream.
        stuck |= self.member is not None and self.member.leaderless_us() > GAP_US
        if stuck or (not sim.ended and world.chance(0.02)):
            self.reopen()
        elif self.is_open and (sim.ended or world.chance(0.2)):
            ask = rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest())
            self.send(Hub.ask, ask.SerializeToString())

    def on_message(self, stream: int, number: int, body: bytes) -> None:
        """Handles responses in stream order and ignores duplicates."""
        if stream != self.stream or number < self.expected:
            return
        self.buffered[number] = body
        while self.expected in self.buffered:
            self.received_at = self.sim.world.now
            raw = self.buffered.pop(self.expected)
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
            self.seen.append(StreamRecord(self.next))
            return
        seen = self.seen[-1]
        if response.canceled:
            if not response.compact_revision:
                raise self.sim.violated(f"{self.name}: its watch was cancelled: {response}")
            if response.compact_revision <= self.next:
                raise self.sim.violated(
                    f"{self.name} needs revision {self.next}, but was cancelled by a compaction at "
                    f"{response.compact_revision}"
                )
            seen.compacted = self.next = response.compact_revision
            self.sim.world.count(Effect.COMPACTED_WATCH)
            self.reopen()
            return
        seen.responses.append(response)
        if response.events:
            self.sim.world.count(Effect.WATCH_EVENT)
        if not response.fragment:
            if revision < seen.upto:
                raise self.sim.violated(f"{self.name} went back from {seen.upto} to {revision}")
            seen.upto = revision
            self.next = max(self.next, revision + 1)  # this member may lag the previous one


def check(watcher: Watcher, model: Mvcc, final: int) -> None:
    """Compares everything that a watcher received with the model's history."""
    spec, sim = watcher.spec, watcher.sim
    wanted = []
    for main, sub, key in model.log:
        if in_range(key, spec.key, spec.end):
            version = next(v for v in model.keys[key] if (v.main, v.sub) == (main, sub))
            if not (spec.nodelete if version.kv is None else spec.noput):
                wanted.append((main, key, version.kv))
    mains = [main for main, _, _ in wanted]

    def fail(text: str) -> None:
        raise sim.violated(f"{watcher.name} ({spec}): {text}")

    for seen in watcher.seen:
        at = bisect_left(mains, seen.first)
        for response in seen.responses:
            for event in response.events:
                if at >= len(wanted):
                    fail(f"received an event that never happened: {event}")
                main, key, kv = wanted[at]
                check_event(watcher, model, event, main, key, kv)
                at += 1
            if response.fragment:
                continue
            revision = response.header.revision
            if at < len(wanted) and mains[at] <= revision:
                fail(f"reached revision {revision} without receiving {mains[at]}")
            if response.events and at and mains[at - 1] > revision:
                fail(f"received revision {mains[at - 1]} in a response for revision {revision}")
            if at and at < len(wanted) and mains[at] == mains[at - 1] and mains[at] >= seen.first:
                fail(f"received only part of revision {mains[at]}")
    if watcher.next <= final:
        fail(f"ended at revision {watcher.next - 1}, but the cluster is at {final}")


def check_event(
    watcher: Watcher, model: Mvcc, event: kv_pb2.Event, main: int, key: bytes, kv: object
) -> None:
    """Compares all fields of an event with the model."""
    want = kv_pb2.KeyValue(key=key, mod_revision=main)
    if kv is not None:
        want = kv_pb2.KeyValue.FromString(kv.encode())  # type: ignore[attr-defined]
    deleted = event.type == kv_pb2.Event.DELETE
    if event.kv != want or deleted != (kv is None):
        raise watcher.sim.violated(f"{watcher.name} received {event}, expected {want}")
    before = model.at(key, main - 1) if watcher.spec.prev_kv else None
    if not event.HasField("prev_kv"):
        if before is not None and main - 1 >= model.compacted:
            raise watcher.sim.violated(f"{watcher.name}: {event} lacks prev_kv {before}")
    elif before is None or event.prev_kv != kv_pb2.KeyValue.FromString(before.encode()):
        raise watcher.sim.violated(f"{watcher.name}: {event} should have prev_kv {before}")
