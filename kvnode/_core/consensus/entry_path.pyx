"""The steps that every log entry takes through consensus, on leaders and on followers.

`Consensus.end_turn` (server/consensus/consensus) calls them, for single writes and large batches:

  1. `propose` merges the waiting proposals into one Raft entry. A follower calls `forward`.
  2. `handle` sends the messages of Raft's Ready, and `write` appends its entries to the log.
  3. After the sync, `on_log` sends the acknowledgements and reports the entries as durable.
  4. The next Ready has the new commit index, and `feed_applier` passes it on.

The caller handles the rare parts of a Ready: roles, reads and snapshots.

Each member has an urgent and a bulk connection. All APPENDs use the bulk one. Otherwise an empty
APPEND could overtake the entries before it, and the follower would refuse it.

Invariants:
  1. The commit index is in shared memory before any message of a Ready is sent, because that
     message may let another member commit.
  2. A message that depends on a sync is sent after that sync.
"""

from libc.stdint cimport uint64_t

from kvnode._core.consensus.applier_link cimport ApplierLink
from kvnode._core.consensus.proposals cimport Proposals
from kvnode._core.log.appender cimport LogEnd
from kvnode._core.raft.ready cimport Ready
from kvnode._core.raft.replication cimport Replication
from kvnode._core.shared.counters cimport COUNTER_APPLIED, COUNTER_COMMIT, SharedCounters

from kvnode._core.codec.envelope import merge
from kvnode._core.consensus.applier_link import SEND_BYTES
from kvnode._core.consensus.proposals import REMOTE
from kvnode._core.raft.codec import encode_message
from kvnode._core.raft.configuration import encode_configuration
from kvnode._core.raft.errors import ProposalRefusedError
from kvnode._core.raft.types import APPEND, PROPOSE, SNAPSHOT
from kvnode.base.failpoint import armed, hit

cdef enum:
    QUICK_US = 2000           # after a slower sync, the log's thread does the next one
    SMALL_BYTES = 16384

cdef size_t ENTRY_BYTES = SEND_BYTES
cdef dict ARMED = armed
cdef uint64_t SOLE_FLAG = <uint64_t> 1 << 63
BULK = frozenset({APPEND, PROPOSE, SNAPSHOT})


cdef bytes entry_of(list proposals):
    """Returns the data of an entry that holds these proposals."""
    cdef list batches = [batch for _, batch in proposals]
    return batches[0] if len(batches) == 1 else merge(batches)


cdef class Writing:
    """A Ready that is being written."""

    cdef readonly uint64_t ticket, number   # the log's ticket and the Ready's number
    cdef readonly list messages             # to send after the sync
    cdef uint64_t started_us


cdef class EntryPath:
    """Moves entries between Raft, the log, the applier and the other members.

    `send_to(member, payload, urgent)` sends an encoded message, and returns False if it is dropped.
    """

    cdef Replication node
    cdef LogEnd wal
    cdef ApplierLink applier
    cdef SharedCounters counters
    cdef object loop, send_to
    cdef readonly list in_flight            # of Writing
    cdef readonly uint64_t durable_number   # of the last Ready that has been synced
    cdef bint quick                         # the last sync took less than QUICK_US
    cdef public size_t small_bytes
    cdef set unreachable                    # members whose bulk connection dropped entries

    def __init__(self, Replication node not None, LogEnd wal not None, ApplierLink applier not None,
                 SharedCounters counters not None, loop, send_to):
        self.node = node
        self.wal = wal
        self.applier = applier
        self.counters = counters
        self.loop = loop
        self.send_to = send_to
        self.in_flight = []
        self.quick = True
        self.small_bytes = SMALL_BYTES
        self.unreachable = set()

    # --- proposals ------------------------------------------------------------------------------

    def propose(self, Proposals proposals not None):
        """On a leader, moves the first proposals into one entry.

        Returns them instead if the log has no space. They keep waiting if Raft is overloaded, or
        is transferring leadership.
        """
        cdef list taken = proposals.first(ENTRY_BYTES)
        cdef size_t size = 0
        if not taken or self.node.transferee:
            return []
        for _, batch in taken:
            size += <size_t> len(batch)
        if not self.wal.reserve_space(size):
            proposals.drop(len(taken))
            return taken
        try:
            self.node.propose(entry_of(taken))
        except ProposalRefusedError:
            return []
        if ARMED:
            hit("proposed")
        proposals.drop(len(taken))
        if proposals.waiting:
            self.loop.turn_within(0)
        return []

    def forward(self, Proposals proposals not None):
        """On a follower, sends the proposals of its own gateways to the leader, once."""
        cdef list taken
        proposals.on_gone(REMOTE)
        while taken := proposals.first(ENTRY_BYTES):
            proposals.drop(len(taken))
            try:
                self.node.propose(entry_of(taken))
            except ProposalRefusedError:
                proposals.drop(len(proposals.waiting))   # the gateways will propose them again

    # --- Ready ----------------------------------------------------------------------------------

    def handle(self, Ready ready not None):
        """Publishes a Ready's commit index, sends its messages, and writes it to the log."""
        cdef Replication node = self.node
        cdef bint small = ready.entry_bytes <= self.small_bytes
        self.counters.store(
            COUNTER_COMMIT, node.log.handed_applying | (SOLE_FLAG if node.sole_voter else 0))
        if ready.committed is not None:
            self.feed_applier()     # first, because clients are waiting for these entries
        self.send(ready.messages)
        if ready.needs_persist:
            self.write(ready, small)
        if ready.entries:
            self.applier.offer(ready.entries, small)
        while self.unreachable:
            node.report_unreachable(self.unreachable.pop())

    cpdef feed_applier(self):
        """Sends the applier the entries and the commit index that it lacks."""
        self.applier.on_applied(self.counters.load(COUNTER_APPLIED))
        self.applier.feed(self.wal, self.node.log.handed_applying)

    cpdef send(self, list messages):
        """Sends Raft messages to other members. A message is dropped if its queue is full.

        Only dropped entries are reported. An empty APPEND may find the queue full of entries that
        are still on their way, and these must not be sent again.
        """
        for message in messages:
            bulk = (<tuple> message)[0] in BULK
            to = (<tuple> message)[1]
            if not self.send_to(to, encode_message(message), not bulk) and message.entries:
                self.unreachable.add(to)

    cpdef write(self, Ready ready, bint small):
        """Starts to write a Ready. The caller has already saved its snapshot, if it has one.

        Blocking: on a fast and idle disk, this thread syncs a small Ready itself. That saves a
        single put two wake-ups.
        """
        cdef Writing writing = Writing.__new__(Writing)
        cdef bint blocking = small and not self.in_flight and self.quick
        wal = self.wal
        writing.started_us = self.loop.clock_us()
        if ready.snapshot is None and ready.configuration is not None:
            index, configuration = ready.configuration
            wal.save_configuration(encode_configuration(configuration), index)
        if ready.entries:
            wal.append(ready.entries)
        if ready.hard_state is not None:
            wal.save_hard_state(*ready.hard_state)
        writing.ticket = self.wal.submit(blocking)
        writing.number, writing.messages = ready.number, ready.messages_after_persist
        self.in_flight.append(writing)
        if ARMED:
            hit("submitted")
        if blocking:
            self.on_log()

    cpdef on_log(self):
        """Completes the Readies that the log has synced."""
        cdef uint64_t done = self.wal.completed()
        cdef Writing writing = None
        while self.in_flight and (<Writing> self.in_flight[0]).ticket <= done:
            writing = self.in_flight.pop(0)
            self.send(writing.messages)
        if writing is None:
            return
        self.quick = (self.node.sole
                      or <uint64_t> self.loop.clock_us() - writing.started_us < QUICK_US)
        self.durable_number = writing.number
        self.node.on_persisted(writing.number)
        if ARMED:
            hit("persisted")
