"""Combines faults in the exact orders that expose rare bugs.

The traps create leaders that don't know they have been replaced, and quorums that might not
overlap. Any real cluster can meet these situations and must survive them, but random faults rarely
produce them. `faults` schedules each trap at its own rate.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from kvnode._core.raft.configuration import Change, ChangeType, Transition
from kvnode._core.raft.errors import ProposalRefusedError
from kvnode._core.raft.types import Role
from kvnode.base.ids import MemberID
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.faults import Faults
    from tests.sim.member import Member

READERS = 2


class Traps:
    """The traps of one run."""

    def __init__(self, faults: Faults) -> None:
        self.faults = faults
        self.sim = faults.sim
        self.world = faults.world
        self.network = faults.network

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
            with suppress(ProposalRefusedError):
                leader.node.transfer_leadership(self.world.random.choice(voters))
            leader.turn()
        # More clients read from the old leader once the new one has served some requests.
        self.world.after(self.world.between(50 * MS, 300 * MS),
                         partial(self.pin_readers, leader, SECOND))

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

    def election_during_lease(self) -> None:
        """Tries to elect a new leader while the old leader's read lease is still valid.

        One follower stops receiving from the leader and campaigns without success. Just before its
        next attempt, the other followers restart and the leader is cut off. Clients don't write
        beforehand, so all logs are equal.
        """
        leader = self.leader()
        if leader is None or self.world.now < self.sim.quiet_until:
            return
        voters = [self.sim.members[v] for v in leader.node.configuration.voters if v != leader.id]
        voters = [v for v in voters if v.up and not v.frozen]
        near = [v for v in voters if v.node.leader == leader.id
                and v.node.log.last_index + 5 > leader.node.log.last_index]
        if len(voters) < 2 or not near:
            return
        self.faults.count("election during a read lease")
        candidate = self.world.random.choice(near)
        restarting = [v for v in voters if v is not candidate]
        self.sim.quiet_until = self.world.now + 7 * SECOND
        end = self.world.now + 6 * SECOND

        def strike() -> None:
            for member in restarting:
                if member.up:
                    member.crash(power=False)
                    self.world.after(50 * MS, partial(self.start, member))
            self.cut_off(leader)
            self.sim.quiet_until = 0
            self.pin_readers(leader, 2 * SECOND)
            self.world.after(2 * SECOND, self.network.cut.clear)

        def poll() -> None:
            up = leader.up and candidate.up and not candidate.frozen
            if not up or leader.node.role != Role.LEADER or self.faults.ended:
                self.sim.quiet_until = 0
                return
            self.network.cut.add((leader.id, candidate.id))   # another fault may have restored it
            node = candidate.node
            if not node.leader and 0 < node.random_election_ticks - node.election_elapsed <= 3:
                strike()
            elif self.world.now < end:
                self.world.after(20 * MS, poll)

        self.world.after(1200 * MS, poll)   # let messages in flight arrive first

    def start(self, member: Member) -> None:
        if not member.up and not member.gone and not member.stale:
            member.start(power_lost=False)

    # --- two quorums ----------------------------------------------------------------------------

    def split_joint(self) -> None:
        """Proposes a joint change, then cuts the leader and new voters off from the old voters."""
        leader = self.leader()
        if leader is None or not self.faults.can_lose_voter(leader):
            return
        voters = [v for v in leader.node.configuration.voters if v != leader.id]
        out = self.world.random.sample(voters, len(voters) // 2)
        new = [MemberID(self.sim.next_id + i) for i in range(len(out))]
        changes = [Change(ChangeType.REMOVE, member) for member in out]
        changes += [Change(ChangeType.ADD_VOTER, member) for member in new]
        try:
            leader.node.propose_configuration(tuple(changes), transition=Transition.JOINT_EXPLICIT)
        except ProposalRefusedError:
            return
        self.faults.count("joint change and partition")
        self.sim.changes += 1
        for member in new:
            self.sim.add_member(member)
        leader.turn()

        def part() -> None:
            if not self.faults.ended:
                for name in (leader.id, *new):
                    self.network.isolate(name, list(voters), inward=True, outward=True)

        self.world.after(self.world.between(1 * MS, 8 * MS), part)
        self.faults.restore_later(self.network.cut.clear)
