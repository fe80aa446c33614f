"""Monitors the WAL's disk for stalled writes, and all members' disks for lack of space.

The applier reports on the database's disk (storage/flusher). The shared counters tell the gateways
when to refuse new writes. docs/internals/disk-space.md has the rules.

The level of disk pressure says which writes are refused: HIGH still allows those that free space,
and CRITICAL allows none. The WAL's segments are preallocated, so it may have space left in them
when the disk has no free space.

Invariants:
  1. Writes are refused on a member whose disk is full, and on all members once the voters that
     have space can't form a quorum. So a quorum can always delete and compact.
  2. A follower whose WAL has no space left drops new entries, as a network might, and keeps
     running.
  3. Such a follower gets a snapshot instead, as soon as the leader's database fits on its disk.
     The WAL can't help it, because the deletes that free space come after the puts that don't fit.
"""

import logging

from kvnode._core.shared.counters import (
    DB_DISK_PRESSURE,
    QUORUM_DISK_PRESSURE,
    WAL_DISK_PRESSURE,
    SharedCounters,
)
from kvnode.base.integer_types import MemberID
from kvnode.net.peers.peer_frames import DiskFull, PeerFrame
from kvnode.raft.node import RaftNode
from kvnode.server.consensus.catch_up.outgoing_snapshots import OutgoingSnapshots
from kvnode.server.consensus.member_links import ABSENT_SECONDS, MemberLinks, decoding
from kvnode.server.consensus.proposals import REMOTE, Proposal, Proposals
from kvnode.storage.disk.disk_space import DATABASE_FULL_TEXT, DiskPressure, DiskSpace
from kvnode.storage.wal.log import Log

log = logging.getLogger("consensus")

SLOW_US = 1_000_000
UNCHECKED_BYTES = 16384
FULL_SECONDS = 1.0  # how long a member's DISK_FULL holds
DELETES_PART = 4  # 1/4 of a segment is kept for deletes and compaction
ELECTIONS_PART = 64  # 1/64 of a segment is kept for votes and Raft's own entries
LARGE_PART = 64  # a proposal above 1/64 of the headroom is assumed to add data


class DiskMonitor:
    """`has_ample_space` means that up to UNCHECKED_BYTES are accepted without a space check."""

    def __init__(
        self,
        wal: Log,
        space: DiskSpace,
        counters: SharedCounters,
        node: RaftNode,
        members: MemberLinks,
        snapshots: OutgoingSnapshots,
    ) -> None:
        self.wal = wal
        self.space = space
        self.counters = counters
        self.node = node
        self.members = members
        self.snapshots = snapshots
        self.pressure: int = DiskPressure.NONE  # of this member, on either disk
        self.full_peers: dict[int, float] = {}  # until when each counts as full
        self.needed_bytes = wal.segment_bytes // ELECTIONS_PART  # for the latest entries
        self.is_slow = False
        self.has_ample_space = False
        members.handlers[PeerFrame.DISK_FULL] = decoding(DiskFull.decode, self.on_peer_full)
        # An earlier process may have left it set.
        counters.set(QUORUM_DISK_PRESSURE, DiskPressure.NONE)

    def on_tick(self) -> None:
        """Check the disk, and tell the gateways and the other members."""
        self.check_speed()
        self.check_space()
        if not self.has_ample_space:
            self.wal.spares.trim()
        if self.pressure:
            is_stuck = self.counters.get(WAL_DISK_PRESSURE) == DiskPressure.CRITICAL
            snapshot_room = self.snapshots.folder.room_bytes() if is_stuck else 0
            full = DiskFull(snapshot_room).encode()
            for member in self.members.last_seen.keys() - {self.node.id}:
                self.members.send(member, PeerFrame.DISK_FULL, full, urgent=True)
        if self.full_peers:
            now = self.members.loop.now
            self.full_peers = {peer: end for peer, end in self.full_peers.items() if now < end}
            self.check_quorum()

    def check_speed(self) -> None:
        """Log when writes stall or resume."""
        is_slow = self.wal.writer.stalled_us() > SLOW_US
        if is_slow and not self.is_slow:
            log.error(
                f"the disk under {self.space.path} has not finished a write for "
                f"{SLOW_US // 1_000_000} s: nothing is acknowledged until it does"
            )
        elif self.is_slow and not is_slow:
            log.info("the disk is responding again")
        self.is_slow = is_slow

    def check_space(self) -> None:
        """Update `pressure` and `has_ample_space`."""
        free = self.space.free()
        headroom = self.space.headroom
        segment = self.wal.segment_bytes
        room = self.wal.room_bytes()
        log_is_nearly_full = room < segment // DELETES_PART and free < segment + headroom
        wal_pressure = DiskPressure.NONE
        if room < self.needed_bytes and free < segment:
            wal_pressure = DiskPressure.CRITICAL
        elif free < headroom // 2 or log_is_nearly_full:
            wal_pressure = DiskPressure.HIGH
        self.counters.set(WAL_DISK_PRESSURE, wal_pressure)
        pressure = max(wal_pressure, self.counters.get(DB_DISK_PRESSURE))
        if pressure and not self.pressure:
            log.error(self.space.text() if wal_pressure else DATABASE_FULL_TEXT)
        elif self.pressure and not pressure:
            log.info("the disk has free space again: writes are accepted")
        self.pressure = pressure
        self.has_ample_space = free >= 2 * headroom and not pressure

    def on_peer_full(self, member: int, full: DiskFull) -> None:
        if member in self.members.last_seen:
            self.full_peers[member] = self.members.loop.now + FULL_SECONDS
            self.check_quorum()
        progress = self.node.progress.get(MemberID(member))
        lags = progress is not None and progress.match < self.node.log.committed
        if lags and 0 < self.snapshots.database_bytes <= full.room_bytes:
            self.node.offer_snapshot(MemberID(member))

    def check_quorum(self) -> None:
        """Make the gateways refuse writes if the voters that have space can't form a quorum."""
        voters = self.node.configuration.voters
        full = self.full_peers
        writable = [voter for voter in voters if self.can_write(voter)]
        is_short = len(writable) <= len(voters) // 2 and any(voter in full for voter in voters)
        self.counters.set(
            QUORUM_DISK_PRESSURE, DiskPressure.HIGH if is_short else DiskPressure.NONE
        )

    def can_write(self, member: int) -> bool:
        """Return whether a member is reachable and has disk space."""
        if member in self.full_peers:
            return False
        if member == self.node.id:
            return not self.pressure
        return self.members.seen_within(member, ABSENT_SECONDS)

    def retry_spares(self) -> None:
        """Resume preallocating segments once a full disk has space again."""
        if not self.space.low():
            self.wal.spares.retry()

    def try_reserve(self, size: int) -> bool:
        """Reserve space in a follower's WAL for this much data. Return False if there is none."""
        if not size:
            return True
        self.needed_bytes = size + self.wal.segment_bytes // ELECTIONS_PART
        return self.wal.reserve_space(self.needed_bytes)

    def take_refused(self, proposals: Proposals) -> list[Proposal]:
        """Remove and return the proposals that were on their way when the disk became full.

        Only large ones from this member's gateways are refused. The rest use the headroom, because
        a refusal can't be sent to another member's gateway.
        """
        if self.has_ample_space and proposals.size <= UNCHECKED_BYTES:
            return []
        self.check_space()
        if not self.pressure:
            return []
        bytes_max = self.space.headroom // LARGE_PART
        return proposals.keep(
            lambda peer, batch: peer is None or peer is REMOTE or len(batch) <= bytes_max
        )
