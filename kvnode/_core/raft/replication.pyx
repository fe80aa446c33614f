"""Raft's half that every entry passes: from a proposal to the commit, on leaders and on followers.

Caller: `kvnode.raft.state.Raft` is built on it and adds what decides: elections, members, reads,
snapshots (the methods called here that are not defined here). There is no other way for an entry.

Proposals only append; APPENDs are made when a Ready is taken, so all that one turn of the caller's
loop proposed travels in one message a follower, and goes out beside the leader's own write. How far
a follower is behind is found with one round trip a term in doubt, not one an entry: a refusal
carries the follower's newest entry that can be in the leader's log at all, and the leader answers
with its own newest that can be in the follower's (`RaftLog.last_not_above`).

Invariants, asserted:
 P3 nobody acknowledges beyond what was sent: match <= last.
 R4 a leader commits by counting only where the entry at the quorum's index is of its own term.
"""

from libc.stdint cimport uint64_t

from kvnode._core.raft.log cimport Mark, RaftLog
from kvnode._core.raft.progress cimport PROBE, REPLICATE, SNAPSHOT, Progress
from kvnode._core.raft.ready cimport Ready

from kvnode.raft import types
from kvnode.raft.errors import CompactedError, MessageError, OverloadedError, TransferringError
from kvnode.raft.types import HardState, Message, Role, SoftState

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
# A named tuple's own constructor is interpreted.
cdef object new_tuple = tuple.__new__


cdef class Replication:
    """Everything of a member that entries need."""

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
        """What this member is at the moment."""
        return ROLES[self.part]

    @role.setter
    def role(self, int part):
        self.part = part

    cpdef bint is_voter(self):
        return self.id in self.configuration.voters or self.id in self.configuration.outgoing

    # Sending.

    cpdef send(self, message):
        """Queue what depends on nothing but the term."""
        if self.durable_term == self.term:
            self.messages.append(message)
        else:
            self.messages_after_persist.append(message)

    cpdef send_after_persist(self, message):
        """Queue what depends on all that is known now."""
        self.messages_after_persist.append(message)

    cdef int replicate(self) except -1:
        """At each Ready: send every follower what it lacks and its window allows."""
        cdef Progress progress
        cdef uint64_t last = self.log.last_index, committed = self.log.committed
        self.commits_untold = False
        for member, one in self.progress.items():
            progress = <Progress> one
            if progress.state == SNAPSHOT:
                continue
            if self.commits_held and self.entries_held and progress.spare \
                    and progress.state == REPLICATE:
                self.commits_untold |= progress.next <= last or progress.sent_commit < committed
                continue
            while not progress.paused and (progress.next <= last or progress.state == PROBE):
                if not self.send_append(member, progress):
                    break
            if progress.state == REPLICATE \
                    and progress.sent_commit < min(committed, progress.match):
                if self.commits_held:
                    self.commits_untold = True
                else:
                    self.send_append(member, progress, CONTEXT_COMMIT)
        return 0

    cpdef bint send_append(self, member, Progress progress, int context=0) except -1:
        """Send one APPEND, empty if the window is full or nothing is new; ask for a snapshot if
        what the member needs is gone. False: nothing left that would bring the member further now.
        """
        cdef RaftLog log = self.log
        cdef uint64_t previous = progress.next - 1, log_term
        cdef size_t size = 0
        entries = ()
        try:
            log_term = log.term(previous)
            if progress.next <= log.last_index \
                    and not (progress.state == REPLICATE and progress.window_full()):
                entries = log.entries(progress.next, self.message_bytes_max)
        except CompactedError:
            # A member that does not answer would not take the snapshot either.
            if progress.recent_active:
                progress.become_snapshot()
                self.snapshot_requests.append(member)
            return False
        for entry in entries:
            size += <size_t> len((<tuple> entry)[3])
        self.send(new_tuple(Message, (
            APPEND, member, self.id, self.term, previous, log_term, log.committed, entries, False,
            0, 0 if entries else context, 0, None,
        )))
        progress.sent(len(entries), previous + <size_t> len(entries), size)
        progress.sent_commit = max(progress.sent_commit, log.committed)
        return len(entries) > 0

    # What a leader makes of its followers' answers.

    cpdef on_append_response(self, message):
        """A follower has taken, or refused, an APPEND or a snapshot."""
        cdef tuple m = <tuple> message
        cdef RaftLog log = self.log
        cdef uint64_t index = m[INDEX]
        cdef bint news
        member = m[SENDER]
        cdef Progress progress = self.progress[member]
        progress.recent_active = True
        progress.known_commit = max(progress.known_commit, <uint64_t> m[COMMIT])
        if m[REJECT]:
            self.on_refusal(message, progress)
            return
        if index > log.last_index:
            raise MessageError(f"P3: {member} acknowledged {index}, never sent")
        news = progress.maybe_update(index)
        if not news and not (progress.state == PROBE and progress.match == index):
            return
        if progress.state == PROBE:
            progress.become_replicate()
        elif progress.state == REPLICATE:
            progress.acknowledged(index)
        elif progress.match + 1 >= <uint64_t> log.storage.first_index:
            progress.become_probe()
            progress.become_replicate()
        if news:
            progress.spare = index <= log.committed
            self.maybe_commit()
        if self.transferee == <uint64_t> member and progress.match == log.last_index:
            self.hand_over(member)

    def on_refusal(self, message, Progress progress):
        """An APPEND did not fit: goes back to where the logs may agree."""
        probe_at = message.hint
        if message.log_term:
            probe_at, _ = self.log.last_not_above(message.hint, message.log_term)
        if progress.maybe_decrease(message.index, probe_at):
            if progress.state == REPLICATE:
                progress.become_probe()
            self.send_append(message.sender, progress)

    # Committing.

    cpdef uint64_t reached(self, tuple voters) except? 0:
        """What a majority of `voters` has durably; the greatest number without voters."""
        cdef list values = []
        if not voters:
            return <uint64_t> -1
        for member in voters:
            if member == self.id:
                values.append(self.log.persisted)
            else:
                values.append((<Progress> self.progress[member]).match)
        values.sort()
        return values[(len(values) - 1) // 2]

    cpdef maybe_commit(self):
        """Commit what a quorum has made durable, again for each configuration that this enacts."""
        cdef RaftLog log = self.log
        cdef uint64_t index
        while self.part == LEADER:
            index = log.persisted
            if not self.sole:
                index = min(self.reached(self.configuration.voters),
                            self.reached(self.configuration.outgoing))
            if index <= log.committed or log.term(index) != self.term:
                return
            if index < self.term_first_index:
                raise AssertionError("R4: counted an older term's entry")
            self.commit_to(index)

    cpdef commit_to(self, uint64_t index):
        """Raise the commit index and do what depends on it."""
        cdef RaftLog log = self.log
        cdef size_t done = 0
        log.commit_to(index)
        if log.changes and <uint64_t> log.changes[0][0] <= log.committed:
            self.enact_committed()
        for last, size in self.uncommitted:
            if <uint64_t> last > index:
                break
            self.uncommitted_bytes -= <size_t> size
            done += 1
        if done:
            del self.uncommitted[:done]
        if self.part == LEADER and self.configuration.auto_leave:
            self.maybe_leave_joint()

    def forget_uncommitted(self):
        """Another leader, or none: nobody counts them here."""
        self.uncommitted.clear()
        self.uncommitted_bytes = 0

    # The follower's side.

    cpdef hear_leader(self, uint64_t leader):
        """Something of the term's leader has come."""
        if self.leader != leader:
            if self.leader:
                raise AssertionError(f"R2: {self.leader} leads this term")
            self.leader = leader
            self.draw_election_ticks()   # they may be those of a leader that was gone
        self.election_elapsed = 0

    cpdef on_append(self, message):
        """Take the entries, answer when they are durable (R5).

        A message that only tells the commit index (CONTEXT_COMMIT) is answered only if it does not
        fit. There is one for each single entry, and an answer would double the leader's work.
        """
        cdef tuple m = <tuple> message
        cdef RaftLog log = self.log
        cdef uint64_t index = m[INDEX], last
        if self.withheld:
            return
        if index < log.committed:
            self.acknowledge(m[SENDER], log.committed)
            return
        if log.matches(index, m[LOG_TERM]):
            last = index + <size_t> len(m[ENTRIES])
            if last != index:
                log.append_from(m[ENTRIES])
            last_committed = min(<uint64_t> m[COMMIT], last)
            if last_committed > log.committed:
                self.commit_to(last_committed)
            if m[CONTEXT] != CONTEXT_COMMIT:
                self.acknowledge(m[SENDER], last)
            return
        hint, hint_term = log.last_not_above(index, m[LOG_TERM])
        self.send(Message(
            APPEND_RESPONSE, m[SENDER], self.id, self.term, index, hint_term, reject=True,
            hint=hint,
        ))

    cpdef acknowledge(self, leader, uint64_t index):
        """This member has all up to `index`, or will when it is durable."""
        answer = new_tuple(Message, (
            APPEND_RESPONSE, leader, self.id, self.term, index, 0, self.durable_commit, (), False,
            0, 0, 0, None,
        ))
        if index <= self.log.persisted:
            self.send(answer)
        else:
            self.send_after_persist(answer)

    # Ways in.

    def propose(self, bytes data not None):
        """Append `data` as one entry; where it will stand if its term's leader commits it.

        On a follower the bytes go to the leader and the answer is (0, 0): what becomes of them is
        seen in the log. ProposalRefusedError: not appended, not sent.
        """
        cdef size_t size = <size_t> len(data)
        cdef uint64_t index
        if self.part != LEADER:
            return self.forward(data)
        if self.transferee or not (self.sole or self.is_voter()):
            raise TransferringError(f"leadership is going to member {self.transferee}")
        if self.uncommitted_bytes and self.uncommitted_bytes + size > self.uncommitted_bytes_max:
            raise OverloadedError(f"{self.uncommitted_bytes} bytes are appended and not committed")
        index = self.log.append_own(self.term, ENTRY_NORMAL, data)
        self.uncommitted.append((index, size))
        self.uncommitted_bytes += size
        return index, self.term

    def step(self, message):
        """Take a peer's message. MessageError: it was nonsense and ignored; LogLostError: fatal."""
        cdef tuple m = <tuple> message
        cdef int kind = m[TYPE]
        if m[TO] != self.id or kind not in types.MESSAGE_NAMES:
            raise MessageError(f"message of type {kind} for {m[TO]}, not {self.id}")
        if kind == APPEND:
            check_append(m)
        if <uint64_t> m[TERM] != self.term and not self.step_term(message):
            return
        if kind == APPEND and self.part == FOLLOWER:
            self.hear_leader(m[SENDER])
            self.on_append(message)
        elif kind == APPEND_RESPONSE and self.part == LEADER:
            if m[SENDER] in self.progress:
                self.on_append_response(message)
                if not self.is_voter():
                    self.maybe_step_down()
        else:
            self.step_other(message)

    def on_persisted(self, uint64_t number):
        """All of Ready `number` and before is durable. Durability: after the fsync, not earlier."""
        cdef Mark mark
        if number > self.ready_number:
            raise AssertionError("L6: acknowledged what was not handed out")
        mark = self.log.persisted_to(number)
        if mark is None:
            return
        self.durable_commit = mark.commit
        if mark.term != self.durable_term or mark.vote != self.durable_vote:
            self.durable_term = mark.term
            self.durable_vote = mark.vote
            self.on_vote_durable()
        if self.part == LEADER:
            self.maybe_commit()
        self.trim()

    def on_applied(self, uint64_t index):
        """The state machine has applied all up to `index`."""
        if index > self.log.handed_applying:
            raise AssertionError("L5: applied what was not handed out")
        self.log.applied = max(self.log.applied, index)

    cdef int trim(self) except -1:
        cdef uint64_t keep_after = self.log.persisted
        cdef Progress progress
        for one in self.progress.values():
            progress = <Progress> one
            if progress.match < keep_after and progress.state == REPLICATE:
                keep_after = progress.match
        return self.log.trim(keep_after, self.tail_bytes_max)

    # The way out.

    @property
    def released(self):
        """The state machine may apply up to here, as the last Ready said."""
        return self.log.handed_applying

    @property
    def sole_voter(self):
        """Whether this leader's commit index alone answers reads: no other member can commit.

        False as soon as a change of configuration is appended, before it leaves with a Ready.
        """
        cdef uint64_t committed = self.log.committed
        return (
            self.sole and self.part == LEADER and committed >= self.term_first_index
            and self.pending_configuration_index <= committed
        )

    def ready(self):
        """What there is to persist, send and apply; None if nothing."""
        cdef RaftLog log = self.log
        cdef Mark mark
        cdef Ready ready
        cdef list entries = []
        cdef bint persists
        reads = self.reads
        if self.forwarding:
            self.send_forwarded()
        if reads.waiting or reads.remote or reads.forwarded:
            self.advance_reads()
        if self.progress and not self.quiet:
            self.replicate()
            if log.tail:
                self.trim()
        else:
            self.commits_untold = False
        if not self.has_news():
            return None
        ready = Ready()
        if log.handed != log.last_index:
            entries = log.take_unhanded()
        ready.entries = entries
        committed = log.take_appliable()
        ready.committed = committed
        if log.snapshot is not self.snapshot_handed:
            self.snapshot_handed = ready.snapshot = log.snapshot   # or None: it is installed
        if self.configuration_index != self.configuration_handed or ready.snapshot is not None:
            self.configuration_handed = self.configuration_index
            ready.configuration = (self.configuration_index, self.configuration)
        if self.term != self.term_handed or self.vote != self.vote_handed \
                or ready.configuration is not None \
                or (entries and log.committed != self.commit_handed):
            ready.hard_state = new_tuple(HardState, (self.term, self.vote, log.committed))
            self.term_handed = self.term
            self.vote_handed = self.vote
            self.commit_handed = log.committed
        self.take_messages(ready)
        persists = bool(entries or ready.hard_state is not None or ready.messages_after_persist)
        ready.needs_persist = persists
        if persists:
            self.ready_number += 1
            ready.number = self.ready_number
            mark = Mark()
            mark.number, mark.last, mark.commit = self.ready_number, log.handed, self.commit_handed
            mark.term, mark.vote, mark.tick = self.term, self.vote, self.now
            log.in_flight.append(mark)
        if self.leader != self.leader_handed or self.part != self.part_handed:
            self.leader_handed, self.part_handed = self.leader, self.part
            ready.soft_state = SoftState(self.leader, self.role)
        # The lists are given away, also the empty ones: they would be filled later.
        ready.read_states, reads.answered = reads.answered, []
        ready.snapshot_requests, self.snapshot_requests = self.snapshot_requests, []
        if persists or committed is not None or ready.messages or ready.soft_state is not None \
                or ready.read_states or ready.snapshot_requests:
            return ready
        return None

    cdef bint has_news(self):
        """Whether a Ready could say anything. Every turn ends with one that could not."""
        cdef RaftLog log = self.log
        return (
            len(self.messages) > 0 or len(self.messages_after_persist) > 0
            or log.handed != log.last_index or log.handed_applying < log.committed
            or self.term != self.term_handed or self.vote != self.vote_handed
            or self.configuration_index != self.configuration_handed
            or log.snapshot is not self.snapshot_handed or len(self.snapshot_requests) > 0
            or self.leader != self.leader_handed or self.part != self.part_handed
            or bool(self.reads.answered)
        )

    cdef int take_messages(self, Ready ready) except -1:
        cdef list now = self.messages, later = self.messages_after_persist
        self.messages = []
        if later:
            self.messages_after_persist = []
            if not ready.entries and ready.hard_state is None and not self.log.in_flight:
                now.extend(later)   # all is durable already
                later = []
        else:
            later = []
        ready.messages = now
        ready.messages_after_persist = later
        return 0


cdef int check_append(tuple m) except -1:
    """Raise MessageError unless the entries continue (index, log_term) and end at the term."""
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
