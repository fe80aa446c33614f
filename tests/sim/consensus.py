"""What the real consensus gets instead of disks and sockets, and a Raft node that is observed."""

from random import Random
from typing import TYPE_CHECKING

from kvnode._core.shared.counters import WAL_DISK_PRESSURE
from kvnode._core.storage.layered_store import LayeredStore
from kvnode.base.versions import FORMAT
from kvnode.raft.node import RaftNode
from kvnode.raft.ready import Ready
from kvnode.raft.types import Role
from kvnode.storage.disk.disk_space import DiskPressure
from tests.sim.effects import Effect
from tests.sim.folder import Folder
from tests.sim.links import Net
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.member import Member


class MemberRandom(Random):
    """A node's random generator. It also gives `CheckedNode` a reference to its member."""

    member: Member


class CheckedNode(RaftNode):
    """A Raft node that passes every Ready to the simulator's checks."""

    ticked_at = 0
    paused_us = 0  # how far lease time was behind the member's clock then

    @property
    def member(self) -> Member:
        random = self.config.random
        assert isinstance(random, MemberRandom)
        return random.member

    def tick(self) -> None:
        self.member.consensus.check()
        self.count_effects()
        super().tick()

    def count_effects(self) -> None:
        """Counts the effects that last for a while, once for each tick."""
        member, sim = self.member, self.member.sim
        applier, lessor, now = member.link, member.consensus.leases.lessor, member.own_clock()
        gap_us, self.ticked_at = sim.world.now - (self.ticked_at or sim.world.now), sim.world.now
        paused_before_us, self.paused_us = self.paused_us, now - lessor.time(now)
        if gap_us > sim.heartbeat_ms * MS + SECOND:
            sim.world.count(Effect.CONSENSUS_STALL)
        if lessor.clock.count and self.paused_us > paused_before_us:
            sim.world.count(Effect.LEASE_TIME_PAUSE)
        if applier and not applier.on_time() and self.released > applier.machine.applied_index + 1:
            sim.world.count(Effect.APPLY_LAG)
        if lessor.clock.count >= 16:
            sim.world.count(Effect.MANY_LEASES)
        if 0 < 1.3 * gap_us < sim.heartbeat_ms * MS:
            sim.world.count(Effect.CLOCK_DRIFT)
        if sim.network.cut and not self.leader:
            sim.world.count(Effect.LEADER_LOST)
        if sim.network.cut and self.role == Role.LEADER and self.log.changes:
            sim.world.count(Effect.CHANGE_IN_PARTITION)
        if self.role == Role.LEADER and self.reads.rounds and self.term < max(sim.checks.leaders):
            sim.world.count(Effect.DEPOSED_LEADER_READ)
        if member.counters.get(WAL_DISK_PRESSURE) == DiskPressure.CRITICAL:
            sim.world.count(Effect.WAL_WITHOUT_ROOM)

    def ready(self) -> Ready | None:
        ready = super().ready()
        if ready is not None:
            self.member.sim.checks.on_ready(self.member, ready)
        return ready

    def set_quarantine(self, in_quarantine: bool) -> None:
        if in_quarantine and not self.in_quarantine:
            self.member.sim.checks.on_quarantine(self.member)
        super().set_quarantine(in_quarantine)


class Space:
    """Replaces `DiskSpace` for the WAL's disk, which is empty, nearly full or full."""

    path = "a disk in memory"
    headroom = 6 << 10  # while it is short, consensus refuses proposals above 96 bytes

    def __init__(self, member: Member) -> None:
        self.member = member

    def free(self) -> int:
        if self.member.disk.is_full:
            return 0
        return self.headroom // 4 if self.low() else 1 << 40

    def low(self) -> bool:
        return self.member.log_disk_full or self.member.disk.is_full

    def text(self) -> str:
        return "the disk is almost full"

    def segment_bytes(self, wanted: int) -> int:
        return wanted


class StartFiles:
    """Replaces `start_files.StartFiles`. It forgets fencing: safety must not depend on it."""

    def __init__(self, member: Member) -> None:
        self.member = member

    def load(self) -> dict[int, int]:
        return dict(self.member.known_starts)

    def save(self, known: dict[int, int]) -> None:
        self.member.known_starts = dict(known)

    def fence_off(self, why: str) -> None:
        pass

    def format(self) -> int:
        return FORMAT

    def set_format(self, format: int) -> None:
        assert format == FORMAT

    def close(self) -> None:
        pass


class ConsensusIO:
    """Replaces `server/consensus/startup.ConsensusIO`."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.counters = member.counters
        self.disk = member.disk
        self.random = MemberRandom(f"{member.sim.world.seed}/{member.id}/{member.starts}")
        self.random.member = member

    def wall_us(self) -> int:
        """A change of leader sets this clock back by a little or by much, or forward."""
        skew_ms = (0, 20_000, -90_000)[self.member.id % 3]
        return (1_800_000_000_000 + skew_ms) * 1000 + int(self.member.sim.world.now)

    def space(self) -> Space:
        return Space(self.member)

    def snapshots(self) -> Folder:
        return self.member.folder

    def start_files(self) -> StartFiles:
        return StartFiles(self.member)

    def read_database(self) -> LayeredStore:
        return self.member.open_for_read()

    def peers(self) -> Net:
        return Net(self.member)
