"""Runs the consensus of three members, each in its own thread.

Every applier must receive the same entries, whether they are single, batched or large, and
whichever member proposed them.
"""

import os
import re
import select
import struct
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from pathlib import Path
from queue import SimpleQueue
from threading import Event, Thread

import pytest
import zmq

from kvnode._core.codec.envelope import build_batch
from kvnode._core.shared.counters import (
    APPLIED,
    APPLIER_HEARTBEAT,
    COMMIT,
    CONSENSUS_LIVENESS,
    LEASES,
    OTHERS,
    SOLE,
    SharedCounters,
)
from kvnode.base.codes import Kind
from kvnode.base.system.clock import monotonic_us
from kvnode.base.system.system_calls import memfd_create
from kvnode.config.node_config import Config
from kvnode.net.frames import (
    DEADLINE,
    Applied,
    Frame,
    LeaseAnswer,
    LeaseChanges,
    LeaseQuery,
    ProcessHello,
    ProcessRole,
    ReadIndex,
)
from kvnode.net.peers.peer_frames import incarnation_of
from kvnode.net.process_sockets import Dealer, Router
from kvnode.raft.transitions import become_follower
from kvnode.raft.types import Role
from kvnode.server.applier.pending_entries import PendingEntries
from kvnode.server.consensus import consensus
from kvnode.server.consensus.consensus import create_consensus
from kvnode.server.consensus.startup import ConsensusIO
from kvnode.server.heartbeats import Heartbeats
from kvnode.server.loop import Loop
from kvnode.server.process import InitialMember, NodeLayout, ProcessContext
from kvnode.state.lessor import LeaseProposal
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.wal.log import Log
from tests.support.servers.process import free_ports

SECONDS_MAX = 30.0
TAG = re.compile(rb"<(\d+)>")


def tagged(tag: int, size: int = 10) -> bytes:
    """Returns a proposal that shows up in `Member.tags` once it is committed."""
    return build_batch(
        [
            {
                "flags": 0,
                "user": 0,
                "session": 0,
                "sequence": 0,
                "lowest": 0,
                "member": 1,
                "incarnation": 2,
                "slot": tag,
                "requests": [(Kind.PUT, b"<%d>" % tag + b"." * size)],
            }
        ]
    )


class Member:
    """A member's consensus, with a fake applier that records committed entries and proposes."""

    def __init__(
        self, number: int, initial_members: tuple[InitialMember, ...], folder: Path, heartbeat: int
    ) -> None:
        self.counters_fd = memfd_create("counters")
        self.status, self.status_out = os.pipe()
        layout = NodeLayout(str(folder), str(folder), self.counters_fd)
        os.makedirs(layout.wal)
        self.counters = SharedCounters(layout.counters, create=True)
        config = Config(
            heartbeat_interval=heartbeat,
            # An election drops proposals, and no gateway is here to send them again.
            election_timeout=100 * heartbeat,
            listen_peer_urls=initial_members[number].peer_urls,
        )
        context = ProcessContext(
            config, layout, initial_members[number].id, 9, initial_members,
            False, incarnation_of(1, number),
            0, self.status_out, {}, {}, {}, {}, ["kvnode"], Heartbeats(self.counters),
        )  # fmt: skip
        self.wal = layout.wal
        self.loop = Loop()
        server = Router(layout.consensus_socket)
        hello = ProcessHello(ProcessRole.APPLIER, 1, 1)
        self.consensus = create_consensus(context, self.loop, server, hello, ConsensusIO(context))
        self.calls: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self.called, self.caller = os.pipe()
        self.loop.add(self.called, self.on_call)
        self.turns = 0
        self.loop.at_end(self.on_turn)
        self.thread = Thread(target=self.loop.run)
        self.applier, self.to_consensus = Dealer.connect(layout.consensus_socket)
        self.applier.send(self.to_consensus, Frame.HELLO, hello.encode())
        self.pending = PendingEntries()
        self.applied = 0
        self.tags: list[int] = []
        self.lags = False  # the applier leaves committed entries waiting
        self.responses: dict[int, bytes] = {}  # the last other frame of each kind
        self.thread.start()

    def call(self, work: Callable[[], object]) -> None:
        """Runs `work` in the loop's thread."""
        self.calls.put(work)
        os.write(self.caller, b"x")

    def on_call(self) -> None:
        os.read(self.called, 1)
        self.calls.get()()

    def on_turn(self) -> None:
        self.turns += 1

    def leads(self) -> bool:
        return self.consensus.node.role == Role.LEADER

    def check_links(self, connected: Event) -> None:
        """Sets `connected` if all peer connections are up. Runs in the loop's thread."""
        net = self.consensus.members.net
        assert net is not None
        writable = []
        for peer in net._peers.values():
            for io in (peer.urgent, peer.bulk):
                writable.append(io.socket.poll(0, zmq.POLLOUT))
                io.on_activity()  # the poll may have consumed an edge-triggered event
        self.consensus.stale_copy_detector.on_tick()
        if len(writable) == 4 and all(writable) and len(self.consensus.members.admitted) == 2:
            connected.set()

    def propose(self, tag: int, size: int = 10) -> None:
        self.applier.send(self.to_consensus, Frame.PROPOSE, DEADLINE.pack(inf), tagged(tag, size))

    def receive(self) -> None:
        """Processes the frames that consensus has sent to the applier."""
        for message in self.applier.receive():
            if message.kind == Frame.FEED:
                self.pending.feed(message.payload, self.applied)
            else:
                self.responses[message.kind] = bytes(message.payload)
        if self.pending.due and not self.lags:
            # The shared counter is updated before the commit index is sent.
            assert self.counters.get(COMMIT) & ~SOLE >= self.pending.commit_index
            entries, _ = self.pending.take(1 << 30)
            self.applied = entries[-1][0]
            self.tags += [int(tag) for _, _, data in entries for tag in TAG.findall(bytes(data))]
        self.counters.set(APPLIED, self.applied)
        self.counters.set(APPLIER_HEARTBEAT, monotonic_us())

    def report_applied(self) -> None:
        applied = Applied(self.applied, 0, 0, 0, b"")
        self.applier.send(self.to_consensus, Frame.APPLIED, applied.encode())

    def stop(self) -> None:
        self.call(self.consensus.close)
        self.thread.join(SECONDS_MAX)
        self.applier.close()
        for fd in (self.counters_fd, self.status, self.status_out, self.called, self.caller):
            os.close(fd)


class Members:
    """Three members whose appliers are all driven by the test's thread."""

    def __init__(self, folder: Path, heartbeat: int = 20) -> None:
        initial_members = tuple(
            InitialMember(n + 1, f"m{n}", (f"http://127.0.0.1:{port}",))
            for n, port in enumerate(free_ports(3))
        )
        self.all = [Member(n, initial_members, folder / f"m{n}", heartbeat) for n in range(3)]
        self.poll = select.epoll()
        for member in self.all:
            self.poll.register(member.applier.fileno())

    def until(self, done: Callable[[], bool]) -> None:
        end = time.monotonic() + SECONDS_MAX
        while not done():
            assert time.monotonic() < end, [(m.applied, len(m.tags)) for m in self.all]
            self.poll.poll(0.01)
            for member in self.all:
                if member.thread.is_alive():
                    member.receive()

    def connect(self) -> None:
        """Waits until all members are connected, because only a heartbeat resends lost messages."""
        for member in self.all:
            connected = Event()
            while not connected.is_set():
                member.call(partial(member.check_links, connected))
                self.poll.poll(0.01)
                assert member.thread.is_alive()

    def elect(self, member: Member) -> None:
        """Makes `member` the leader without waiting for an election timeout."""
        self.connect()
        node = member.consensus.node
        while not member.leads():
            started = Event()
            member.call(lambda: (node.campaign(), started.set()))  # noqa: B023
            self.until(
                lambda: started.is_set() and node.role in (Role.LEADER, Role.FOLLOWER)  # noqa: B023
            )

    def leader(self) -> Member:
        self.until(lambda: any(member.leads() for member in self.all))
        return next(member for member in self.all if member.leads())


@pytest.fixture(params=[20])
def members(
    tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Members]:
    """Starts three members.

    The parameter is the heartbeat interval in milliseconds. No other timer wakes an idle member.
    """
    monkeypatch.setattr(consensus, "SPARES_SECONDS", 1e3)
    monkeypatch.setattr(consensus, "TICK_MS_MAX", request.param)
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-4)  # switch threads often to expose races
    made = Members(tmp_path, request.param)
    yield made
    for member in made.all:
        if member.thread.is_alive():
            member.stop()
    made.poll.close()
    sys.setswitchinterval(interval)


@pytest.mark.slow(seconds=20)
def test_every_member_receives_the_same_entries(members: Members) -> None:
    leader = members.leader()
    followers = [member for member in members.all if member is not leader]
    members.connect()  # a follower forwards a proposal only once, even if its link is still down
    expected = []
    for tag in range(400):
        expected.append(tag)
        at = followers[0] if tag % 37 == 5 else leader
        at.propose(tag, 20_000 if tag % 41 == 7 else tag)
        if tag % 23 == 3:
            continue  # the next proposal follows immediately
        if tag % 29 == 11:
            leader.report_applied()
        # The client of a single put continues once the leader has applied it.
        members.until(lambda: sorted(leader.tags) == expected)
        if tag % 31 == 13:
            members.until(lambda: all(m.applied == leader.applied for m in members.all))
    members.until(lambda: all(m.applied == leader.applied for m in members.all))
    assert leader.leads(), "the machine was too slow for this test"
    assert sorted(leader.tags) == expected
    assert {tuple(member.tags) for member in members.all} == {tuple(leader.tags)}
    for member in members.all:
        member.stop()
    logs = []
    for member in members.all:
        log = Log.open(RealDisk(), member.wal)
        logs.append(log.entries(log.first_index, log.last_index + 1, 1 << 30))
        assert log.state.commit <= log.last_index
        log.close()
    assert logs[0] == logs[1] == logs[2]


@pytest.mark.full
def test_a_leader_sleeps_after_a_commit(members: Members) -> None:
    """The leader must not spin while it has a commit index to send to its followers."""
    leader = members.leader()
    node = leader.consensus.node
    for tag in range(30):
        leader.propose(tag)
        members.until(lambda: len(leader.tags) == tag + 1)  # noqa: B023
        leader.call(partial(node.mute, True))
        before, turns = node.now, leader.turns
        members.until(lambda: node.now >= before + 4)  # noqa: B023
        assert leader.turns - turns < 100
        leader.call(partial(node.mute, False))


@pytest.mark.full
@pytest.mark.parametrize("members", [60_000], indirect=True)
def test_a_late_member_learns_of_a_commit_before_the_next_heartbeat(members: Members) -> None:
    """The late member acknowledges the entry after the others have learned of its commit."""
    first, second, late = members.all
    members.elect(first)
    for tag in range(0, 10, 2):
        first.propose(tag)
        members.until(lambda: all(len(m.tags) == tag + 1 for m in members.all))  # noqa: B023
        resume = Event()
        late.call(resume.wait)
        first.propose(tag + 1)
        members.until(lambda: len(second.tags) == tag + 2)  # noqa: B023
        resume.set()
        members.until(lambda: len(late.tags) == tag + 2)  # noqa: B023


@pytest.mark.full
def test_a_deposed_leader_does_not_forward_its_revocations(members: Members) -> None:
    """It learns of the next leader in the same turn. That one may keep the leases alive."""
    old = members.leader()
    others = [member for member in members.all if member is not old]
    successor = SimpleQueue[Member]()

    def stall_and_revoke() -> None:
        node, new = old.consensus.node, successor.get(timeout=SECONDS_MAX).consensus.node
        old.consensus.leases.term = node.term
        old.consensus.leases._propose(LeaseProposal(tagged(7), [7], True))
        become_follower(node, new.term, new.id)

    old.call(stall_and_revoke)
    members.until(lambda: any(member.leads() for member in others))
    successor.put(max(others, key=Member.leads))
    members.until(lambda: not old.leads())
    old.propose(1)
    members.until(lambda: 1 in old.tags)
    assert 7 not in old.tags


def test_each_member_publishes_the_number_of_the_others(members: Members) -> None:
    """The applier and the supervisor quarantine a corrupt database only if there are others."""
    members.until(lambda: all(member.counters.get(OTHERS) == 2 for member in members.all))


@pytest.mark.full
@pytest.mark.parametrize("members", [60_000], indirect=True)
def test_a_keep_alive_waits_for_a_grant_that_only_a_follower_has_applied(members: Members) -> None:
    """Otherwise the leader would report that the new lease doesn't exist."""
    leader, follower, _ = members.all
    members.elect(leader)
    send = partial(leader.applier.send, leader.to_consensus)
    leader.propose(1)
    members.until(lambda: all(member.tags == [1] for member in members.all))
    send(Frame.LEASES, LeaseChanges(leader.applied, 0, b"").encode())
    leader.lags = True
    follower.propose(2)  # stands for the grant
    members.until(lambda: follower.tags == [1, 2])
    lease, ttl, granted = 7, 60, 1
    send(Frame.KEEP_ALIVE, DEADLINE.pack(inf) + LeaseQuery(1, struct.pack("<q", lease)).encode())
    for number in (1, 2):  # the second read index's quorum round follows that of the keep-alive
        send(Frame.READ_INDEX, ReadIndex(number).encode())
        members.until(lambda: leader.responses.pop(Frame.READ_INDEX_OK, None) is not None)
    row = struct.pack("<QQqqQ", follower.applied, lease, ttl, 0, granted)
    send(Frame.LEASES, LeaseChanges(follower.applied, 0, row).encode())
    leader.counters.set(LEASES, follower.applied)
    leader.lags = False
    members.until(lambda: Frame.KEPT in leader.responses)
    assert LeaseAnswer.decode(leader.responses[Frame.KEPT]).values == struct.pack("<q", ttl)


@pytest.mark.full
@pytest.mark.parametrize("members", [60_000], indirect=True)
def test_consensus_counts_as_alive_before_its_first_tick(members: Members) -> None:
    """Otherwise a gateway that starts quickly reports that there is no leader."""
    assert all(member.counters.get(CONSENSUS_LIVENESS) for member in members.all)
