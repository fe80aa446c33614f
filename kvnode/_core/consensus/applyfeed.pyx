"""What goes ahead to the applier, and when it is told that it may apply.

Role: consensus' end of the link to its applier, as decisions: which entries leave while they are
still being synced, which wait for their border and leave with it, and when a border is due. What
the other end makes of the frames is in server/applier/pending. Caller: server/consensus/consensus
and its helpers, through `ApplierLink`. Of the log they use `last_index`, `term` and `entries`,
whether durable or not.

    Ready's entries -> `persist` (`append`, then `go` for each batch) -> entries that go ahead
    end of a turn   -> `feed` (`take`, until nothing is due) -> entries, and how far they count
    the applier greets, or goes on from a snapshot -> `begin`

A small entry that is alone is *fresh*: it waits for its commit, and goes with it in one frame.
Another one after it lets both go ahead. Entries leave while less than `backlog_max` bytes wait on
the link.

Invariants:
 A1 entries leave in order without a gap; an index that has left leaves again only when its entry
    was replaced, or the applier began anew.
 A2 a border is committed, has left, and is told once.
 A3 what is replaced has left before, or never leaves.
"""

from libc.stdint cimport uint64_t

from kvnode._core.raft.codec import encode_entries

from kvnode.base.failpoint import armed, hit
from kvnode.base.limits import MIB
from kvnode.net.frames import PAIR, Frame

SEND_BYTES = 4 * MIB
BACKLOG_BYTES = 32 * MIB
AHEAD = PAIR.pack(0, 0)     # the border of a frame that brings no news of it
NO_ROOM_SECONDS = 0.002
cdef size_t MOST = SEND_BYTES
cdef int FEED = Frame.FEED
cdef dict ARMED = armed


cdef class ApplyFeed:
    """How far one applier was sent the log, and how far it was told to apply."""

    def __init__(self, size_t backlog_max=BACKLOG_BYTES):
        self.backlog_max = backlog_max
        self.fresh = []

    cpdef begin(self, uint64_t index):
        """The applier has what is up to `index`, and nothing after it."""
        self.sent_index = self.border = index

    cpdef persist(self, list entries, bint small, applier, send):
        """A Ready's entries are in the log, and are being synced: some go to the applier now.
        `applier` None: nobody is there who may have them."""
        for batch in self.append(entries, small):
            if applier is not None and <size_t> applier.backlog < self.backlog_max \
                    and <uint64_t> batch[0][0] == self.sent_index + 1:
                self.sent_index = batch[len(batch) - 1][0]
                send(AHEAD, encode_entries(batch))

    cdef bint early(self, list entries, applier, send) except -1:
        """An entry whose border is sure to be the next frame: the term in its own head says so, and
        lets a compiled applier execute it at once. False: it was not sent."""
        if applier is None or applier.backlog or len(entries) != 1 \
                or <uint64_t> entries[0][0] != self.sent_index + 1:
            return False
        self.sent_index += 1
        send(PAIR.pack(0, entries[0][1]), encode_entries(entries))
        return True

    cpdef bint feed(self, log, uint64_t committed, applier, send) except -1:
        """Sends what the applier has not got from the log, and the border. True: there is more, and
        no room for it: call again soon."""
        cdef bint room = True
        cdef list parts
        if applier is None:
            self.fresh = []     # it leaves from the log later
            return False
        while True:
            room = <size_t> applier.backlog < self.backlog_max
            parts = self.take(log, committed, room)
            if not parts:
                return not room and not self.fresh and self.sent_index < <uint64_t> log.last_index
            send(*parts)

    cpdef list append(self, list entries, bint small):
        """A Ready's entries are in the log; which go ahead now, each batch as one frame."""
        cdef list fresh = self.fresh
        cdef uint64_t first = entries[0][0]
        if fresh and first <= <uint64_t> fresh[len(fresh) - 1][0]:
            fresh = [entry for entry in fresh if entry[0] < first]
        if first <= self.sent_index:
            self.sent_index = first - 1    # what went ahead is replaced
        self.fresh = []
        if fresh:
            return [fresh, entries]
        if small:
            self.fresh = entries
            return []
        return [entries]

    cpdef list take(self, log, uint64_t committed, bint room):
        """The next FEED that is due, entries only if there is `room`. Empty: none."""
        cdef list fresh = self.fresh
        cdef uint64_t end = log.last_index, border
        cdef bint newest
        head, entries = AHEAD, None
        if fresh:
            newest = <uint64_t> fresh[0][0] == self.sent_index + 1 \
                and <uint64_t> fresh[len(fresh) - 1][0] == end
            if newest and committed < <uint64_t> fresh[0][0]:
                end = self.sent_index       # they wait
            else:
                self.fresh = []
                if newest and committed >= end:
                    entries = fresh
        if entries is None and self.sent_index < end and room:
            entries = log.entries(self.sent_index + 1, end + 1, MOST)
        if entries is not None:
            self.sent_index = entries[len(entries) - 1][0]
        border = min(committed, self.sent_index)
        if border > self.border:
            self.border, head = border, PAIR.pack(border, log.term(border))
        elif entries is None:
            return []
        return [head] if entries is None else [head, encode_entries(entries)]


cdef class ApplierLink:
    """Consensus' end of the link to its applier; the processes at its other end come and go.

    Knows who is there and whether it may be sent entries, and sends what `ahead` decides.
    """

    def __init__(self, server, loop, ApplyFeed ahead not None):
        self.server = server
        self.loop = loop
        self.ahead = ahead

    def send(self, int kind, *parts):
        """One frame; False: no applier is there."""
        if self.peer is None:
            return False
        self.server.send(self.peer, kind, *parts)
        return True

    cpdef fed(self):
        """The applier, if it may be sent entries."""
        return None if self.installing or self.quarantined or self.held else self.peer

    cdef bint holds_back(self, uint64_t committed):
        """Returns whether committed entries are waiting for the next batch."""
        return self.held and self.ahead.border < committed

    def send_entries(self, border, entries=b""):
        """One frame that `ahead` gives out."""
        if ARMED and border is not AHEAD:
            hit("border")
        self.server.send(self.peer, FEED, border, entries)
        if ARMED and border is not AHEAD:
            hit("bordered")

    cpdef feed(self, log, uint64_t committed):
        """Sends what the applier has not got from the log, then how far it may apply."""
        if self.ahead.feed(log, committed, self.fed(), self.send_entries):
            self.loop.turn_within(NO_ROOM_SECONDS)
