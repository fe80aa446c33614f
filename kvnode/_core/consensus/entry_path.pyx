"""The path of every log entry through consensus: propose, send, write, sync, feed the applier.

Single writes and large batches take this path, on leaders and on followers.
server/consensus/consensus calls `turn` at the end of each turn of its loop:

  1. `propose` merges the waiting proposals into one Raft entry.
  2. `handle` sends the messages of Raft's Ready, and `write` appends its entries to the log.
  3. After the sync, `on_log` sends the acknowledgements and reports the entries as durable.
  4. The next Ready has the new commit index, and `applier_link` passes it to the applier.

Each member has an urgent and a bulk connection. All APPENDs use the bulk one. Otherwise an empty
APPEND could overtake the entries before it, and the follower would refuse it.

Invariants:
  1. The commit index is in shared memory before any message of a Ready is sent, because that
     message may let another member commit.
  2. A message that depends on a sync is sent after that sync.
  3. While a sync is in flight, small proposals wait for the next entry (group commit). Large ones
     do not wait.
"""

from libc.stdint cimport uint32_t, uint64_t

from kvnode._core.codec.envelope cimport ENV_ITEM, env_check_batch
from kvnode._core.consensus.applier_link cimport ApplierLink
from kvnode._core.consensus.proposals cimport Proposals
from kvnode._core.log.appender cimport LogEnd
from kvnode._core.raft.ready cimport Ready
from kvnode._core.raft.replication cimport LEADER, Replication
from kvnode._core.shared.counters cimport COUNTER_APPLIED, COUNTER_COMMIT, SharedCounters

from kvnode._core.codec.envelope import merge
from kvnode._core.consensus.applier_link import SEND_BYTES
from kvnode._core.consensus.proposals import REMOTE
from kvnode._core.raft.codec import decode_message, encode_message
from kvnode.base import versions
from kvnode.base.errors import DecodeError
from kvnode.base.failpoint import armed, hit
from kvnode.base.limits import ENTRY_BYTES_MAX, GROUP_COMMIT_BYTES
from kvnode.net.frames import Frame
from kvnode.net.peer_frames import PeerFrame
from kvnode.raft.configuration import encode_configuration
from kvnode.raft.errors import ProposalRefusedError
from kvnode.raft.types import APPEND, PROPOSE, SNAPSHOT

cdef enum:
    QUICK_US = 2000           # after a slower sync, the log's thread does the next one
    SMALL_BYTES = 16384

cdef size_t ENTRY_BYTES = SEND_BYTES
cdef dict ARMED = armed
cdef uint64_t SOLE_FLAG = <uint64_t> 1 << 63
cdef int MESSAGE = PeerFrame.MESSAGE
cdef int PROPOSED = Frame.PROPOSE
BULK = frozenset({APPEND, PROPOSE, SNAPSHOT})


cdef int check_forwarded(bytes batch) except -1:
    """Raises DecodeError for a proposal that would spoil its entry or stop the appliers."""
    cdef uint32_t groups
    cdef uint64_t requests
    if env_check_batch(batch, len(batch), &groups, &requests) != ENV_ITEM:
        raise DecodeError("its proposal is malformed")
    if batch[0] > versions.FORMAT or len(batch) > ENTRY_BYTES_MAX:
        raise DecodeError("its proposal has a newer format or is too large")
    return 0


cdef class Writing:
    """A Ready that is being written."""

    cdef readonly uint64_t ticket, number   # the log's ticket and the Ready's number
    cdef readonly list messages             # to send after the sync
    cdef uint64_t started_us


cdef class EntryPath:
    """Drives Raft and the log. It calls back into consensus for everything that is rare:

    before()              reads, lease requests or membership requests are waiting
    on_role(state)        this member's role or the leader has changed
    answer_reads(states)  reads have got their commit index
    refuse(proposals)     the disk has no space for these proposals
    """

    cdef readonly Replication node
    cdef readonly LogEnd wal
    cdef SharedCounters counters
    cdef ApplierLink applier
    cdef Proposals proposals
    cdef object loop, members, snapshots, kept, disk, leases, membership
    cdef object before, on_role, answer_reads, refuse
    cdef readonly list in_flight        # of Writing
    cdef bint quick                     # the last sync took less than QUICK_US
    cdef public size_t small_bytes
    cdef set unreachable                # members whose bulk connection dropped a message

    def __init__(self, Replication node not None, LogEnd wal not None,
                 SharedCounters counters not None, loop, Proposals proposals not None, members,
                 ApplierLink applier not None, snapshots, kept, disk, leases, membership,
                 before, on_role, answer_reads, refuse):
        self.node = node
        self.wal = wal
        self.counters = counters
        self.loop = loop
        self.proposals = proposals
        self.members = members
        self.applier = applier
        self.snapshots = snapshots
        self.kept = kept
        self.disk = disk
        self.leases = leases
        self.membership = membership
        self.before = before
        self.on_role = on_role
        self.answer_reads = answer_reads
        self.refuse = refuse
        self.in_flight = []
        self.quick = True
        self.small_bytes = SMALL_BYTES
        self.unreachable = set()

    def on_server(self, server, on_message):
        """Receives from the node's other processes. All but proposals go to `on_message`."""
        cdef tuple m
        for message in server.receive():
            m = <tuple> message
            if <int> m[1] == PROPOSED:
                self.proposals.add(m[0], m[2])
            else:
                on_message(message)

    # --- a turn ---------------------------------------------------------------------------------

    def turn(self):
        """Ends a turn: proposes one entry, then handles everything that Raft has ready."""
        cdef Replication node = self.node
        cdef ApplierLink applier = self.applier
        reads = node.reads
        if reads.waiting or reads.remote or self.leases.requests.open or self.membership.requests:
            self.before()
        if self.proposals.waiting:
            if node.role_number == LEADER:
                if not self.in_flight or self.proposals.bytes >= <size_t> GROUP_COMMIT_BYTES:
                    self.propose()
            elif node.leader:
                self.forward()
        applier.on_applied(self.counters.load(COUNTER_APPLIED))
        self.take_readies()
        if self.snapshots.claimed:
            self.snapshots.turn_ended()
        applier.feed(self.wal, node.log.handed_applying)

    cpdef take_readies(self):
        """Handles Readies until Raft has no more."""
        while (ready := self.node.ready()) is not None:
            self.handle(ready)

    # --- proposals ------------------------------------------------------------------------------

    cpdef propose(self):
        """On a leader, merges the waiting proposals into one entry."""
        cdef Proposals proposals = self.proposals
        cdef list taken, batches
        cdef size_t size = 0
        if not self.disk.has_ample_space or proposals.bytes > SMALL_BYTES:
            self.refuse(self.disk.take_refused(proposals))
        taken = proposals.first(ENTRY_BYTES)
        if not taken or self.node.transferee:
            return   # they wait until the transfer of leadership has ended
        batches = [batch for _, batch in taken]
        for batch in batches:
            size += <size_t> len(batch)
        if not self.wal.reserve_space(size):
            proposals.drop(len(taken))
            self.refuse(taken)
            return
        try:
            self.node.propose(batches[0] if len(batches) == 1 else merge(batches))
        except ProposalRefusedError:
            return
        if ARMED:
            hit("proposed")
        proposals.drop(len(taken))
        if self.leases.proposed:
            self.leases.proposed_to_log(batches)
        if proposals.waiting:
            self.loop.turn_within(0)

    cdef forward(self):
        """On a follower, sends the proposals of its own gateways to the leader, once."""
        cdef Proposals proposals = self.proposals
        proposals.on_gone(REMOTE)
        while proposals.waiting:
            batches = [batch for _, batch in proposals.first(ENTRY_BYTES)]
            proposals.drop(len(batches))
            try:
                self.node.propose(batches[0] if len(batches) == 1 else merge(batches))
            except ProposalRefusedError:
                proposals.drop(len(proposals.waiting))   # the gateways will propose them again

    # --- messages -------------------------------------------------------------------------------

    cpdef send(self, list messages):
        """Sends Raft messages to other members. A message is dropped if its queue is full."""
        cdef bint bulk
        net = self.members.net
        for message in messages:
            bulk = (<tuple> message)[0] in BULK
            to = (<tuple> message)[1]
            queued = net is not None and net.send(to, MESSAGE, encode_message(message), not bulk)
            if bulk and not queued:
                self.unreachable.add(to)

    def on_message(self, frame):
        """Passes another member's message to Raft. Errors: PeerError; LogLostError is fatal."""
        cdef Replication node = self.node
        message = decode_message(frame.payload)
        if message.sender != frame.sender:
            raise DecodeError(f"it sent a message as member {message.sender:x}")
        if message.type == PROPOSE and node.role_number == LEADER:
            for entry in message.entries:
                check_forwarded(entry.data)
                self.proposals.add(REMOTE, entry.data)
        elif message.type != SNAPSHOT or self.snapshots.may_step(message):
            node.step(message)

    # --- Ready ----------------------------------------------------------------------------------

    cdef handle(self, Ready ready):
        """Carries out one Ready, in the order that raft/__init__.py prescribes."""
        node, applier = self.node, self.applier
        if ready.soft_state is not None:
            self.on_role(ready.soft_state)
        self.counters.store(
            COUNTER_COMMIT, node.log.handed_applying | (SOLE_FLAG if node.sole_voter else 0))
        if ready.messages:
            self.send(ready.messages)
        if ready.committed is not None and ready.entries and applier.deferred:
            # The applier gets the committed entry now, so that it doesn't wait for the next sync.
            applier.feed(self.wal, node.log.handed_applying)
        if ready.needs_persist:
            self.persist(ready)
        if ready.snapshot_requests:
            self.snapshots.want(ready.snapshot_requests)
        while self.unreachable:
            node.report_unreachable(self.unreachable.pop())
        if ready.read_states:
            self.answer_reads(ready.read_states)

    cdef persist(self, Ready ready):
        """Writes a Ready to the log, and offers its entries to the applier's feed."""
        cdef ApplierLink applier = self.applier
        cdef list entries = ready.entries
        cdef size_t size = 0
        cdef bint small
        if ready.snapshot is not None:
            self.snapshots.save(ready.number, ready.snapshot)
        for entry in entries:
            size += <size_t> len((<tuple> entry)[3])
        small = size <= self.small_bytes
        self.write(ready, small)
        if entries:
            applier.offer(entries, small)
        if size and self.members.net is not None:
            self.kept.on_appended(ready.entries[0][0], size)

    cpdef write(self, Ready ready, bint small):
        """Starts to write a Ready.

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
            if writing.messages:
                self.send(writing.messages)
        if writing is None:
            return
        self.quick = (self.node.sole
                      or <uint64_t> self.loop.clock_us() - writing.started_us < QUICK_US)
        self.node.on_persisted(writing.number)
        if ARMED:
            hit("persisted")
        if self.snapshots.installing is not None:
            self.snapshots.on_durable(writing.number)
