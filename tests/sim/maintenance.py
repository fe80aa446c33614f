"""What an operator does on an ordinary day: restarts, membership changes and defragmentations.

The requests enter at a gateway's `AdminRequests`, as those of etcd's Cluster and Maintenance
services do. A member that reports a successful change must have it in its member table.
"""

from typing import TYPE_CHECKING

from kvnode.base.codes import Code
from kvnode.base.connections.authors import UNKNOWN
from kvnode.base.integer_types import MemberID
from kvnode.base.trees import TREE_META
from kvnode.net.members import Member as Row
from kvnode.net.members import MemberOp
from kvnode.state.members import MemberTable
from tests.sim.effects import Effect
from tests.sim.supervisor import restart_cleanly
from tests.sim.world import MS, SECOND, Steps

if TYPE_CHECKING:
    from tests.sim.faults import Faults
    from tests.sim.gateway import Gateway
    from tests.sim.member import Member

DEFRAG_POINTS = [
    "defrag-copy",
    "defrag-copied",
    "defrag-caught",
    "defrag-switch",
    "defrag-switched",
]
SUCCESS = {
    MemberOp.ADD: Effect.MEMBER_ADDED,
    MemberOp.PROMOTE: Effect.MEMBER_PROMOTED,
    MemberOp.UPDATE: Effect.MEMBER_UPDATED,
    MemberOp.REMOVE: Effect.MEMBER_REMOVED,
    MemberOp.MOVE_LEADER: Effect.LEADER_MOVED,
}
AMBIGUOUS = (Code.TIMEOUT, Code.UNAVAILABLE, Code.LEADER_CHANGED, Code.TRANSFER_TIMEOUT)
REMOVAL_US_MAX = 12 * SECOND  # a removal without a response may take effect this late
POLL_US = 100 * MS


class Maintenance:
    """The operator of one run."""

    def __init__(self, faults: Faults) -> None:
        self.faults = faults
        self.sim = faults.sim
        self.world = faults.world
        self.is_rolling = False
        self.removals: dict[MemberID, int] = {}  # when each member's removal was last requested
        self.promoted: set[MemberID] = set()  # their promotions were acknowledged

    @property
    def may_remove_member(self) -> bool:
        """Whether a removal has been requested, and may still take effect."""
        return any(
            self.world.now < asked_at + REMOVAL_US_MAX and not self.sim.members[member].gone
            for member, asked_at in self.removals.items()
        )

    # --- restarts -------------------------------------------------------------------------------

    def clean_restart(self) -> None:
        """Restarts a member, whatever the state of the others."""
        member = self.faults.victim()
        if member is not None and not member.is_stopping:
            self.faults.count("clean restart")
            self.world.spawn(restart_cleanly(member))

    def rolling_restart(self) -> None:
        if not self.is_rolling:
            self.faults.count("rolling restart")
            self.world.spawn(self._restart_all())

    def _restart_all(self) -> Steps:
        """Restarts each running member once the one before it serves clients again."""
        self.is_rolling = True
        members = self.faults.up()
        restarted = 0
        for member in self.world.random.sample(members, len(members)):
            if member.up and not (member.is_stopping or self.faults.ended):
                yield from restart_cleanly(member)
                while not (member.serving_gateways() or member.gone or member.stale):
                    yield POLL_US
                restarted += member.up
        if restarted == len(members) > 1:
            self.world.count(Effect.ROLLING_RESTART)
        self.is_rolling = False

    # --- requests -------------------------------------------------------------------------------

    def defragment(self, crash_chance: float = 0.3) -> None:
        """Requests a defragmentation, and sometimes crashes the member during it."""

        def done(code: int, _: bytes) -> None:
            if not code:
                self.world.count(Effect.DEFRAGMENTATION)

        gateway = self.faults.victim_gateway()
        if gateway is not None and (member := gateway.host).link is not None:
            self.faults.count("defragmentation")
            gateway.loop.on_input(lambda: gateway.paths.admin.defragment(done, lambda work: None))
            if member.crash_at is None and self.world.chance(crash_chance):
                point = self.world.random.choice(DEFRAG_POINTS)
                member.crash_at = point, self.world.chance(0.5), self.world.chance(0.3)

    def transfer(self) -> None:
        """Sends MoveLeader. Sometimes it reaches a follower, or names a learner."""
        if leader := self.sim.leader():
            target = self.world.random.choice(leader.node.configuration.members())
            through = leader if self.world.chance(0.9) else self.sim.pick()
            self.request(through, MemberOp.MOVE_LEADER, target)

    def change_members(self) -> None:
        """Requests one or several membership changes at once, through any members."""
        for _ in range(self.world.random.choice([1, 1, 3])):
            leader, through = self.sim.leader(), self.faults.victim()
            if leader is not None and through is not None:
                self.request(through, *self._choose_change(leader))

    def _choose_change(self, leader: Member) -> tuple[MemberOp, MemberID]:
        random, configuration = self.world.random, leader.node.configuration
        voters, learners = configuration
        if lost := [m for m in configuration.members() if self.sim.members[m].gone]:
            return MemberOp.REMOVE, lost[0]
        if learners and random.random() < 0.7:
            op = MemberOp.PROMOTE if random.random() < 0.85 else MemberOp.REMOVE
            return op, random.choice(learners)
        roll = random.random()
        if roll < 0.2:  # Of these, only an update can succeed on a voter.
            op = random.choice([MemberOp.UPDATE, MemberOp.UPDATE, MemberOp.PROMOTE, MemberOp.ADD])
            return op, random.choice(voters)
        if len(voters) < 4 or roll < 0.35:
            return MemberOp.ADD, next(self.sim.new_ids)
        return MemberOp.REMOVE, random.choice(voters)

    def request(
        self, through: Member, op: MemberOp, target: MemberID, learner: bool | None = None
    ) -> None:
        """Sends a request to a gateway of the member `through`. It is never repeated.

        Without `learner`, chance decides whether a new member is added as one.
        """
        if op == MemberOp.REMOVE:
            # A quarantined member doesn't vote, so no other member may leave until it is repaired.
            if any(m.corrupt for m in self.sim.members.values() if not m.gone):
                return
            self.removals[target] = self.world.now
        row = None
        if op in (MemberOp.ADD, MemberOp.UPDATE):
            learner = self.world.chance(0.5) if learner is None else learner
            row = Row(target, "", (f"http://m{target}:2380",), learner=learner)
        self.faults.count(f"request {op.name}")
        self.world.log_step(f"member {through.id} is asked to {op.name} {target}")

        def read(gateway: Gateway, _: int) -> None:
            def done(code: int, _: object) -> None:
                self._on_response(gateway, op, target, Code(code))

            if not gateway.paths.availability.closed:
                gateway.paths.admin.change_member(op, target, row, done, UNKNOWN)

        through.accept(self.sim.pick_gateway(), read)

    def _on_response(self, gateway: Gateway, op: MemberOp, target: MemberID, code: Code) -> None:
        self.world.log_step(f"{op.name} {target}: {code.name}")
        if code != Code.OK:
            if code not in AMBIGUOUS and op != MemberOp.MOVE_LEADER:
                self.world.count(Effect.REFUSED_CHANGE)
            return
        if op == MemberOp.PROMOTE:
            self.promoted.add(target)
        if op != MemberOp.MOVE_LEADER or target != gateway.host.id:
            self.world.count(SUCCESS[op])
        if gateway.has_database and not self._is_done(gateway, op, target):
            raise self.sim.violated(
                f"{gateway.host.id} reports {op.name} {target} before it is done"
            )

    def _is_done(self, gateway: Gateway, op: MemberOp, target: MemberID) -> bool:
        if op == MemberOp.MOVE_LEADER:
            return target in self.sim.checks.leaders.values()
        table = MemberTable.decode(gateway.view.get(TREE_META, b"members") or b"")
        if op == MemberOp.REMOVE or target not in table.members:
            return target in table.removed  # perhaps by a later request
        return op != MemberOp.PROMOTE or not table.members[target].learner
