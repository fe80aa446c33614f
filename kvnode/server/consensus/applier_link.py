"""Sends log entries and the commit index to the applier, whose `PendingEntries` queues them.

The applier is another process, and executes the committed entries. It may get an entry early, so
that the transfer overlaps with the fsync of the WAL. A new leader may still replace such an entry.

    a Ready's entries are being fsynced          -> `offer` may send them before they commit
    entries commit, or a turn ends               -> `feed()` sends the rest and the commit index
    an applier connects or installs a snapshot   -> `resume_after`

Small entries are coalesced with the next commit: they wait in `deferred`, so that one frame carries
both. A large entry is sent at once, together with those that wait.

Sending pauses once `queued_bytes_max` bytes are queued on the link, or `unapplied_max` wait in the
applier. The latter happens while its memtables are full. The entries that were not sent are read
from the log later, whether they are durable or not.

Invariants:
 A1 Entries are sent in order without gaps. An index is sent again only if its entry was replaced or
    the applier has restarted.
 A2 Each commit index is sent once, and covers only entries that are committed and have been sent.
 A3 An entry is never sent after it has been replaced.
"""

import struct
from collections import deque
from collections.abc import Sequence

from kvnode.base.failpoint import armed, hit
from kvnode.base.limits import MIB, QUEUE_BYTES
from kvnode.net.frames import QUARANTINED, Frame, ProcessHello
from kvnode.net.link import Endpoint, Peer
from kvnode.raft.codec import entry_parts
from kvnode.raft.types import Entry
from kvnode.server.loop import Loop
from kvnode.storage.wal.log import Log, RawEntry

SEND_BYTES = 4 * MIB
RETRY_SECONDS = 0.002
DEFERRED_MAX = 32  # entries
_FEED = Frame.FEED
_FEED_HEAD = struct.Struct("<QQ")  # the commit index and its term, or zeros
Entries = Sequence[RawEntry]


class ApplierLink:
    """Consensus' end of the link to the applier. It outlives restarts of the applier."""

    def __init__(self, server: Endpoint, loop: Loop, unapplied_max: int = QUEUE_BYTES) -> None:
        self._server = server
        self._loop = loop
        self.peer: Peer | None = None  # None while no applier is connected
        self.pid = 0  # of the connected applier
        self.quarantined = False  # this member's state can't be trusted
        self.floor = 0  # the applied index when the quarantine started
        self._paused = False  # while a snapshot's record is being fsynced
        self.deferred: list[Entry] = []  # the newest entries, which wait for their commit
        self.sent_index = self.sent_commit = 0
        self._sent_term = 0  # of the entry at `sent_index`, or 0 if unknown
        self._unapplied: deque[tuple[int, int]] = deque()  # frames of entries: last index, bytes
        self._unapplied_bytes = 0
        self._unapplied_max = unapplied_max
        self.queued_bytes_max = unapplied_max // 2

    def on_connected(self, peer: Peer, hello: ProcessHello) -> None:
        """Register a new applier. In a quarantine it takes no entries, and awaits a snapshot."""
        self.peer = peer
        self.pid = hello.pid
        self.quarantined = bool(hello.flags & QUARANTINED)
        if self.quarantined:
            self.floor = hello.applied_index

    def on_gone(self) -> None:
        """Record that the applier has exited. A quarantine lasts until the next one connects."""
        self.peer = None

    def pause(self) -> None:
        """Send no entries until `unpause`, because they follow a snapshot that must go first."""
        self._paused = True

    def unpause(self) -> None:
        self._paused = False

    def send(self, kind: int, *parts: bytes) -> bool:
        """Send one frame. Return False if no applier is connected."""
        if self.peer is None:
            return False
        self._server.send(self.peer, kind, *parts)
        return True

    def resume_after(self, index: int) -> None:
        """Record that the applier has all entries up to `index` and none after it."""
        self.sent_index = self.sent_commit = index
        self._sent_term = 0
        self._unapplied.clear()
        self._unapplied_bytes = 0

    def on_applied(self, index: int) -> None:
        """Record that the applier no longer holds the entries up to `index`."""
        while self._unapplied and self._unapplied[0][0] <= index:
            self._unapplied_bytes -= self._unapplied.popleft()[1]

    def can_feed(self) -> bool:
        return self.peer is not None and not (self._paused or self.quarantined)

    def _has_space(self) -> bool:
        assert self.peer is not None
        return (
            self.peer.queued_bytes < self.queued_bytes_max
            and self._unapplied_bytes < self._unapplied_max
        )

    def rewind(self, first: int) -> None:
        """Forget the entries from index `first` on, because the log has replaced them."""
        if self.deferred and first <= self.deferred[-1].index:
            self.deferred = [entry for entry in self.deferred if entry.index < first]
        if first <= self.sent_index:
            self.sent_index = first - 1
            self._sent_term = 0
            while self._unapplied and first <= self._unapplied[-1][0]:
                self._unapplied_bytes -= self._unapplied.pop()[1]

    def offer(self, entries: list[Entry], small: bool) -> None:
        """Send or defer entries that were just appended to the log."""
        self.rewind(entries[0].index)
        self.deferred += entries
        if not small or len(self.deferred) > DEFERRED_MAX:
            self._send_uncommitted(self.deferred)
            self.deferred = []

    def _send_uncommitted(self, entries: list[Entry]) -> None:
        """Send the entries if possible. Otherwise `feed` reads them from the log later."""
        if self.can_feed() and self._has_space() and entries[0].index == self.sent_index + 1:
            self.sent_index, self._sent_term, _, _ = entries[-1]
            self._send_feed(entries)

    def feed(self, log: Log, committed: int) -> None:
        """Send the entries that the applier lacks, and the index up to which it may apply."""
        end = log.last_index
        if self.sent_index >= end and self.sent_commit >= committed and not self.deferred:
            return
        if not self.can_feed():
            self.deferred = []  # they will be read from the log
            return
        entries: Entries = ()
        deferred = self.deferred
        if deferred:
            # Whether they are exactly what the applier lacks. Otherwise the log is read instead.
            is_tail = deferred[0].index == self.sent_index + 1 and deferred[-1].index == end
            if is_tail and committed <= self.sent_index:
                end = self.sent_index  # they go on waiting for a commit
            else:
                self.deferred = []
                if is_tail and self._has_space():
                    entries = deferred
        self._send_up_to(log, end, committed, entries)

    def _send_up_to(self, log: Log, end: int, committed: int, entries: Entries) -> None:
        """Send `entries`, and then the log up to the index `end`, as far as there is space."""
        while True:
            if not entries and self.sent_index < end and self._has_space():
                entries = log.entries(self.sent_index + 1, end + 1, SEND_BYTES)
            if entries:
                self.sent_index, self._sent_term, _, _ = entries[-1]
            commit = min(committed, self.sent_index)
            if commit > self.sent_commit:
                self.sent_commit = commit
                knows_term = commit == self.sent_index and self._sent_term != 0
                term = self._sent_term if knows_term else log.term(commit)
                assert term is not None
                self._send_feed(entries, commit, term)
            elif entries:
                self._send_feed(entries)
            else:
                break
            entries = ()
        if self.sent_index < end:
            self._loop.turn_within(RETRY_SECONDS)

    def _send_feed(self, entries: Entries, commit: int = 0, term: int = 0) -> None:
        """Send a FEED frame. Without `commit` and its `term`, the commit index stays as it is."""
        assert self.peer is not None
        if armed and term:
            hit("commit-sending")
        parts = entry_parts(entries)
        if entries:
            size = 0
            for part in parts:
                size += len(part)
            self._unapplied.append((self.sent_index, size))
            self._unapplied_bytes += size
        self._server.send(self.peer, _FEED, _FEED_HEAD.pack(commit, term), *parts)
        if armed and term:
            hit("commit-sent")

    def check(self) -> None:
        """Assert that the counters match their queues. For tests."""
        assert self._unapplied_bytes == sum(size for _, size in self._unapplied)
        assert len(self.deferred) <= DEFERRED_MAX
