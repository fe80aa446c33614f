"""Injects faults, maintenance and bursts. The seed decides how often each kind occurs."""

import errno
from collections.abc import Callable, Collection
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from tests.sim.effects import Effect
from tests.sim.fault_scenarios import FaultScenarios
from tests.sim.maintenance import Maintenance
from tests.sim.readers import TABLE_POINTS
from tests.sim.workloads import Workloads
from tests.sim.world import MS, SECOND, Steps

if TYPE_CHECKING:
    from tests.sim.gateway import Gateway
    from tests.sim.member import Member
    from tests.sim.simulation import Simulation

POINTS = [
    "send",
    "proposed",
    "submitted",
    "synced",
    "persisted",
    "commit-sending",
    "commit-sent",
    "fed",
    "committed",
    "results",
]
SNAPSHOT_POINTS = [
    "snapshot-chunk",
    "snapshot-sent",
    "snapshot-saved",
    "snapshot-durable",
    "snapshot-install",
    "install",
    "installed",
]
OLD_DISK_US = 6 * SECOND
GATEWAY_PAUSES_US_MAX = (300 * MS, 2 * SECOND, 10 * SECOND)
RESET_DELAY_US = 200 * MS  # a reset loses the frames of this long
FREQUENT_SECONDS = 2
OUTAGE_US = 3 * SECOND  # without an acknowledged write


class Faults:
    """Injects the faults of one run until `stop` is called."""

    def __init__(self, sim: Simulation, only: Collection[str]) -> None:
        self.sim = sim
        self.only = only
        self.world = sim.world
        self.network = sim.network
        self.ended = False
        self.has_old_image = False  # a run uses at most one
        # Exit notifications have their own generator, so they don't affect seeds without them.
        self.alarms = Random(sim.world.seed) if sim.world.seed % 3 == 0 else None
        self.maintenance = Maintenance(self)

    def kinds(self) -> list[tuple[Callable[[], None], float, Effect]]:
        """Returns each kind, the average seconds between two, and the effect that it aims at."""
        maintenance, workloads, scenarios = self.maintenance, Workloads(self), FaultScenarios(self)
        return [
            (self.kill, 8, Effect.WAL_REPLAY),
            (self.power, 10, Effect.POWER_LOSS),
            (self.all_lose_power, 40, Effect.CLUSTER_RESTART),
            (self.crash_at, 6, Effect.FAILPOINT),
            (self.crash_at_table, 6, Effect.MEMTABLE_FAILPOINT),
            (self.kill_applier, 10, Effect.NEW_APPLIER),
            (self.kill_gateway, 8, Effect.GATEWAY_EXIT),
            (self.freeze, 12, Effect.CONSENSUS_STALL),
            (self.freeze_applier, 14, Effect.APPLY_LAG),
            (self.pause_gateway, 4, Effect.GATEWAY_STALL),
            (self.slow_applier, 14, Effect.APPLY_LAG),
            (self.slow_gateway, 10, Effect.GATEWAY_QUEUE),
            (self.clock, 14, Effect.CLOCK_DRIFT),
            (self.partition, 9, Effect.LEADER_LOST),
            (self.one_way, 12, Effect.ONE_WAY_FRAME),
            (self.lossy, 12, Effect.MESSAGE_GAP),
            (self.slow_member, 14, Effect.DELAYED_MESSAGE),
            (self.reset_connection, 5, Effect.RECONNECTION),
            (self.false_alarm, 12, Effect.EXIT_NOTIFICATION),
            (self.fall_behind, 40, Effect.SNAPSHOT),
            (self.slow_disk, 12, Effect.SLOW_FSYNC),
            (self.disk_error, 25, Effect.DISK_ERROR),
            (self.full_disk, 20, Effect.FAILED_FLUSH),
            (self.full_log_disk, 30, Effect.DISK_FULL_REFUSAL),
            (self.old_disk, 20, Effect.OLD_DISK),
            (self.corruption, 20, Effect.REPAIR),
            (maintenance.clean_restart, 12, Effect.CLEAN_STOP),
            (maintenance.rolling_restart, 40, Effect.ROLLING_RESTART),
            (maintenance.change_members, 5, Effect.MEMBER_ADDED),
            (maintenance.transfer, 15, Effect.LEADER_MOVED),
            (maintenance.defragment, 14, Effect.DEFRAGMENTATION),
            (workloads.range_writes, 20, Effect.QUEUED_WRITE),
            (workloads.many_leases, 20, Effect.MANY_LEASES),
            (workloads.fill_wal, 30, Effect.WAL_WITHOUT_ROOM),
            (workloads.exceed_quota, 50, Effect.NOSPACE_CLEARED),
            (workloads.long_read, 12, Effect.LONG_READ),
            (workloads.paused_watch, 20, Effect.GC_WAITS_FOR_WATCH),
            (scenarios.isolated_leader, 25, Effect.DEPOSED_LEADER_READ),
            (scenarios.delayed_leader, 25, Effect.DEPOSED_LEADER_READ),
            (scenarios.frozen_leader, 35, Effect.DEPOSED_LEADER_READ),
            (scenarios.split_during_change, 30, Effect.CHANGE_IN_PARTITION),
            (scenarios.overlapping_changes, 40, Effect.OVERLAPPING_CHANGE),
            (scenarios.late_read_index, 25, Effect.LATE_READ_INDEX),
            (scenarios.resent_to_a_full_disk, 25, Effect.REFUSED_PROPOSAL),
            (scenarios.shrink_to_one, 60, Effect.ONE_VOTER_LEFT),
            (scenarios.hung_applier, 40, Effect.EXPIRY_AT_APPLIER_EXIT),
            (scenarios.stall_during_grants, 60, Effect.LEASE_TIME_PAUSE),
            (scenarios.long_partition, 40, Effect.WRITE_TIMEOUT),
            (scenarios.long_freeze, 60, Effect.GATEWAY_STALL),
            (scenarios.blocked_consensus, 40, Effect.EXPIRED_PROPOSAL),
        ]

    def plan(self) -> None:
        """Picks a random subset of the fault kinds and schedules each at its own rate."""
        kinds = self.kinds()
        if self.only:
            named = {kind.__name__: kind for kind, _, _ in kinds}
            for name in self.only:
                self.schedule(named[name], FREQUENT_SECONDS)
            return
        random = self.world.random
        # With few kinds, each is frequent, and the cluster is healthy enough for long procedures.
        share = random.choice([0.15, 0.3, 0.6])
        for kind, seconds, _ in kinds:
            if random.random() < share:
                self.schedule(kind, seconds * share * random.choice([1.2, 2.5, 5]))
        # A run without a fault would prove nothing.
        self.world.after(random.randrange(5, 50) * SECOND, self.kill)

    def schedule(self, kind: Callable[[], None], pace: float) -> None:
        """Injects a fault every `pace` seconds on average, except during a long outage.

        Faults last for seconds, and there are many kinds. If they went on piling up, a run could
        spend most of its time without a quorum, and check few operations.
        """

        def now() -> None:
            if not self.ended:
                self.schedule(kind, pace)
                if self.world.now - self.sim.written_at < OUTAGE_US:
                    kind()

        self.world.after(int(self.world.random.expovariate(1 / pace) * SECOND), now)

    def stop(self) -> None:
        """Stops injecting faults and clears the active ones."""
        self.ended = True
        self.network.restore()
        for member in self.sim.members.values():
            member.slow_disk = member.slow_applier = member.disk_full = False
            member.log_disk_full = member.disk.is_full = member.has_cold_cache = False
            member.crash_at = None
            member.disk.faults.clear()
            if member.frozen:
                member.thaw()
            if member.applier is not None:
                member.applier.thaw()
            for gateway in member.gateways.values():
                gateway.loop.is_slow = False
                gateway.loop.resume()

    # --- helpers --------------------------------------------------------------------------------

    def up(self) -> list[Member]:
        return [m for m in self.sim.members.values() if m.up and not m.gone]

    def victim(self) -> Member | None:
        """Returns a random running member, with a bias towards the leader."""
        up = self.up()
        leader = self.sim.leader()
        if leader in up and self.world.chance(0.5):
            return leader
        return self.world.random.choice(up) if up else None

    def victim_gateway(self) -> Gateway | None:
        """Returns a random running gateway, with a bias towards those of the leader."""
        member = self.victim()
        gateways = member.gateways.values() if member is not None else ()
        running = [gateway for gateway in gateways if gateway.loop.is_running]
        return self.world.random.choice(running) if running else None

    def count(self, name: str) -> None:
        self.world.faults[name] += 1
        self.world.log_step(f"fault {name}")

    def restore_later(self, call: Callable[[], None]) -> None:
        self.world.after(self.world.random.randrange(300, 6000) * MS, call)

    # --- crashes and data loss ------------------------------------------------------------------

    def kill(self) -> None:
        member = self.victim()
        if member is not None:
            self.count("kill")
            member.crash(power=False, alone=not member.frozen and self.world.chance(0.25))
            self.notify_exit(member)
            self.sim.restart_later(member, power_lost=False)

    def notify_exit(self, member: Member) -> None:
        """Notifies the others of a member's exit. A notification can be delayed or lost."""
        if self.alarms is None:
            return
        for other in self.up():
            if self.alarms.random() < 0.7:
                delay = self.alarms.choice([1, 1, 30, 3000]) * MS
                self.world.after(delay, partial(self.report_gone, other, member))

    def report_gone(self, other: Member, member: Member) -> None:
        if other.up and not other.frozen and not other.gone and other is not member:
            self.count("exit notification")
            if other.net is not None:
                other.net.notify_exit(member.id)

    def false_alarm(self) -> None:
        """Reports that the leader has exited although it is still running."""
        leader = self.sim.leader()
        if leader is not None:
            self.notify_exit(leader)

    def power(self) -> None:
        member = self.victim()
        if member is not None:
            self.count("power cut")
            member.crash(power=True)
            self.sim.restart_later(member, power_lost=True)

    def all_lose_power(self) -> None:
        self.count("power cut of all members")
        for member in self.up():
            member.crash(power=True)
            self.sim.restart_later(member, power_lost=True)

    def crash_at(self) -> None:
        """Arms a failpoint, so that a member crashes the next time it gets there.

        Snapshot failpoints are rarely reached, so they are armed on all members.
        """
        random = self.world.random
        point = random.choice(POINTS + SNAPSHOT_POINTS)
        victim = self.victim()
        if victim is not None:
            for member in self.up() if point in SNAPSHOT_POINTS else [victim]:
                member.crash_at = point, self.world.chance(0.5), self.world.chance(0.3)

    def crash_at_table(self) -> None:
        """Arms a failpoint of the memtables. Sometimes it is the next applier that gets there."""
        member = self.victim()
        if member is None or member.crash_at is not None:
            return
        point = self.world.random.choice(TABLE_POINTS)
        member.crash_at = point, self.world.chance(0.5), self.world.chance(0.7)
        if member.link is not None and self.world.chance(0.2):
            member.lose_applier()

    def kill_applier(self) -> None:
        """Kills only the applier. A new one connects some time later."""
        member = self.victim()
        if member is not None and member.link is not None:
            self.count("kill of an applier")
            member.lose_applier()

    def freeze_applier(self) -> None:
        """Stops only the applier, as SIGSTOP would."""
        member = self.victim()
        if member is not None and member.link is not None:
            self.count("freeze of an applier")
            applier = member.link
            applier.frozen = True
            self.restore_later(applier.thaw)

    def kill_gateway(self) -> None:
        """Kills one gateway. Its successor starts some time later."""
        if gateway := self.victim_gateway():
            self.count("kill of a gateway")
            gateway.host.lose_gateway(gateway)

    def pause_gateway(self) -> None:
        """Stops one gateway, as SIGSTOP or a page fault would. It may be within an iteration."""
        if gateway := self.victim_gateway():
            self.count("pause of a gateway")
            longest_us = self.world.random.choice(GATEWAY_PAUSES_US_MAX)
            gateway.loop.pause(self.world.between(MS, longest_us))

    def slow_gateway(self) -> None:
        if gateway := self.victim_gateway():
            self.count("slow gateway")
            gateway.loop.is_slow = True
            self.restore_later(partial(setattr, gateway.loop, "is_slow", False))

    def corruption(self) -> None:
        """Declares a member's database corrupt. It must enter quarantine and be repaired."""
        leader = self.sim.leader()
        if leader is None or not self.can_lose_voter(leader):
            return
        member = self.world.random.choice(
            [self.sim.members[m] for m in leader.node.configuration.members()]
        )
        if member.up:
            self.count("corruption")
            member.corrupted = True

    def old_disk(self) -> None:
        """Restarts a follower from an image of its disk that is a few seconds old."""
        leader = self.sim.leader()
        if leader is None or self.has_old_image or not self.can_lose_voter(leader):
            return
        followers = [
            m for m in self.up() if m is not leader and m.id in leader.node.configuration.voters
        ]
        if not followers:
            return
        member = self.world.random.choice(followers)
        self.has_old_image = True
        image = (member.disk.crash(False), member.database.clone())
        last, history = member.wal.last_index, member.history
        if self.world.chance(0.6):
            # Restart the member once or twice, so that the image has an outdated start count.
            for delay in (SECOND // 2, 3 * SECOND)[self.world.chance(0.5) :]:
                self.world.after(delay, lambda: self.restart(member))
            wait = self.world.between(6 * SECOND, 6 * SECOND + OLD_DISK_US)
        else:
            wait = self.world.between(SECOND, OLD_DISK_US)

        def back() -> None:
            self.has_old_image = False
            leader = self.sim.leader()
            if (
                self.ended
                or not member.up
                or member.is_stopping
                or member.gone
                or leader is None
                or leader is member
                or not self.can_lose_voter(leader)
            ):
                return
            durable = max(member.wal.durable_index, member.wal.state.snapshot_index)
            if durable <= last:
                return
            self.has_old_image = True
            member.older = history != member.history
            self.count("older copy" if member.older else "old disk")
            member.crash(power=False)
            member.disk, member.database = image
            member.history = history
            for _ in range(2 * self.world.between(0, 3)):  # starts that reached nobody
                member.starts += 1  # or this start would have the original's last number
                member.add_start()
            member.folder.empty()
            member.stale = True
            self.world.after(200 * MS, lambda: member.start(power_lost=True))
            if member.older and self.world.chance(0.7):
                # Restart the leader, or its first heartbeat would expose the copy.
                leader.crash(power=False)
                self.sim.restart_later(leader, power_lost=False)

        self.world.after(wait, back)

    def restart(self, member: Member) -> None:
        if member.up and not member.gone and not self.ended:
            member.crash(power=False)
            self.sim.restart_later(member, power_lost=False)

    def can_lose_voter(self, leader: Member) -> bool:
        """Returns whether the cluster is healthy enough to lose a voter."""
        if not leader.up:
            return False
        node = leader.node
        configuration = node.configuration
        here = [v for v in configuration.voters if not self.sim.members[v].gone]
        return (
            len(configuration.voters) >= 3
            and len(here) == len(configuration.voters)
            and not node.log.changes
            and not self.maintenance.may_remove_member
            and not any(m.corrupt or (m.stale and not m.gone) for m in self.sim.members.values())
        )

    # --- the network ----------------------------------------------------------------------------

    def partition(self) -> None:
        """Splits the members into two sides. Each client may be cut off from one side."""
        sim, random = self.sim, self.world.random
        ids: list[object] = list(sim.members)
        random.shuffle(ids)
        side = ids[: random.randrange(1, len(ids))] if len(ids) > 1 else ids
        self.count("partition")
        others = [i for i in ids if i not in side]
        for name in side:
            self.network.isolate(name, others, inward=True, outward=True)
        for client in sim.client_names():
            away = random.choice([side, others, []])
            self.network.isolate(client, away, inward=True, outward=True)
        self.restore_later(self.network.cut.clear)

    def one_way(self) -> None:
        member = self.victim()
        if member is not None:
            self.count("one-way partition")
            inward = self.world.chance(0.5)
            others: list[object] = [i for i in self.sim.members if i != member.id]
            self.network.isolate(member.id, others, inward=inward, outward=not inward)
            self.restore_later(self.network.cut.clear)

    def reset_connection(self) -> None:
        """Resets a member's connections. Nobody's timeout expires, but some frames are lost."""
        member = self.victim()
        if member is not None and member.net is not None:
            self.count("connection reset")
            self.world.spawn(self._reset_with_frames_in_flight(member))

    def _reset_with_frames_in_flight(self, member: Member) -> Steps:
        others = [other for other in self.sim.members if other != member.id]
        for other in others:
            self.network.late[member.id, other] = RESET_DELAY_US
        yield RESET_DELAY_US
        for other in others:
            self.network.late.pop((member.id, other), None)
            if member.net is not None:
                member.net.reset(other)

    def fall_behind(self) -> None:
        """Cuts a follower off for so long that it may need a snapshot."""
        leader = self.sim.leader()
        followers = [member for member in self.up() if member is not leader]
        if followers and not self.network.cut:
            self.count("follower cut off")
            member = self.world.random.choice(followers)
            self.network.isolate(member.id, list(self.sim.members), inward=True, outward=True)
            self.world.after(5 * SECOND, self.network.cut.clear)

    def lossy(self) -> None:
        self.count("loss, duplication, delay")
        network = self.network
        network.loss = self.world.random.choice([0.02, 0.1, 0.3])
        network.repeat = self.world.random.choice([0.0, 0.1, 0.3])
        network.delay_us = (100, self.world.random.choice([2, 30, 150]) * MS)

        def restore() -> None:
            network.loss = network.repeat = 0.0
            network.delay_us = (100, 2 * MS)

        self.restore_later(restore)

    def slow_member(self) -> None:
        member = self.victim()
        if member is not None:
            self.count("slow network of a member")
            self.network.slow[member.id] = self.world.random.randrange(20, 400) * MS
            self.restore_later(self.network.slow.clear)

    # --- disks, processes, clocks ---------------------------------------------------------------

    def slow_disk(self) -> None:
        self._for_a_while("slow disk", "slow_disk")

    def slow_applier(self) -> None:
        self._for_a_while("slow applier", "slow_applier")

    def full_disk(self) -> None:
        self._for_a_while("full disk", "disk_full")

    def full_log_disk(self) -> None:
        self._for_a_while("full disk under the log", "log_disk_full")

    def _for_a_while(self, name: str, attribute: str) -> None:
        member = self.victim()
        if member is not None:
            self.count(name)
            setattr(member, attribute, True)
            self.restore_later(lambda: setattr(member, attribute, False))

    def disk_error(self) -> None:
        """Fails the next write or fsync. Consensus must exit without acknowledging it."""
        member = self.victim()
        if member is not None:
            self.count("disk error")
            disk = member.disk
            disk.fail(self.world.random.choice(["fdatasync", "pwrite"]), errno.EIO)
            self.world.after(2 * SECOND, disk.faults.clear)

    def freeze(self) -> None:
        """Stops a member for a while, as SIGSTOP would. Its input queues up until it resumes."""
        member = self.victim()
        if member is not None and not member.frozen:
            self.count("freeze")
            member.frozen = True
            start_count = member.starts

            def restore() -> None:
                if member.up and member.frozen and member.starts == start_count:
                    member.thaw()

            self.restore_later(restore)

    def clock(self) -> None:
        """Changes the rate of a member's clock for a while."""
        member = self.victim()
        if member is not None:
            self.count("clock rate change")
            member.set_rate(self.sim.draw_rate(wild=True))
            self.restore_later(lambda: member.set_rate(self.sim.draw_rate()))
