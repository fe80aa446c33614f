"""Faults that come together in the one order that a rarer bug needs: where a leader's time is over
and it does not know, and where two quorums could miss each other.

Each is what happens in any cluster, only not by chance; a sound one stands it. Callers: `faults`,
at a pace of its own for each.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from kvnode.base.ids import MemberID
from kvnode.raft.configuration import Change, ChangeType, Transition
from kvnode.raft.errors import ProposalRefusedError
from kvnode.raft.types import Role
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.faults import Faults
    from tests.sim.member import Member

READERS = 2


class Traps:
    """One run's."""

    def __init__(self, faults: Faults) -> None:
        self.faults = faults
        self.sim = faults.sim
        self.world = faults.world
        self.network = faults.network

    def leader(self) -> Member | None:
        """A leader that is not alone."""
        leader = self.sim.leader()
        if leader is None or leader.frozen or leader.gone or len(self.others(leader)) == 0:
            return None
        return leader

    def others(self, member: Member) -> list[object]:
        return [other for other in self.sim.members if other != member.id]

    def cut_off(self, member: Member) -> None:
        """From the other members, not from clients."""
        self.network.isolate(member.id, self.others(member), inward=True, outward=True)

    def watch_over(self, leader: Member, time: int) -> None:
        """Some clients go on asking it, and only it."""
        for client in self.world.random.sample(self.sim.clients, READERS):
            client.stay(leader, self.world.now + time)

    # --- a leader whose time is over ------------------------------------------------------------

    def lonely_leader(self) -> None:
        """Cut off from the others, while clients go on asking it."""
        leader = self.leader()
        if leader is not None:
            self.faults.count("lonely leader")
            self.cut_off(leader)
            self.watch_over(leader, 3 * SECOND)
            self.faults.heal_later(self.network.cut.clear)

    def late_leader(self) -> None:
        """What the others send to it is late, also that another one leads."""
        leader = self.leader()
        if leader is None:
            return
        self.faults.count("late leader")
        delay = self.world.between(300 * MS, 1500 * MS)
        for other in self.others(leader):
            self.network.late[other, leader.id] = delay
        self.watch_over(leader, 2 * SECOND)
        self.faults.heal_later(self.network.late.clear)
        if self.world.chance(0.7):
            # Questions are under way by then, and the answers to them are.
            self.world.after(self.world.between(0, 30 * MS), partial(self.hand_over, leader))

    def hand_over(self, leader: Member) -> None:
        """It asks another member to lead."""
        if not leader.up or leader.frozen or leader.node.role != Role.LEADER:
            return
        voters = [v for v in leader.node.configuration.voters if v != leader.id]
        if voters:
            with suppress(ProposalRefusedError):
                leader.node.transfer_leadership(self.world.random.choice(voters))
            leader.turn()
        # Other clients ask it when the next leader has already answered some.
        self.world.after(self.world.between(50 * MS, 300 * MS),
                         partial(self.watch_over, leader, SECOND))

    def sleepy_leader(self) -> None:
        """Stands still while another is elected; when it wakes nobody tells it, but clients ask."""
        leader = self.leader()
        if leader is None:
            return
        self.faults.count("sleepy leader")
        self.cut_off(leader)
        leader.frozen = True
        life = leader.starts

        def wake() -> None:
            if leader.up and leader.frozen and leader.starts == life:
                leader.thaw()

        asleep = self.world.between(1500 * MS, 4 * SECOND)
        self.watch_over(leader, asleep + SECOND // 2)
        self.world.after(asleep, wake)
        self.world.after(asleep + SECOND // 2, self.network.cut.clear)

    def deaf_follower(self) -> None:
        """A follower that does not hear its leader asks for votes in vain, until another follower
        comes back and knows of nothing, while the leader is cut off. Nothing is written before, so
        that all logs are equal."""
        leader = self.leader()
        if leader is None or self.world.now < self.sim.quiet_until:
            return
        voters = [self.sim.members[v] for v in leader.node.configuration.voters if v != leader.id]
        voters = [v for v in voters if v.up and not v.frozen]
        near = [v for v in voters if v.node.leader == leader.id
                and v.node.log.last_index + 5 > leader.node.log.last_index]
        if len(voters) < 2 or not near:
            return
        self.faults.count("deaf follower")
        deaf = self.world.random.choice(near)
        forgetful = [v for v in voters if v is not deaf]
        self.sim.quiet_until = self.world.now + 7 * SECOND
        end = self.world.now + 6 * SECOND

        def strike() -> None:
            for member in forgetful:
                if member.up:
                    member.crash(power=False)
                    self.world.after(50 * MS, partial(self.start, member))
            self.cut_off(leader)
            self.sim.quiet_until = 0
            self.watch_over(leader, 2 * SECOND)
            self.world.after(2 * SECOND, self.network.cut.clear)

        def look() -> None:
            up = leader.up and deaf.up and not deaf.frozen
            if not up or leader.node.role != Role.LEADER or self.faults.ended:
                self.sim.quiet_until = 0
                return
            self.network.cut.add((leader.id, deaf.id))   # also when another fault's end heals it
            node = deaf.node
            if not node.leader and 0 < node.random_election_ticks - node.election_elapsed <= 3:
                strike()
            elif self.world.now < end:
                self.world.after(20 * MS, look)

        self.world.after(1200 * MS, look)   # what is under way arrives

    def start(self, member: Member) -> None:
        if not member.up and not member.gone and not member.stale:
            member.start(power_lost=False)

    # --- two quorums ----------------------------------------------------------------------------

    def split_joint(self) -> None:
        """A joint change, and before all know of it the leader is parted from who did without."""
        leader = self.leader()
        if leader is None or not self.faults.expendable(leader):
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
        self.faults.heal_later(self.network.cut.clear)
