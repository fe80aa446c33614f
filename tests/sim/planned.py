"""Runs with planned operations and no fault, in which no request may fail or wait long.

One operation at a time stops, adds or removes a member, and never costs the quorum. Leader
transfers and defragmentations happen beside it. The clients compact and change users, as always.
Sometimes a follower that the quorum doesn't need is unhealthy meanwhile. Its own requests are not
checked, and those of the others may then take UNHEALTHY_WAIT_US_MAX.

A gateway has *accepted* a request once it has passed it on to its read, write or lease path. Then:

 - the request is answered within WAIT_US_MAX, even if the member stops or is removed;
 - the answer is none of FAILURES. Only a learner that the operator asked for may refuse it, and
   only if its promotion had not been acknowledged when the request arrived.
"""

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from kvnode.base.codes import Code, Kind
from kvnode.base.integer_types import MemberID
from kvnode.net.members import MemberOp
from kvnode.raft.configuration import Configuration
from tests.sim import unhealthy
from tests.sim.supervisor import restart_cleanly
from tests.sim.world import MS, SECOND, Steps

if TYPE_CHECKING:
    from tests.sim.gateway import Gateway
    from tests.sim.member import Member
    from tests.sim.simulation import Simulation

WAIT_US_MAX = 450 * MS
"""Below the half second after which a gateway resends a request, so that no timer hides a loss."""
UNHEALTHY_WAIT_US_MAX = SECOND
FAULTS = (
    unhealthy.freeze,
    unhealthy.freeze_applier,
    unhealthy.fill_disk,
    unhealthy.slow_disk,
    unhealthy.delay,
)
RECOVERY_US = 3 * SECOND  # for a member that was unhealthy, and the requests that it has accepted
FAILURES = (
    Code.UNAVAILABLE,
    Code.TIMEOUT,
    Code.NO_LEADER,
    Code.LEADER_CHANGED,
    Code.STOPPED,
    Code.QUARANTINED,
    Code.NOT_FOR_LEARNER,
    Code.REMOVED,
    Code.NO_SPACE,
)
RESENT_BY_CLIENTS = Kind.LEASE_KEEP_ALIVE, Kind.LEASE_TIME_TO_LIVE
"""A gateway that stops doesn't wait for these. Their clients send them to another member."""
VOTERS_MAX = 5
POLL_US = 20 * MS
RETRY_US = 500 * MS
PAUSE_US_MAX = SECOND  # between two operations
STEP_US_MAX = 30 * SECOND


class PlannedOperations:
    """The operator and the checks of one run. `only` names the operations to choose from."""

    def __init__(self, sim: Simulation, only: Collection[str]) -> None:
        self.sim, self.world = sim, sim.world
        self.maintenance = sim.faults.maintenance
        self.only = only
        self.real_learners: set[MemberID] = set()
        self.leaving: Member | None = None
        self.unhealthy: Member | None = None

    # --- the checks -----------------------------------------------------------------------------

    def on_accepted(self, gateway: Gateway, kind: Kind) -> Callable[[int], None]:
        """Returns what to call with the code of the request's answer."""
        member, what = gateway.host, kind.name
        is_learner = member.id in self.real_learners - self.maintenance.promoted
        codes: list[int] = []
        if member is self.unhealthy:
            return codes.append
        wait_us = UNHEALTHY_WAIT_US_MAX if self.unhealthy else WAIT_US_MAX

        def on_answer(code: int) -> None:
            codes.append(code)
            is_allowed = (code == Code.NOT_FOR_LEARNER and is_learner) or (
                code == Code.REMOVED and member.id in self.maintenance.removals
            )
            if code in FAILURES and not is_allowed:
                raise self.sim.violated(f"{what} fails on {member.id} with {Code(code).name}")

        def on_deadline() -> None:
            if not (codes or (kind in RESENT_BY_CLIENTS and gateway.shutdown.draining)):
                raise self.sim.violated(
                    f"{what} has no answer from {member.id} after {wait_us // MS} ms"
                )

        self.world.after(wait_us, on_deadline)
        return on_answer

    # --- the operator ---------------------------------------------------------------------------

    def plan(self) -> None:
        self.world.spawn(self._operate())

    def _is_chosen(self, operation: Callable[..., object]) -> bool:
        return not self.only or operation.__name__ in self.only

    def _operate(self) -> Steps:
        yield from self._wait(self._is_healthy, "the cluster starts")
        for kind in filter(self._is_chosen, (self.transfer, self.defragment)):
            self.sim.faults.schedule(kind, self.world.random.choice([1, 5]))
        while not self.sim.faults.ended:
            voters = len(self._configuration().voters)
            possible = {
                self.restart: voters != 2,
                self.add: voters < VOTERS_MAX,
                self.add_learner: voters < VOTERS_MAX,
                self.remove: voters > 1,
                self.remove_stopped: voters > 2,
                self.beside_unhealthy: voters > 2,
            }
            if choices := [op for op, can in possible.items() if can and self._is_chosen(op)]:
                operation = self.world.random.choice(choices)
                self.sim.faults.count(operation.__name__.replace("_", " "))
                yield from operation()
                self.leaving = None
            yield self.world.between(0, PAUSE_US_MAX)
            yield from self._wait(self._is_healthy, "all members serve")

    def restart(self) -> Steps:
        yield from restart_cleanly(self._choose_leaving())

    def add(self) -> Steps:
        yield from self._add(next(self.sim.new_ids), learner=False)

    def add_learner(self) -> Steps:
        new = next(self.sim.new_ids)
        self.real_learners.add(new)
        yield from self._add(new, learner=True)
        yield from self._wait(self.sim.members[new].serving_gateways, "the learner serves")
        yield from self._request(MemberOp.PROMOTE, new, lambda now: new in now.voters)

    def remove(self) -> Steps:
        member = self._choose_leaving()
        yield from self._remove(member)
        yield from self._wait(lambda: member.gone, "the removed member exits")

    def remove_stopped(self) -> Steps:
        member = self._choose_leaving()
        yield from restart_cleanly(member)
        self.sim.on_removed(member)  # before it is started again
        yield from self._remove(member)

    def beside_unhealthy(self) -> Steps:
        """Makes a follower unhealthy, and then restarts or removes a member."""
        random, voters = self.world.random, self._staying(self._configuration())
        self.unhealthy = member = random.choice([m for m in voters if m is not self.sim.leader()])
        yield WAIT_US_MAX  # until its earlier requests, and a transfer to it, have ended
        if member is not self.sim.leader():
            fault = random.choice(FAULTS)
            self.sim.faults.count(fault.__name__.replace("_", " "))
            fault(member)
            yield random.choice([0, self.world.between(0, 2 * SECOND)])
            is_refused = self.sim.strict_reconfig_check and fault is not unhealthy.slow_disk
            possible = {
                self.restart: len(voters) > 4,
                self.remove: len(voters) > 3,
                self._remove_in_vain: len(voters) == 3 and is_refused,
                self._remove_unhealthy: True,
            }
            yield from random.choice([op for op, can in possible.items() if can])()
            yield from self._wait(self._all_others_serve, "the healthy members serve")
            unhealthy.heal(member)
            yield RECOVERY_US
        self.unhealthy = None

    def _remove_unhealthy(self) -> Steps:
        yield from self._remove(self.unhealthy)
        self.sim.on_removed(self.unhealthy)

    def _remove_in_vain(self) -> Steps:
        yield 3 * SECOND  # without writes, it takes that long to notice a hung applier
        member = self._choose_leaving()
        self.maintenance.request(member, MemberOp.REMOVE, member.id)
        yield 3 * SECOND
        if not (member.id in self._configuration().voters or self.sim.faults.ended):
            raise self.sim.violated(f"{member.id} is removed beside an unhealthy member")

    def transfer(self) -> None:
        if (leader := self.sim.leader()) and (targets := self._staying(leader.node.configuration)):
            target = self.world.random.choice(targets)
            self.maintenance.request(leader, MemberOp.MOVE_LEADER, target.id)

    def defragment(self) -> None:
        self.maintenance.defragment(crash_chance=0)

    # --- helpers --------------------------------------------------------------------------------

    def _configuration(self) -> Configuration:
        """Returns the newest configuration. During a transfer, there is no leader to ask."""
        nodes = (member.node for member in self.sim.faults.up())
        return max(nodes, key=lambda node: node.configuration_index).configuration

    def _staying(self, configuration: Configuration) -> list[Member]:
        """Returns the voters that serve, and that the current operation leaves alone."""
        voters = (self.sim.members[voter] for voter in configuration.voters)
        spared = self.leaving, self.unhealthy
        return [voter for voter in voters if voter.serving_gateways() and voter not in spared]

    def _all_others_serve(self) -> bool:
        voters = (self.sim.members[voter] for voter in self._configuration().voters)
        return all(voter.serving_gateways() for voter in voters if voter is not self.unhealthy)

    def _is_healthy(self) -> bool:
        if (leader := self.sim.leader()) is None:
            return False
        voters, learners = configuration = leader.node.configuration
        return not learners and len(self._staying(configuration)) == len(voters)

    def _choose_leaving(self) -> Member:
        while (member := self.sim.faults.victim()) is self.unhealthy:
            assert member is not None
        self.leaving = member
        return member

    def _add(self, new: MemberID, learner: bool) -> Steps:
        yield from self._request(MemberOp.ADD, new, lambda now: new in now.members(), learner)

    def _remove(self, member: Member) -> Steps:
        yield from self._request(
            MemberOp.REMOVE, member.id, lambda now: member.id not in now.voters
        )

    def _request(
        self,
        op: MemberOp,
        target: MemberID,
        is_done: Callable[[Configuration], bool],
        learner: bool = False,
    ) -> Steps:
        """Repeats a change until it has taken effect. The leader refuses one that comes early."""
        asked_at = -RETRY_US

        def has_taken_effect() -> bool:
            nonlocal asked_at
            if is_done(configuration := self._configuration()):
                return True
            if self.world.now >= asked_at + RETRY_US:
                asked_at = self.world.now
                through = self.sim.members[self.world.random.choice(configuration.voters)]
                self.maintenance.request(through, op, target, learner)
            return False

        yield from self._wait(has_taken_effect, f"{op.name} {target} takes effect")

    def _wait(self, condition: Callable[[], object], what: str) -> Steps:
        deadline = self.world.now + STEP_US_MAX
        while not condition():
            if self.world.now > deadline:
                raise self.sim.violated(f"the operator waits in vain until {what}")
            yield POLL_US
