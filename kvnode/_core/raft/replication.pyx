"""Log replication: the path of every entry from proposal to commit, on leaders and followers.

The subclasses in kvnode/raft add elections, membership, reads and snapshots. They define the
methods that this file calls but does not define.

A proposal only appends to the log. APPENDs are built in `ready`, so all proposals of one turn share
one message per follower, which is sent in parallel with the leader's own write. Finding where two
logs diverge takes one round trip per term, not per entry. A rejection names the follower's last
entry that could be in the leader's log, and the leader continues from its own last entry that could
be in the follower's (`RaftLog.last_not_above`).

Invariants, asserted:
 P3 No member acknowledges more than was sent: match <= last.
 R4 A leader commits by counting replicas only if the entry at the quorum's index is of its term.
"""

from kvnode._core.raft.log cimport Mark
from kvnode._core.raft.progress cimport PROBE, REPLICATE, SNAPSHOT, release_up_to

from kvnode._core.raft import types
from kvnode._core.raft.errors import (
    CompactedError, MessageError, OverloadedError, TransferringError,
)
from kvnode._core.raft.types import HardState, Message, Role, SoftState

cdef enum:
    ENTRY_NORMAL = 0
    APPEND = 1
    APPEND_RESPONSE = 2
    CONTEXT_COMMIT = 2
    # Fields of a message.
    TYPE = 0
    TO = 1
    SENDER = 2
    TERM = 3
    INDEX = 4
    LOG_TERM = 5
    COMMIT = 6
    ENTRIES = 7
    REJECT = 8
    CONTEXT = 10

assert (Role.FOLLOWER, Role.LEADER, types.ENTRY_NORMAL) == (FOLLOWER, LEADER, ENTRY_NORMAL)
assert (types.APPEND, types.APPEND_RESPONSE, types.CONTEXT_COMMIT) == (
    APPEND, APPEND_RESPONSE, CONTEXT_COMMIT)
assert Message._fields[:11] == (
    "type", "to", "sender", "term", "index", "log_term", "commit", "entries", "reject", "hint",
    "context",
)

cdef tuple ROLES = tuple(Role)
# Bypasses the constructor of a named tuple, which is slow Python code.
cdef object new_tuple = tuple.__new__


cdef class Replication:
    """The state and methods of a node that are needed for every entry."""

    def __init__(self, config, RaftLog log not None, reads):
        hard_state = config.hard_state
        self.id = config.id
        self.term = self.durable_term = self.term_handed = hard_state.term
        self.vote = self.durable_vote = self.vote_handed = hard_state.vote
        self.durable_commit = self.commit_handed = hard_state.commit
        self.log = log
        self.reads = reads
        self.configuration = config.configuration
        self.configuration_index = self.configuration_handed = config.configuration_index
        self.progress = {}
        self.uncommitted = []
        self.forwarding = []
        self.messages = []
        self.messages_after_persist = []
        self.snapshot_requests = []
        self.message_bytes_max = config.message_bytes_max
        self.uncommitted_bytes_max = config.uncommitted_bytes_max
        self.tail_bytes_max = config.tail_bytes_max

    @property
    def role(self):
        return ROLES[self.role_number]

    @role.setter
    def role(self, int role_number):
        self.role_number = role_number

    cpdef bint is_voter(self):
        return self.id in self.configuration.voters

    # Sending.

    cpdef send(self, message):
        """Queue a message to be sent as soon as the current term is durable."""
        if self.durable_term == self.term:
            self.messages.append(message)
        else:
            self.messages_after_persist.append(message)

    cpdef send_after_persist(self, message):
        """Queue a message to be sent once all of the current state is durable."""
        self.messages_after_persist.append(message)

    cdef int replicate(self) except -1:
        """Send every follower the entries it lacks, as far as its window allows.

        A new commit index travels with those entries. It gets an APPEND of its own only if it
        covers the whole log, because otherwise a higher one is about to follow.
        """
        cdef Progress progress
        cdef uint64_t last = self.log.last_index, committed = self.log.committed
        for member, progress in self.progress.items():
            if progress.state == SNAPSHOT:
                continue
            while not progress.paused and (progress.next <= last or progress.state == PROBE):
                if not self.send_append(member, progress):
                    break
            if progress.state == REPLICATE and committed == last \
                    and progress.sent_commit < min(committed, progress.match):
                self.send_append(member, progress, CONTEXT_COMMIT)
        return 0

    cpdef bint send_append(self, member, Progress progress, int context=0) except -1:
        """Send one APPEND, and return whether it carried entries.

        It is empty if the window is full or there are no new entries. If the entries have been
        compacted, a snapshot is requested instead. A probe is repeated until it is answered, which
        takes long on a slow link. So it carries no entry but the empty one that starts the term.
        """
        cdef RaftLog log = self.log
        cdef uint64_t previous = progress.next - 1, log_term
        entries = ()
        try:
            log_term = log.term(previous)
            if progress.state == REPLICATE:
                if progress.next <= log.last_index and not progress.window_full():
                    entries = log.entries(progress.next, self.message_bytes_max)
            elif progress.next == self.term_first_index:
                entries = log.entries(progress.next, 0)[:1]
            elif progress.next < min(log.tail_first, <uint64_t> log.storage.first_index):
                raise CompactedError(f"entry {progress.next} is no longer in the log")
        except CompactedError:
            # An unresponsive member would not receive the snapshot either.
            if progress.recent_active:
                progress.become_snapshot()
                self.snapshot_requests.append(member)
            return False
        self.send(new_tuple(Message, (
            APPEND, member, self.id, self.term, previous, log_term, log.committed, entries, False,
            0, 0 if entries else context, 0, None,
        )))
        progress.sent(len(entries), previous + <size_t> len(entries), data_bytes(entries))
        progress.sent_commit = max(progress.sent_commit, log.committed)
        return len(entries) > 0

    # Responses on the leader.

    cpdef on_append_response(self, message):
        """Handle a follower's acknowledgement or rejection of an APPEND or a snapshot."""
        cdef tuple m = <tuple> message
        cdef RaftLog log = self.log
        cdef uint64_t index = m[INDEX]
        member = m[SENDER]
        cdef Progress progress = self.progress[member]
        progress.recent_active = True
        progress.known_commit = max(progress.known_commit, <uint64_t> m[COMMIT])
        if m[REJECT]:
            self.on_rejection(message, progress)
            return
        if index > log.last_index:
            raise MessageError(f"P3: {member} acknowledged {index}, never sent")
        cdef bint advanced = progress.maybe_update(index)
        if not advanced and not (progress.state == PROBE and progress.match == index):
            return
        if progress.state == PROBE:
            progress.become_replicate()
        elif progress.state == REPLICATE:
            progress.acknowledged(index)
        elif progress.match + 1 >= <uint64_t> log.storage.first_index:
            progress.become_probe()
            progress.become_replicate()
        if advanced:
            self.maybe_commit()
        if self.transferee == <uint64_t> member and progress.match == log.last_index:
            self.send_timeout_now(member)

    def on_rejection(self, message, Progress progress):
        """Probe again at the last position where the two logs can match."""
        probe_at = message.hint
        if message.log_term:
            probe_at, _ = self.log.last_not_above(message.hint, message.log_term)
        if progress.maybe_decrease(message.index, probe_at):
            self.send_append(message.sender, progress)

    # Committing.

    cpdef uint64_t reached(self, tuple voters) except? 0:
        """Return the highest index that is durable on a majority."""
        cdef list values = []
        for member in voters:
            if member == self.id:
                values.append(self.log.persisted)
            else:
                values.append((<Progress> self.progress[member]).match)
        values.sort()
        return values[(len(values) - 1) // 2]

    cpdef maybe_commit(self):
        """Commit the entries that are durable on a quorum. Repeat if that changes the quorum."""
        cdef RaftLog log = self.log
        cdef uint64_t index
        while self.role_number == LEADER:
            index = log.persisted if self.sole else self.reached(self.configuration.voters)
            if index <= log.committed or log.term(index) != self.term:
                return
            assert index >= self.term_first_index, "R4: counted an older term's entry"
            self.commit_to(index)

    cpdef commit_to(self, uint64_t index):
        """Raise the commit index, and enact the configuration changes that it covers."""
        cdef RaftLog log = self.log
        log.commit_to(index)
        if log.changes and <uint64_t> log.changes[0][0] <= log.committed:
            self.enact_committed()
        self.uncommitted_bytes -= release_up_to(self.uncommitted, index)

    def forget_uncommitted(self):
        """Reset the count of uncommitted bytes after a change of role."""
        self.uncommitted.clear()
        self.uncommitted_bytes = 0

    # The follower's side.

    cpdef on_leader_contact(self, uint64_t leader):
        """Record a message from the leader of this term, and reset the election timer."""
        if self.leader != leader:
            assert not self.leader, f"R2: {self.leader} leads this term"
            self.leader = leader
            self.draw_election_ticks()   # an early campaign may have shortened the timeout
        self.election_elapsed = 0

    cpdef on_append(self, message):
        """Append the entries, and acknowledge them once they are durable (R5).

        A CONTEXT_COMMIT message gets a response only if it does not match the log. With single
        writes there is one such message per entry, so responses would double the leader's work.
        """
        cdef tuple m = <tuple> message
        cdef RaftLog log = self.log
        cdef uint64_t index = m[INDEX], last
        if self.withheld:
            return
        if index < log.committed:
            self.acknowledge(m[SENDER], log.committed)
        elif log.matches(index, m[LOG_TERM]):
            last = index + <size_t> len(m[ENTRIES])
            if last != index:
                log.append_from(m[ENTRIES])
            last_committed = min(<uint64_t> m[COMMIT], last)
            if last_committed > log.committed:
                self.commit_to(last_committed)
            if m[CONTEXT] != CONTEXT_COMMIT:
                self.acknowledge(m[SENDER], last)
        else:
            hint, term = log.last_not_above(index, m[LOG_TERM])
            self.send_to(
                m[SENDER], APPEND_RESPONSE, index=index, log_term=term, reject=True, hint=hint)

    cpdef acknowledge(self, leader, uint64_t index):
        """Acknowledge the entries up to `index` as soon as they are durable."""
        response = new_tuple(Message, (
            APPEND_RESPONSE, leader, self.id, self.term, index, 0, self.durable_commit, (), False,
            0, 0, 0, None,
        ))
        if index <= self.log.persisted:
            self.send(response)
        else:
            self.send_after_persist(response)

    # Input.

    def propose(self, bytes data not None):
        """Append `data` as one entry, and return its (index, term).

        A follower forwards the data and returns (0, 0), so the outcome shows only in the log.
        ProposalRefusedError means that the data was neither appended nor sent.
        """
        cdef size_t size = <size_t> len(data)
        if self.role_number != LEADER:
            return self.forward(data)
        if self.transferee or not (self.sole or self.is_voter()):
            raise TransferringError(f"leadership is going to member {self.transferee}")
        if self.uncommitted_bytes and self.uncommitted_bytes + size > self.uncommitted_bytes_max:
            raise OverloadedError(f"{self.uncommitted_bytes} bytes are appended and not committed")
        cdef uint64_t index = self.log.append_own(self.term, ENTRY_NORMAL, data)
        self.uncommitted.append((index, size))
        self.uncommitted_bytes += size
        return index, self.term

    def step(self, message):
        """Handle a peer's message. After MessageError it was ignored. LogLostError is fatal."""
        cdef tuple m = <tuple> message
        cdef int kind = m[TYPE]
        if m[TO] != self.id or kind not in types.MESSAGE_TYPES:
            raise MessageError(f"message of type {kind} for {m[TO]}, not {self.id}")
        if kind == APPEND:
            check_append(m)
        if <uint64_t> m[TERM] != self.term and not self.step_term(message):
            return
        if kind == APPEND and self.role_number == FOLLOWER:
            self.on_leader_contact(m[SENDER])
            self.on_append(message)
        elif kind == APPEND_RESPONSE and self.role_number == LEADER:
            if m[SENDER] in self.progress:
                self.on_append_response(message)
                if not self.is_voter():
                    self.maybe_step_down()
        else:
            self.step_other(message)

    def on_persisted(self, uint64_t number):
        """Report that all Readies up to `number` are durable. Call it only after the fsync."""
        assert number <= self.ready_number, "L6: persisted a Ready that was not handed out"
        cdef Mark mark = self.log.persisted_to(number)
        if mark is None:
            return
        self.durable_commit = mark.commit
        if mark.term != self.durable_term or mark.vote != self.durable_vote:
            self.durable_term = mark.term
            self.durable_vote = mark.vote
            self.on_vote_durable()
        if self.role_number == LEADER:
            self.maybe_commit()
        self.trim()

    def on_applied(self, uint64_t index):
        """Report that the state machine has applied all entries up to `index`."""
        assert index <= self.log.handed_applying, "L5: applied an entry that was not handed out"
        self.log.applied = max(self.log.applied, index)

    cdef int trim(self) except -1:
        cdef uint64_t keep_after = self.log.persisted
        cdef Progress progress
        for progress in self.progress.values():
            if progress.match < keep_after and progress.state == REPLICATE:
                keep_after = progress.match
        return self.log.trim(keep_after, self.tail_bytes_max)

    # Output.

    @property
    def released(self):
        """The index up to which the state machine may apply, as of the last Ready."""
        return self.log.handed_applying

    @property
    def sole_voter(self):
        """Whether no other member can commit, so that reads need only this leader's commit index.

        It turns False as soon as a configuration change is appended, before the change is sent.
        """
        cdef uint64_t committed = self.log.committed
        return (
            self.sole and self.role_number == LEADER and committed >= self.term_first_index
            and self.pending_configuration_index <= committed
        )

    def ready(self):
        """Return the next Ready, or None if there is nothing to persist, send or apply."""
        cdef RaftLog log = self.log
        cdef Mark mark
        reads = self.reads
        if self.forwarding:
            self.send_forwarded()
        if reads.waiting or reads.remote or reads.forwarded:
            self.advance_reads()
        if self.progress and not self.quiet:
            self.replicate()
            if log.tail:
                self.trim()
        if not self.has_work():
            return None
        cdef Ready ready = Ready()
        ready.entries = log.take_unhanded() if log.handed != log.last_index else []
        ready.entry_bytes = data_bytes(ready.entries)
        ready.committed = log.take_appliable()
        if log.snapshot is not self.snapshot_handed:
            self.snapshot_handed = ready.snapshot = log.snapshot   # None once it is durable
        if self.configuration_index != self.configuration_handed or ready.snapshot is not None:
            self.configuration_handed = self.configuration_index
            ready.configuration = (self.configuration_index, self.configuration)
        if self.term != self.term_handed or self.vote != self.vote_handed \
                or ready.configuration is not None \
                or (ready.entries and log.committed != self.commit_handed):
            ready.hard_state = new_tuple(HardState, (self.term, self.vote, log.committed))
            self.term_handed = self.term
            self.vote_handed = self.vote
            self.commit_handed = log.committed
        # The Ready takes over even the empty lists, so that it never changes afterwards.
        ready.messages, self.messages = self.messages, []
        ready.messages_after_persist, self.messages_after_persist = self.messages_after_persist, []
        ready.read_states, reads.answered = reads.answered, []
        ready.snapshot_requests, self.snapshot_requests = self.snapshot_requests, []
        cdef bint writes = bool(ready.entries) or ready.hard_state is not None
        if ready.messages_after_persist and not writes and not log.in_flight:
            ready.messages.extend(ready.messages_after_persist)   # everything is already durable
            ready.messages_after_persist = []
        ready.needs_persist = writes or bool(ready.messages_after_persist)
        if ready.needs_persist:
            self.ready_number += 1
            ready.number = self.ready_number
            mark = Mark()
            mark.number, mark.last, mark.commit = self.ready_number, log.handed, self.commit_handed
            mark.term, mark.vote, mark.tick = self.term, self.vote, self.now
            log.in_flight.append(mark)
        if self.leader != self.leader_handed or self.role_number != self.role_handed:
            self.leader_handed, self.role_handed = self.leader, self.role_number
            ready.soft_state = SoftState(self.leader, self.role)
        if ready.needs_persist or ready.committed is not None or ready.messages \
                or ready.soft_state is not None or ready.read_states or ready.snapshot_requests:
            return ready
        return None

    cdef bint has_work(self):
        """Check cheaply whether a Ready may have content. The last one of each turn has none."""
        cdef RaftLog log = self.log
        return (
            len(self.messages) > 0 or len(self.messages_after_persist) > 0
            or log.handed != log.last_index or log.handed_applying < log.committed
            or self.term != self.term_handed or self.vote != self.vote_handed
            or self.configuration_index != self.configuration_handed
            or log.snapshot is not self.snapshot_handed or len(self.snapshot_requests) > 0
            or self.leader != self.leader_handed or self.role_number != self.role_handed
            or bool(self.reads.answered)
        )


cdef size_t data_bytes(entries) except? 0:
    cdef size_t size = 0
    for entry in entries:
        size += <size_t> len((<tuple> entry)[3])
    return size


cdef int check_append(tuple m) except -1:
    """Raise MessageError unless the entries follow (index, log_term) and have valid terms."""
    cdef uint64_t index = m[INDEX], term = m[LOG_TERM], entry_term
    for entry in m[ENTRIES]:
        index += 1
        entry_term = (<tuple> entry)[1]
        if <uint64_t> (<tuple> entry)[0] != index or entry_term < term:
            raise MessageError(f"APPEND from {m[SENDER]}: entry {entry[0]} out of order")
        term = entry_term
    if term > <uint64_t> m[TERM]:
        raise MessageError(f"APPEND from {m[SENDER]}: entry newer than its term")
    return 0
