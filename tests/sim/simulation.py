"""One simulation run: a virtual minute of faults, then recovery and the final checks.

`Simulation(seed).run()` returns a Report, or raises a SafetyError that names the seed. The seed
decides everything, including the cluster's size, the faults and the clients' requests.
"""

import itertools
import logging
import math
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass

from kvnode.base.integer_types import MemberID
from kvnode.base.limits import QUOTA_BYTES_DEFAULT
from kvnode.raft.configuration import Configuration
from kvnode.raft.quorum import VoteResult, tally
from kvnode.raft.types import Role
from kvnode.state.quota import is_well_below_quota, reaches_quota
from kvnode.storage.flusher import FlushPolicy
from tests.sim import compactions
from tests.sim.checks import Checks
from tests.sim.clients import Client, Operation
from tests.sim.effects import Effect
from tests.sim.faults import Faults
from tests.sim.late_writes import LateWrites
from tests.sim.leases import LeaseChecks
from tests.sim.member import Member
from tests.sim.member_order import MemberOrder
from tests.sim.planned import PlannedOperations
from tests.sim.users import Accounts, Administrator, UserClient
from tests.sim.watchers import WATCHERS, Watcher
from tests.sim.world import MS, SECOND, Network, SafetyError, World
from tests.support.checkers import invariants
from tests.support.faults.work_clocks import always_jumping

FAULTY_US = 60 * SECOND
CONVERGE_US = 40 * SECOND
LOG_MATCHING_US = 3 * SECOND
CLIENTS = 6
GATEWAYS_MAX = 4
MEMTABLE_BYTES = (16 << 10, 32 << 10, 64 << 10, 1 << 20)  # an empty table takes 5 KiB
FLUSH_SECONDS = (0.3, 1.0, 3.0, 10.0)
CHECKPOINT_SECONDS = (1, 2, 300)  # the longest TTL is 5 s
QUOTA_BYTES = 384 << 10


@dataclass
class Report:
    """The statistics of one run."""

    seed: int
    members: int
    simulated_us: int
    operations: int
    acknowledged: int
    retries: int
    faults: Counter[str]
    effects: Counter[Effect]


class Simulation:
    """The cluster, clients and faults of one seed."""

    def __init__(
        self,
        seed: int,
        trace: bool = False,
        initial_members: int = 0,
        faulty_us: int = FAULTY_US,
        only: Collection[str] = (),
        heartbeat_ms: int = 100,
        election_ms: int = 1000,
        gateways: int = 0,
        checkpoint_seconds: int = 0,
        quota_bytes: int = QUOTA_BYTES,
        planned: bool = False,
        **options: object,
    ) -> None:
        """`only` names kinds of faults. They are then frequent, and no others occur.

        A `planned` run has no faults, and `only` names its operations (see `planned.py`).

        Unless they are given, the seed chooses `initial_members`, each member's `gateways`, and the
        `checkpoint_seconds` of leases.
        """
        self.gateways = gateways
        self.faulty_us = faulty_us
        self.heartbeat_ms, self.election_ms = heartbeat_ms, election_ms
        self.world = World(seed)
        if trace:
            self.world.trace = []
        # This choice uses no random number, so it doesn't affect the seeds without users.
        self.accounts = Accounts() if options.pop("users", seed % 6 == 5) else None
        random = self.world.random
        self.drift = random.choice([0.0, 0.05, 0.3])
        self.pre_vote = bool(options.pop("pre_vote", random.random() < 0.85))
        self.policy = FlushPolicy(random.choice(FLUSH_SECONDS), random.choice(MEMTABLE_BYTES))
        self.checkpoint_seconds = checkpoint_seconds or random.choice(CHECKPOINT_SECONDS)
        self.quota_bytes = quota_bytes
        self.auto_promote = random.random() < 0.6
        self.strict_reconfig_check = random.random() < 0.7
        self.slow_work_clock = always_jumping()
        self.options = {
            "message_bytes_max": random.choice([2000, 1 << 20]),
            "window_messages_max": random.choice([2, 256]),
            "tail_bytes_max": random.choice([0, 4000, 1 << 26]),
            "check_quorum": random.random() < 0.9,
            **options,
        }
        self.gateway_incarnations = itertools.count(1 << 40)
        self.network = Network(self.world)
        if planned:
            self._use_healthy_settings()
        self.checks = Checks(self)
        self.late_writes = LateWrites(self)
        self.leases = LeaseChecks(self)
        self.member_order = MemberOrder(self)
        self.slowest_rate = self.fastest_rate = 1.0  # of any member's clock so far
        self.members: dict[MemberID, Member] = {}
        self.history: list[Operation] = []
        self.observed: list[Operation] = []  # reads in the middle of an applier's step
        self.ended = False
        self.converged = False  # stays False if the quorum is lost for good
        self.revision = 1
        self.written_at = 0  # when the last write was acknowledged
        self.retries = 0
        self.small_bytes = random.choice([0, 200, 1 << 20])  # the size limit of a small entry
        count = initial_members or random.choice([1, 3, 3, 3, 3, 3, 5, 5])
        first = Configuration(tuple(MemberID(i + 1) for i in range(count)))
        for member in first.voters:
            self.members[member] = Member(self, member, first.voters)
        self.new_ids = map(MemberID, itertools.count(count + 1))
        if self.accounts is None:
            self.clients = [Client(self, number) for number in range(CLIENTS)]
        else:
            self.clients = [Administrator(self, CLIENTS, self.accounts)]
            self.clients += [UserClient(self, n, self.accounts) for n in range(CLIENTS)]
        self.watchers = [Watcher(self, number) for number in range(WATCHERS)]
        self.faults = Faults(self, only)
        self.planned = PlannedOperations(self, only) if planned else None

    def _use_healthy_settings(self) -> None:
        """Leaves out the settings with which requests wait or fail although nothing happens."""
        self.drift = min(self.drift, 0.05)
        self.pre_vote = self.auto_promote = self.options["check_quorum"] = True
        self.policy = FlushPolicy(self.policy.seconds, max(MEMTABLE_BYTES))
        self.quota_bytes = QUOTA_BYTES_DEFAULT
        self.network.long_delays = 0

    def violated(self, text: str) -> SafetyError:
        return SafetyError(f"seed {self.world.seed} at {self.world.now / SECOND:.3f} s: {text}")

    def draw_rate(self, wild: bool = False) -> float:
        """Returns a random rate for a member's clock."""
        drift = 0.6 if wild else self.drift
        rate = 1.0 + self.world.random.uniform(-drift, drift)
        self.slowest_rate = min(self.slowest_rate, rate)
        self.fastest_rate = max(self.fastest_rate, rate)
        return rate

    def draw_gateway_count(self) -> int:
        return self.gateways or self.world.between(1, GATEWAYS_MAX + 1)

    def pick_gateway(self) -> int:
        """Returns a number for `Member.accept`, which makes all gateways equally likely."""
        return self.world.between(0, math.factorial(GATEWAYS_MAX))

    def client_names(self) -> list[str]:
        return [client.name for client in self.clients] + [w.name for w in self.watchers]

    def pick(self) -> Member:
        """Returns a random member, which may be down."""
        here = [m for m in self.members.values() if not m.gone]
        return self.world.random.choice(here)

    def leader(self) -> Member | None:
        """Returns the leader with the highest term, if there is one."""
        leaders = [m for m in self.members.values() if m.up and m.node.role == Role.LEADER]
        return max(leaders, key=lambda m: m.node.term, default=None)

    # --- the run --------------------------------------------------------------------------------

    def run(self) -> Report:
        """Injects faults for `faulty_us`, waits for convergence, and checks the history."""
        logging.disable()  # the members would log every fault
        try:
            with invariants.collect_into(self.checks.violations):
                return self._run()
        finally:
            logging.disable(logging.NOTSET)
            for member in self.members.values():
                member.close()

    def _run(self) -> Report:
        world = self.world
        for member in list(self.members.values()):
            member.start()
        for client in self.clients:
            world.after(world.random.randrange(SECOND), client.begin)
        for watcher in self.watchers:
            world.after(world.random.randrange(SECOND, 5 * SECOND), watcher.begin)
        (self.planned or self.faults).plan()
        self.leases.poll()
        world.spawn(compactions.check_progress(self))
        for at in range(LOG_MATCHING_US, self.faulty_us, LOG_MATCHING_US):
            world.run(at)
            self.checks.log_matching()
        world.run(self.faulty_us)
        self.converge()
        self.checks.check_storage_invariants()
        self.checks.real_time(self.history, "revision")
        self.checks.replay(self.history + self.observed)
        self.checks.real_time(self.history, "index")
        self.late_writes.check_order(self.history)
        return self.report()

    def converge(self) -> None:
        """Stops all faults and waits until all leases have expired and the states are equal."""
        self.faults.stop()
        world = self.world
        for member in list(self.members.values()):
            member.set_rate(1.0)
            self.restart(member, power_lost=True)
        world.run(world.now + 5 * SECOND)
        self.ended = True
        end = world.now + CONVERGE_US
        while world.now < end:
            self.leases.probe()
            world.run(world.now + SECOND)
            if all(c.current is None for c in self.clients) and self.has_converged():
                self.converged = True
                return
        if self.quorum_lost():
            return
        waiting = [c.number for c in self.clients if c.current is not None]
        raise self.violated(
            f"the cluster did not converge: clients {waiting}, watchers at "
            f"{[w.next - 1 for w in self.watchers]} of {self.revision}; "
            + "; ".join(self.describe(m) for m in self.members.values())
        )

    def quorum_lost(self) -> bool:
        """Returns whether removing a member with an old disk has cost the cluster its quorum.

        This can happen if a membership change that needs the member was already in progress.
        """
        up = {m.id: True for m in self.members.values() if m.up and not m.gone}
        if not up:
            return False
        newest = max((self.members[m].node for m in up), key=lambda node: node.configuration_index)
        voters = newest.configuration.voters
        return any(self.members[m].stale for m in voters if m not in up) and (
            tally(voters, up) != VoteResult.WON
        )

    def has_converged(self) -> bool:
        leader = self.leader()
        if leader is None or any(w.next <= self.revision for w in self.watchers):
            return False
        members = [self.members[m] for m in leader.node.configuration.members()]
        # A member with an old disk is not restarted if it was killed before it was detected.
        here = [m for m in members if not m.gone and (m.up or not m.stale)]
        if any(m.corrupt or m.link is None for m in here if m.up):
            return False
        states = {(m.machine.applied_index, m.machine.state_hash) for m in here if m.up}
        if len(states) != 1 or not all(m.up for m in here) or leader.machine.lease_count():
            return False
        if not all(self.has_right_alarm(m) and m.id in self.leases.answering for m in here):
            return False
        table = leader.consensus.membership.applied.table.members
        known = {row.id: row.incarnation for row in table.values()}
        # A single member does not publish its start count.
        return len(table) == 1 or all(known.get(m.id, m.incarnation) == m.incarnation for m in here)

    def has_right_alarm(self, member: Member) -> bool:
        """Returns whether a member's NOSPACE alarm agrees with the size of its database."""
        used_bytes = member.machine.used_bytes()
        if member.id in member.consensus.quota.raised:
            return not is_well_below_quota(used_bytes, self.quota_bytes)
        return not reaches_quota(used_bytes, self.quota_bytes)

    def describe(self, member: Member) -> str:
        if not member.up:
            return f"{member.id} {'gone' if member.gone else 'down'}"
        node = member.node
        return (
            f"{member.id} {node.role.name} term {node.term} commit {node.log.committed} "
            f"applied {member.machine.applied_index} last {node.log.last_index}"
            f"{'' if self.has_right_alarm(member) else ' with a wrong NOSPACE alarm'}"
            f"{'' if member.id in self.leases.answering else ', answers no keep-alive'}"
        )

    # --- members --------------------------------------------------------------------------------

    def add_members(self, configuration: Configuration) -> None:
        """Gives the members that have been added an empty disk, and starts them a little later."""
        for member in configuration.members():
            if member not in self.members:
                self.members[member] = new = Member(self, member, ())
                self.restart_later(new, power_lost=False)

    def restart_later(self, member: Member, power_lost: bool) -> None:
        delay = self.world.random.randrange(50, 4000) * MS
        self.world.after(delay, lambda: self.restart(member, power_lost))

    def restart(self, member: Member, power_lost: bool) -> None:
        if not (member.up or member.is_stopping or member.gone or member.stale):
            member.start(power_lost)

    def on_removed(self, member: Member) -> None:
        """Permanently stops a member that was removed from the cluster."""
        member.gone = True
        member.crash(power=False)
        self.world.log_step(f"member {member.id} is removed")

    def on_stale(self, member: Member, how: str) -> None:
        """Permanently stops a member with an old disk, as an operator would.

        `how` is "detected" if the member noticed it, "refused" if another member did, or
        "undetected" if neither could and the member was about to take part in Raft again.
        """
        if member.gone:
            return
        self.world.count(Effect.OLD_DISK)
        self.world.faults[f"old disk, {how}"] += 1
        member.gone = True
        member.crash(power=False)
        self.world.log_step(f"member {member.id} has an old disk: {how}")

    # --- reporting ------------------------------------------------------------------------------

    def report(self) -> Report:
        return Report(
            self.world.seed,
            len(self.members),
            self.world.now,
            len(self.history),
            sum(o.end is not None and not o.code for o in self.history),
            self.retries,
            self.world.faults,
            self.world.effects,
        )
