"""Combines faults in the exact orders that expose rare bugs.

The scenarios create leaders that don't know they have been replaced, and quorums that might not
overlap. Any real cluster can meet these situations and must survive them, but random faults rarely
produce them. `faults` schedules each scenario at its own rate.
"""

from functools import partial
from typing import TYPE_CHECKING

from kvnode.net.frames import Frame
from kvnode.net.members import MemberOp
from kvnode.raft.configuration import Change, ChangeType
from kvnode.raft.errors import ProposalRefusedError
from kvnode.raft.types import Role
from tests.sim.effects import Effect
from tests.sim.world import MS, SECOND, Steps

if TYPE_CHECKING:
    from tests.sim.faults import Faults
    from tests.sim.member import Member

READERS = 2
ABSENCE_US = 5 * SECOND, 14 * SECOND  # up to twice the time that `late_writes` allows


class FaultScenarios:
    """The fault scenarios of one run."""

    def __init__(self, faults: Faults) -> None:
        self.faults = faults
        self.sim = faults.sim
        self.world = faults.world
        self.network = faults.network
        self.absent_until = 0
        self.is_shrinking = False

    def leader(self) -> Member | None:
        """Returns the leader if it is running and is not the only member."""
        leader = self.sim.leader()
        if leader is None or leader.frozen or leader.gone or len(self.others(leader)) == 0:
            return None
        return leader

    def others(self, member: Member) -> list[object]:
        return [other for other in self.sim.members if other != member.id]

    def cut_off(self, member: Member) -> None:
        """Cuts a member off from the other members, but not from clients."""
        self.network.isolate(member.id, self.others(member), inward=True, outward=True)

    def pin_readers(self, leader: Member, time: int) -> None:
        """Makes some clients read only from `leader` for `time` microseconds."""
        for client in self.world.random.sample(self.sim.clients, READERS):
            client.stay(leader, self.world.now + time)

    # --- writes that outlive their callers ------------------------------------------------------

    def begin_absence(self, name: str) -> Member | None:
        """Returns a member to take out until `absent_until`, if the others can do without it."""
        leader = self.leader()
        if leader is None or self.world.now < self.absent_until:
            return None
        member = self.faults.victim()
        if member is None or member.frozen or not self.faults.can_lose_voter(leader):
            return None
        self.faults.count(name)
        self.absent_until = self.world.now + self.world.between(*ABSENCE_US)
        return member

    def long_partition(self) -> None:
        """Cuts a member off while its gateway holds writes whose clients give up."""
        if member := self.begin_absence("long partition"):
            self.cut_off(member)
            self.world.after(self.absent_until - self.world.now, self.network.cut.clear)

    def long_freeze(self) -> None:
        """Stops a member, so that such writes wait in its gateway's sockets."""
        if member := self.begin_absence("long freeze"):
            member.frozen = True
            self.world.after(self.absent_until - self.world.now, member.thaw)

    def blocked_consensus(self) -> None:
        """Stops only consensus, so that they wait in the socket from its gateway."""
        if member := self.begin_absence("blocked consensus"):
            member.loop.block(self.absent_until - self.world.now)

    # --- stale leaders --------------------------------------------------------------------------

    def isolated_leader(self) -> None:
        """Cuts the leader off from the other members while clients keep reading from it."""
        leader = self.leader()
        if leader is not None:
            self.faults.count("isolated leader")
            self.cut_off(leader)
            self.pin_readers(leader, 3 * SECOND)
            self.faults.restore_later(self.network.cut.clear)

    def delayed_leader(self) -> None:
        """Delays all messages to the leader, so that it learns late about a successor."""
        leader = self.leader()
        if leader is None:
            return
        self.faults.count("delayed leader")
        delay = self.world.between(300 * MS, 1500 * MS)
        for other in self.others(leader):
            self.network.late[other, leader.id] = delay
        self.pin_readers(leader, 2 * SECOND)
        self.faults.restore_later(self.network.late.clear)
        if self.world.chance(0.7):
            # By then, reads and their heartbeat responses are in flight.
            self.world.after(self.world.between(0, 30 * MS), partial(self.hand_over, leader))

    def hand_over(self, leader: Member) -> None:
        """Transfers leadership to a random voter."""
        if not leader.up or leader.frozen or leader.node.role != Role.LEADER:
            return
        voters = [v for v in leader.node.configuration.voters if v != leader.id]
        if voters:
            target = self.world.random.choice(voters)
            self.faults.maintenance.request(leader, MemberOp.MOVE_LEADER, target)
        # More clients read from the old leader once the new one has served some requests.
        self.world.after(
            self.world.between(50 * MS, 300 * MS), partial(self.pin_readers, leader, SECOND)
        )

    def frozen_leader(self) -> None:
        """Stops the leader during an election. It resumes cut off, with client reads waiting."""
        leader = self.leader()
        if leader is None:
            return
        self.faults.count("frozen leader")
        self.cut_off(leader)
        leader.frozen = True
        start_count = leader.starts

        def wake() -> None:
            if leader.up and leader.frozen and leader.starts == start_count:
                leader.thaw()

        asleep = self.world.between(1500 * MS, 4 * SECOND)
        self.pin_readers(leader, asleep + SECOND // 2)
        self.world.after(asleep, wake)
        self.world.after(asleep + SECOND // 2, self.network.cut.clear)

    # --- gateways -------------------------------------------------------------------------------

    def late_read_index(self) -> None:
        """The reply to a read index request arrives after the gateway has given up on it.

        The member is cut off meanwhile, so it lacks the writes that the next reads must see.
        """
        leader, gateway = self.leader(), self.faults.victim_gateway()
        if leader is None or gateway is None or self.network.cut:
            return
        self.faults.count("late reply to a read index request")
        member, link, reading = gateway.host, gateway.consensus, gateway.paths.reads
        link.stalled = True
        end = self.world.now + 5 * SECOND
        self.pin_readers(member, 4 * SECOND)

        def poll(number: int) -> None:
            if self.faults.ended or self.world.now > end or 0 < number < reading.request_number:
                link.resume()
                self.world.after(100 * MS, self.network.cut.clear)
                return
            if not number and any(message.kind == Frame.READ_INDEX_OK for message in link.inbox):
                number = reading.request_number
                self.cut_off(member)
            self.world.after(50 * MS, partial(poll, number))

        poll(0)

    def resent_to_a_full_disk(self) -> None:
        """Writes are executed, but their results are lost with the applier, and the disk fills up.

        The gateways resend them to the next applier, and consensus refuses the copies.
        """
        leader = self.sim.leader()
        if leader is None or leader.link is None:
            return
        self.faults.count("writes resent to a full disk")
        applier = leader.link
        links = [gateway.applier for gateway in leader.gateways.values()]
        for link in links:
            link.stalled = True

        def strike() -> None:
            if leader.link is applier and not self.faults.ended:
                for link in links:
                    link.lose_frames()
                leader.lose_applier()
                leader.log_disk_full = True
                self.world.after(2 * SECOND, partial(setattr, leader, "log_disk_full", False))
            for link in links:
                link.resume()

        self.world.after(500 * MS, strike)

    # --- appliers that lag ----------------------------------------------------------------------

    def hung_applier(self) -> None:
        """The leader's applier hangs while leases expire. Late keep-alives follow its kill."""
        leader = self.sim.leader()
        if leader is None or leader.link is None or leader.link.frozen:
            return
        self.faults.count("hung applier")
        applier = leader.link
        applier.frozen = True

        def kill() -> None:
            if leader.link is applier and not self.faults.ended:
                leader.lose_applier()
                self.sim.leases.renew_within(100 * MS)
            applier.thaw()

        self.world.after(self.world.between(SECOND, 4 * SECOND), kill)

    def stall_during_grants(self) -> None:
        """The leader's consensus stalls before it has read its applier's report of some grants."""
        leader = self.sim.leader()
        if leader is None or leader.link is None:
            return
        self.faults.count("stall during grants")
        leader.link.frozen = True
        for client in self.sim.clients:
            client.plan_burst(leader, 0, [client.new_lease()])
        self.world.after(300 * MS, partial(leader.loop.block, 3 * SECOND))
        self.world.after(300 * MS, leader.link.thaw)

    def shrink_to_one(self) -> None:
        if not self.is_shrinking:
            self.faults.count("removal of all voters but one")
            self.world.spawn(self._remove_voters())

    def _remove_voters(self) -> Steps:
        """Often the last voter has not yet applied what the other has acknowledged."""
        self.is_shrinking = True
        while not self.faults.ended and (leader := self.leader()) and not leader.node.sole:
            voters = leader.node.configuration.voters
            leaving = self.sim.members[self.world.random.choice(voters)]
            if len(voters) == 2 and leaving is not leader and (applier := leader.link):
                applier.frozen = True
                self.world.after(900 * MS, applier.thaw)
                for client in self.world.random.sample(self.sim.clients, 2):
                    client.plan_burst(leaving, 0, [client.new_lease()])
                yield 300 * MS
                self.pin_readers(leader, SECOND)
                self.sim.leases.renew_within(600 * MS)
            self.faults.maintenance.request(leader, MemberOp.REMOVE, leaving.id)
            yield SECOND
        self.is_shrinking = False

    # --- two quorums ----------------------------------------------------------------------------

    def split_during_change(self) -> None:
        """Requests a change of members, then cuts the leader and a new one off from the others."""
        leader = self.leader()
        if leader is not None and self.faults.can_lose_voter(leader):
            self.faults.count("membership change and partition")
            self.world.spawn(self._change_and_split(leader))

    def _change_and_split(self, leader: Member) -> Steps:
        voters = [v for v in leader.node.configuration.voters if v != leader.id]
        new = [next(self.sim.new_ids)] if len(voters) < 3 else []
        op = MemberOp.ADD if new else MemberOp.REMOVE
        self.faults.maintenance.request(leader, op, self.world.random.choice(new or voters))
        until = self.world.now + 300 * MS  # the leader may first wait for a round of heartbeats
        while not leader.node.log.changes and self.world.now < until:
            yield MS
        yield self.world.between(0, 6 * MS)
        if not self.faults.ended:
            for name in (leader.id, *new):
                self.network.isolate(name, list(voters), inward=True, outward=True)
            self.faults.restore_later(self.network.cut.clear)

    def overlapping_changes(self) -> None:
        """Calls Raft directly, because consensus never gives it a second change to refuse."""
        leader = self.leader()
        if leader is None:
            return
        self.faults.count("two membership changes at once")
        try:
            for _ in range(2):
                leader.node.propose_configuration(Change(ChangeType.UPDATE, leader.id))
        except ProposalRefusedError:
            if leader.node.log.changes:
                self.world.count(Effect.OVERLAPPING_CHANGE)
        leader.turn()
