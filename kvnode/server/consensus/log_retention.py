"""Decides how much of the Raft log to keep for members that lag.

A flush makes the database durable up to some index, so this member no longer needs the entries
before it. Those could be removed, but any member that lags would then need a snapshot. Every member
therefore keeps the Raft log's tail, because it may become the leader. The leader keeps more for
followers that it knows to lag.

For example, with a follower that lacks 200 MiB, the leader keeps those, and the others keep 64 MiB.
If it lacks 600 MiB, the leader keeps only 512, and the follower gets a snapshot.
"""

from collections import deque

from kvnode.base.failpoint import hit
from kvnode.base.limits import MIB
from kvnode.raft.node import RaftNode
from kvnode.server.consensus.catch_up.outgoing_snapshots import OutgoingSnapshots
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.safeguards.disk_monitor import DiskMonitor
from kvnode.storage.wal.log import Log

TAIL_BYTES = 64 * MIB  # kept in a cluster
TIGHT_PART = 4  # a nearly full disk keeps 1/4 of the tail, which fits two segments
LAGGING_BYTES = 512 * MIB  # the most that a leader keeps for lagging followers
STEP_BYTES = 4 * MIB


class LogRetention:
    """Maps bytes to indexes approximately, with one position every `step_bytes`."""

    def __init__(
        self,
        node: RaftNode,
        wal: Log,
        members: MemberLinks,
        snapshots: OutgoingSnapshots,
        disk: DiskMonitor,
    ) -> None:
        self.node = node
        self.wal = wal
        self.members = members
        self.snapshots = snapshots
        self.disk = disk
        self.tail_bytes = TAIL_BYTES
        self.lagging_bytes = LAGGING_BYTES
        self.kept_bytes = self.lagging_bytes
        self.step_bytes = min(STEP_BYTES, self.tail_bytes // 8)
        self.positions: deque[tuple[int, int]] = deque()  # (bytes appended before, index)
        self.appended_bytes = 0
        for first, size in wal.sizes(self.step_bytes):
            self.on_appended(first, size)

    def on_appended(self, first: int, size: int) -> None:
        """Count `size` bytes of entries from index `first` on. A node without peers skips it."""
        if not self.positions or self.appended_bytes - self.positions[-1][0] > self.step_bytes:
            self.positions.append((self.appended_bytes, first))
            oldest = self.appended_bytes - self.kept_bytes - 2 * self.step_bytes
            while self.positions[0][0] < oldest:
                self.positions.popleft()
        self.appended_bytes += size

    def cut(self, flushed: int) -> None:
        """Remove the part of the log below `flushed` that no member needs."""
        if flushed <= self.wal.first_index:
            return
        self.update_limit()
        if self.wal.cut(self.keep_from(flushed)):
            hit("log-cut")  # a thread is removing the files

    def update_limit(self) -> None:
        """Set `kept_bytes`, the most to keep. It is higher while members are sent snapshots."""
        if self._is_alone():
            return
        self.kept_bytes = self.lagging_bytes
        if self.disk.has_ample_space:
            self.snapshots.forget_caught_up(self._needs(), near=self._index_before(self.step_bytes))
            self.kept_bytes = max(self.lagging_bytes, self.snapshots.log_bytes())

    def keep_from(self, flushed: int) -> int:
        """Return the first index to keep, which is at most `flushed`."""
        if self._is_alone():
            return flushed
        tail_bytes = self.tail_bytes if self.disk.has_ample_space else self.tail_bytes // TIGHT_PART
        keep = min(flushed, self._index_before(tail_bytes))
        needed = min([*self._needs().values(), self.snapshots.keep_from(keep)])
        return min(keep, max(needed, self._index_before(self.kept_bytes)))

    def _is_alone(self) -> bool:
        return self.members.net is None or self.node.configuration.members() == (self.node.id,)

    def _needs(self) -> dict[int, int]:
        """Return the first index that each follower needs."""
        return {member: progress.keep_from() for member, progress in self.node.progress.items()}

    def _index_before(self, size: int) -> int:
        """Return an index that is followed by at most about `size` bytes."""
        for before, index in self.positions:
            if self.appended_bytes - before <= size:
                # At the very first position, also keep the entries from before there were peers.
                return index if before else self.wal.first_index
        return self.wal.first_index
