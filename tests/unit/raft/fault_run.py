"""Runs a Raft cluster under seeded faults, and checks its safety."""

from collections import Counter

from kvnode.base.integer_types import MemberID
from kvnode.raft.configuration import EMPTY, Change, ChangeType
from kvnode.raft.errors import ProposalRefusedError
from kvnode.raft.node import RaftNode
from kvnode.raft.types import Role
from tests.unit.raft.cluster import Cluster, Member

STEPS = 700
coverage: Counter[str] = Counter()


def describe(node: RaftNode) -> str:
    followers = {member: str(progress) for member, progress in node.progress.items()}
    return (
        f"{node.id}: {node.role.name} term {node.term} commit {node.log.committed} "
        f"last {node.log.last_index} {node.configuration} {followers}"
    )


class FaultRun:
    """The cluster and the random steps of one seed."""

    def __init__(self, seed: int) -> None:
        # A storm has more ticks, slower disks, and more crashes, partitions and membership changes.
        self.storm = seed % 4 == 2
        options = {
            "election_ticks": 6,
            "message_bytes_max": 40,
            "window_messages_max": 3,
            "window_bytes_max": 100,
            "uncommitted_bytes_max": 400,
            "tail_bytes_max": 60,
            "pre_vote": seed % 4 != 0,
            "check_quorum": seed % 8 != 0,
        }
        self.cluster = Cluster(3 if seed % 3 else 5, seed, **options)
        self.random = self.cluster.random
        if seed % 2:
            self.cluster.members[MemberID(1)].node.campaign()
            self.cluster.stabilize()
        self.proposed = 0
        self.next_member = 10

    def any_up(self) -> Member | None:
        up = [member for member in self.cluster.members.values() if member.up]
        return self.random.choice(up) if up else None

    def step(self) -> None:
        cluster, random = self.cluster, self.random
        dice = random.random()
        member = self.any_up()
        if self.storm and random.random() < 0.15:
            self.storm_step()
        elif member is None or dice < 0.01:
            self.restart()
        elif dice < 0.45:
            for _ in range(random.randrange(1, 6)):
                self.deliver()
        elif dice < 0.47:
            cluster.end_delays(member)
        elif dice < 0.80:
            cluster.take_ready(member)
            if member.writing and random.random() < (0.5 if self.storm else 0.8):
                cluster.persist_one(member, acknowledge=random.random() < 0.8)
            if member.to_apply and random.random() < 0.8:
                cluster.apply_one(member)
                if random.random() < 0.5:
                    member.checkpoint = member.applied
        elif dice < 0.83:
            for each in cluster.members.values():
                if each.up and random.random() < 0.8:
                    each.node.tick()
        elif dice < 0.93:
            self.propose(member)
        elif dice < 0.955:
            cluster.read(member, object())
        elif dice < 0.958:
            cluster.crash(member, random.randrange(len(member.writing) + 1))
        elif dice < 0.963:
            self.cut()
        elif dice < 0.978:
            self.change_members()
        elif dice < 0.99:
            cluster.compact(member, random.randrange(4))
        elif dice < 0.993:
            self.transfer(member)
        else:
            self.restart()
        cluster.check()

    def storm_step(self) -> None:
        cluster, random = self.cluster, self.random
        dice = random.random()
        member = self.any_up()
        if dice < 0.6 or member is None:
            for each in cluster.members.values():
                if each.up and random.random() < 0.8:
                    each.node.tick()
        elif dice < 0.68:
            cluster.crash(member, random.randrange(len(member.writing) + 1))
        elif dice < 0.8:
            self.restart()
        elif dice < 0.9:
            self.cut()
        else:
            self.change_members()

    def deliver(self) -> None:
        network = self.cluster.network
        if not network:
            return
        at = self.random.randrange(min(len(network), 8))
        dice = self.random.random()
        message = network[at] if dice < 0.05 else network.pop(at)
        if not 0.05 < dice < 0.12:
            self.cluster.deliver(message)
        else:
            self.cluster.report(message, delivered=False)

    def propose(self, member: Member) -> None:
        self.proposed += 1
        data = b"%d" % self.proposed + b"x" * self.random.randrange(30)
        self.cluster.propose(member, data)

    def restart(self) -> None:
        down = [member for member in self.cluster.members.values() if not member.up]
        if down:
            self.random.choice(down).start(self.cluster.seed)

    def cut(self) -> None:
        cluster = self.cluster
        if cluster.cut and self.random.random() < 0.6:
            cluster.cut.clear()
            return
        ids = list(cluster.members)
        group = set(self.random.sample(ids, self.random.randrange(1, len(ids))))
        one_way = self.random.random() < 0.3
        cluster.cut = {(a, b) for a in ids for b in ids if a in group and b not in group}
        if not one_way:
            cluster.cut |= {(b, a) for a, b in cluster.cut}
        coverage["cuts"] += 1

    def transfer(self, member: Member) -> None:
        successor = self.random.choice(list(self.cluster.members))
        try:
            if member.node.role == Role.LEADER:
                member.node.transfer_leadership(successor)
            else:
                member.node.request_transfer()
            coverage["transfers"] += 1
        except ProposalRefusedError:
            pass

    def change_members(self) -> None:
        leader = self.cluster.leader()
        if leader is None:
            return
        random = self.random
        configuration = leader.node.configuration
        kind = random.choice(list(ChangeType))
        if kind in (ChangeType.ADD_VOTER, ChangeType.ADD_LEARNER) and random.random() < 0.7:
            member = MemberID(self.next_member)
            self.next_member += 1
        elif kind == ChangeType.PROMOTE and configuration.learners:
            member = random.choice(configuration.learners)
        else:
            member = random.choice(configuration.members())
        if kind == ChangeType.REMOVE and len(configuration.voters) <= 2:
            return
        try:
            leader.node.propose_configuration(Change(kind, member))
        except ProposalRefusedError:
            return
        coverage["changes"] += 1
        if member not in self.cluster.members:
            self.cluster.add(member, EMPTY)

    def converge(self) -> None:
        """Clears all faults and checks that all members reach the same state."""
        cluster = self.cluster
        cluster.cut.clear()
        for member in cluster.members.values():
            if not member.up:
                member.start(cluster.seed)
        leader = self.wait_converged()
        cluster.check_logs()
        cluster.read(leader, "last")
        cluster.stabilize()
        assert "last" not in cluster.reads, "the final read got no response"

    def wait_converged(self) -> Member:
        """Ticks until all members have applied the leader's whole log, and returns the leader."""
        for _ in range(400):
            for member in self.cluster.members.values():
                member.node.tick()
            self.cluster.stabilize()
            leader = self.cluster.leader()
            if leader is not None and self.has_converged():
                return leader
        raise AssertionError(
            "the cluster did not converge: "
            f"{[describe(member.node) for member in self.cluster.members.values()]}"
        )

    def has_converged(self) -> bool:
        leader = self.cluster.leader()
        if leader is None or leader.node.transferee or not leader.node.is_voter():
            return False
        if not leader.node.term_committed():
            return False
        members = leader.node.configuration.members()
        return all(
            self.cluster.members[member].applied == leader.node.log.last_index for member in members
        )
