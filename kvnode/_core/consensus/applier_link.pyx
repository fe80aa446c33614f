"""Sends log entries and the commit index to the applier, where server/applier/pending queues them.

    a Ready's entries are being synced           -> `offer` may send them before they commit
    entries commit, or a turn ends               -> `feed` sends the rest and the commit index
    an applier connects or installs a snapshot   -> `resume_after`

A small entry is *deferred*: it waits for its commit, so that one frame carries both. If another
entry follows first, both are sent uncommitted. Entries are sent while less than `backlog_max` bytes
are queued on the link, and less than `unapplied_max` wait in the applier, as they do while its
memtables are full. They are read from the log whether they are durable or not.

Invariants:
 A1 Entries are sent in order without gaps. An index is sent again only if its entry was replaced or
    the applier has restarted.
 A2 Each commit index is sent once, and covers only entries that are committed and have been sent.
 A3 An entry is never sent after it has been replaced.
"""

from collections import deque

from libc.stdint cimport uint8_t, uint64_t

from kvnode._core.bytes.buf cimport kv_store_u64

from kvnode._core.raft.codec import encode_entries
from kvnode.base.codes import FEED_FRAME
from kvnode.base.failpoint import armed, hit
from kvnode.base.limits import MIB, QUEUE_BYTES

SEND_BYTES = 4 * MIB
RETRY_SECONDS = 0.002
cdef dict ARMED = armed


cdef inline uint64_t index_of(entry) except? 0:
    return (<tuple> entry)[0]


cdef inline object last_of(entries):
    return entries[len(entries) - 1]


cdef class ApplierLink:
    """Consensus' end of the link to the applier. It outlives restarts of the applier."""

    def __init__(self, server, loop, size_t unapplied_max=QUEUE_BYTES):
        self.server = server
        self.loop = loop
        self.unapplied_max = unapplied_max
        self.backlog_max = unapplied_max // 2
        self.deferred = []
        self.unapplied = deque()

    def send(self, int kind, *parts):
        """Sends one frame. Returns False if no applier is connected."""
        if self.peer is None:
            return False
        self.server.send(self.peer, kind, *parts)
        return True

    def resume_after(self, uint64_t index):
        """Records that the applier has all entries up to `index` and none after it."""
        self.sent_index = self.sent_commit = index
        self.sent_term = 0
        self.unapplied.clear()
        self.unapplied_bytes = 0

    cpdef on_applied(self, uint64_t index):
        """Records that the applier no longer holds the entries up to `index`."""
        while self.unapplied and index_of(self.unapplied[0]) <= index:
            self.unapplied_bytes -= self.unapplied.popleft()[1]

    cpdef bint can_feed(self):
        return self.peer is not None and not (self.installing or self.quarantined)

    cdef bint has_space(self) except -1:
        return (<size_t> self.peer.backlog < self.backlog_max
                and self.unapplied_bytes < self.unapplied_max)

    cpdef rewind(self, uint64_t first):
        """Forgets the entries from index `first` on, because the log has replaced them."""
        if self.deferred and first <= index_of(last_of(self.deferred)):
            self.deferred = [entry for entry in self.deferred if index_of(entry) < first]
        if first <= self.sent_index:
            self.sent_index, self.sent_term = first - 1, 0
            while self.unapplied and first <= index_of(last_of(self.unapplied)):
                self.unapplied_bytes -= self.unapplied.pop()[1]

    cpdef offer(self, list entries, bint small):
        """Sends or defers entries that were just appended to the log."""
        self.rewind(index_of(entries[0]))
        if self.deferred:
            self.send_uncommitted(self.deferred)
            self.deferred = []
            self.send_uncommitted(entries)
        elif small:
            self.deferred = entries
        else:
            self.send_uncommitted(entries)

    cdef send_uncommitted(self, list entries):
        """Sends the entries if possible. Otherwise `feed` reads them from the log later."""
        if self.can_feed() and self.has_space() and index_of(entries[0]) == self.sent_index + 1:
            self.mark_sent(entries)
            self.send_feed(0, 0, entries)

    cpdef feed(self, log, uint64_t committed):
        """Sends the entries that the applier lacks, and the index up to which it may apply."""
        cdef list deferred = self.deferred
        cdef uint64_t end, commit, term
        if not self.can_feed():
            self.deferred = []      # they will be read from the log
            return
        end, entries = log.last_index, None
        if deferred:
            is_tail = (index_of(deferred[0]) == self.sent_index + 1
                       and index_of(last_of(deferred)) == end)
            if is_tail and committed <= self.sent_index:
                end = self.sent_index       # they stay deferred
            else:
                self.deferred = []
                if is_tail and committed >= end:
                    entries = deferred
        while True:
            if entries is None and self.sent_index < end and self.has_space():
                entries = log.entries(self.sent_index + 1, end + 1, SEND_BYTES)
            if entries is not None:
                self.mark_sent(entries)
            commit = min(committed, self.sent_index)
            if commit > self.sent_commit:
                self.sent_commit = commit
                term = self.sent_term if commit == self.sent_index else 0
                self.send_feed(commit, term or log.term(commit), entries)
            elif entries is not None:
                self.send_feed(0, 0, entries)
            else:
                break
            entries = None
        if self.sent_index < end:
            self.loop.turn_within(RETRY_SECONDS)

    cdef mark_sent(self, entries):
        self.sent_index, self.sent_term, _, _ = <tuple> last_of(entries)

    cdef send_feed(self, uint64_t commit, uint64_t term, entries):
        """Sends one FEED frame. `entries` may be None."""
        cdef uint8_t header[16]
        kv_store_u64(header, commit)
        kv_store_u64(header + 8, term)
        if ARMED and term:
            hit("commit-sending")
        encoded = encode_entries(entries) if entries else b""
        if entries:
            self.unapplied.append((self.sent_index, len(encoded)))
            self.unapplied_bytes += len(encoded)
        self.server.send(self.peer, FEED_FRAME, header[:16], encoded)
        if ARMED and term:
            hit("commit-sent")
