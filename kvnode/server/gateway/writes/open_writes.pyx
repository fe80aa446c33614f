# distutils: language = c++
"""Remembers which clients wait for proposed writes, and turns the results into their responses.

A gateway sends writes to the Raft log in request groups, and their results come back later from
another process, the applier. Meanwhile a group slot holds the handles by which the group's requests
are answered. A group carries its slot's number through the Raft log, and the applier copies it into
the results. One proposal holds the groups that are sent together (`proposer`).

APPLIED is the error for a write that was executed, but whose response can't be delivered.

Invariants:
  1. Numbers count up, so a late or repeated result finds no slot.
  2. A slot is at its number modulo the size of the table. Numbers whose slot is in use are skipped.
  3. The table is at most half full.
  4. Every proposed request gets exactly one response, unless its client is gone.

envelope.pyx describes the layout of groups and results.
"""

from collections import Counter

from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy, memset

from kvnode._core.bytes.buf cimport kv_rd, kv_rd_init
from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.codec.envelope cimport (
    ENVELOPE_FORMAT_FIRST,
    STATE_REFUSED,
    EnvelopeRequest,
    RequestGroup,
    RequestResult,
    ResultGroup,
    envelope_next_group,
    envelope_next_request,
    envelope_read_head,
    envelope_requests,
    res_next,
    res_next_group,
    res_results,
)
from kvnode._core.codec.field_numbers cimport TAG_TXN_RESPONSE_SUCCEEDED
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.meters cimport Counter as MetricCounter, meter_now_ns
from kvnode._core.shared.request_meters cimport meter_response
from kvnode.server.gateway.memory.accounts cimport NODE_ACCOUNT
from kvnode.server.gateway.memory.pools cimport Reservation
from kvnode.server.gateway.responses.slow_requests cimport NO_START

from kvnode._core.shared import metrics
from kvnode._core.shared.refusals import report_dropped_response
from kvnode.base.errors import DecodeError
from kvnode.base.limits import COMPACTION_WORK, RESPONSE_BYTES_MAX
from kvnode.base.versions import FORMAT_FREE_PASSES

cdef enum:
    FIRST_SLOTS = 256  # few, because even a light load touches every slot in turn

cdef bytes UPGRADE_ADVICE = b"format 3 allows more, after `kvnode upgrade finish`"
cdef MetricCounter PROPOSALS_FAILED = metrics.PROPOSALS_FAILED


cdef GroupSlot *new_table(size_t size) except NULL:
    cdef GroupSlot *table = <GroupSlot *> calloc(size, sizeof(GroupSlot))
    if table == NULL:
        raise MemoryError
    return table


cdef class GroupSlots:
    """The slots of one gateway, by number."""

    def __cinit__(self):
        self.table = new_table(FIRST_SLOTS)
        self.mask = FIRST_SLOTS - 1
        self.next_number = 1

    def __dealloc__(self):
        cdef size_t i
        if self.table != NULL:
            for i in range(<size_t> self.mask + 1):
                free(self.table[i].many)
            free(self.table)

    cdef GroupSlot *add(self, const RequestHandle *refs, uint32_t count) except NULL:
        """Returns a new slot with a copy of the handles. Pointers to other slots become invalid."""
        if self.used * 2 > self.mask:
            self.grow()
        while self.table[self.next_number & self.mask].count:
            self.next_number += 1
        cdef GroupSlot *slot = &self.table[self.next_number & self.mask]
        if count == 1:
            slot.single = refs[0]
        else:
            slot.many = <RequestHandle *> malloc(count * sizeof(RequestHandle))
            if slot.many == NULL:
                raise MemoryError
            memcpy(slot.many, refs, count * sizeof(RequestHandle))
        slot.number = self.next_number
        slot.count = count
        slot.counted_as_failed = False
        self.next_number += 1
        self.used += 1
        return slot

    cdef void remove(self, GroupSlot *slot) noexcept:
        free(slot.many)
        slot.many = NULL
        slot.count = 0
        self.used -= 1

    cdef int grow(self) except -1:
        cdef uint32_t i
        cdef uint32_t mask = self.mask * 2 + 1
        cdef GroupSlot *grown = new_table(<size_t> mask + 1)
        for i in range(self.mask + 1):
            if self.table[i].count:
                grown[self.table[i].number & mask] = self.table[i]
        free(self.table)
        self.table = grown
        self.mask = mask
        return 0

    cdef int list_used(self, vector[GroupSlot *] &used_slots) except -1:
        """Finds the slots in use, newest first, and asserts invariants 2 and 3. For tests."""
        cdef uint32_t age = 0
        cdef GroupSlot *slot
        assert self.used * 2 <= self.mask + 1
        while used_slots.size() < self.used:
            assert age <= self.mask, "fewer slots are in use than are counted"
            age += 1
            slot = &self.table[(self.next_number - age) & self.mask]
            if slot.count:
                assert self.find(slot.number) == slot
                used_slots.push_back(slot)
        return 0


cdef size_t summary_bytes(const uint8_t *p, size_t n) noexcept nogil:
    """Returns how much of a response goes with APPLIED: its header and `succeeded`."""
    cdef size_t size = min(n, 2 + <size_t> p[1]) if n > 1 else 0  # a header is under 128 bytes
    if size + 2 <= n and p[size] == TAG_TXN_RESPONSE_SUCCEEDED and p[size + 1] == 1:
        size += 2
    return size


cdef int count_applier_work(
    MemoryAccounts accounts, const RequestHandle *ref, const RequestResult *result
) except -1:
    """Adds a write's work to its client's load. It takes nothing from the gateway's turn."""
    cdef uint64_t work = result.work
    if result.kind == KIND_COMPACT and result.code == CODE_OK:
        work += <uint64_t> COMPACTION_WORK
    return accounts.load.add_work(&accounts.of(ref).client, ref.user, work) if work else 0


cdef void count_failed(GroupSlot *slot, const RequestGroup *group) noexcept nogil:
    """Counts the requests of a group as failed, unless that has been done already."""
    cdef uint64_t took = meter_now_ns() - slot.since_ns
    cdef uint32_t left
    cdef EnvelopeRequest request
    cdef kv_rd reader
    if slot.counted_as_failed:
        return
    envelope_requests(group, &reader, &left)
    while envelope_next_request(&reader, &left, &request) == ITEM_READ:
        meter_response(request.kind, failed=True, ns=took, times=1)
    PROPOSALS_FAILED.add(slot.count)
    slot.counted_as_failed = True


cdef class OpenWrites:
    """The writes that a gateway has proposed, and not answered yet. `writers` get the responses."""

    def __cinit__(
        self, ResponseWriters writers not None, CompactionWaiters compactions not None, incarnation
    ):
        self.writers = writers
        self.accounts = writers.accounts
        self.compactions = compactions
        self.incarnation = incarnation
        self.response_max = RESPONSE_BYTES_MAX
        self.slots = GroupSlots()
        self.format = ENVELOPE_FORMAT_FIRST
        self.batches = {}
        self.finished = []

    cdef int check(
        self, uint64_t unsealed, uint32_t unsealed_groups, vector[RequestHandle] &ungrouped
    ) except -1:
        """Asserts that the totals match the slots and proposals. For tests.

        The arguments describe the proposal that is being built: its number, the count of its
        groups, and its requests that are in no group yet.
        """
        cdef vector[GroupSlot *] slots
        cdef uint32_t i
        cdef uint64_t size = 0
        cdef int scans = 0
        groups = Counter()  # by proposal
        write_bytes = Counter()  # by account
        sequences = set()
        self.slots.list_used(slots)
        for slot in slots:
            groups[slot.proposal] += 1
            if slot.sequence:
                sequences.add(slot.sequence)
            for i in range(slot.count):
                assert self.accounts.of(requests_of(slot) + i).refs, "a write has lost its account"
                write_bytes[requests_of(slot)[i].account] += requests_of(slot)[i].size
        for ref in ungrouped:
            write_bytes[ref.account] += ref.size
        for account in self.accounts.table:
            assert account.write_bytes == write_bytes[account.number]
        assert sequences == {sequence for sequence in self.own_open}
        assert groups.pop(unsealed, 0) == unsealed_groups
        assert groups.keys() == self.batches.keys()
        assert <size_t> len(groups) == self.proposals.size()
        for entry in self.proposals:
            assert entry.second.left == groups[entry.first]
            size += len(self.batches[entry.first])
            scans += entry.second.scans
        assert self.sealed_bytes == size
        assert self.sealed_scans == scans
        return 0

    cdef int add_proposal(self, uint64_t number, bytes batch, uint32_t groups, int scans) except -1:
        """Records a sealed proposal. Each of its groups must have a slot."""
        self.batches[number] = batch
        self.proposals[number] = ProposalTotals(left=groups, size=len(batch), scans=scans)
        self.sealed_bytes += len(batch)
        self.sealed_scans += scans
        return 0

    cdef void set_format(self, uint8_t format) noexcept:
        self.format = format

    # --- results --------------------------------------------------------------------------------

    def on_results(self, const unsigned char[::1] data not None, uint64_t last_resent=0) -> None:
        """Turns the applier's result groups into responses, which the next flush sends.

        Proposals up to the number `last_resent` may be in the Raft log more than once.
        """
        cdef kv_rd reader
        cdef ResultGroup group
        cdef ItemStatus verdict
        cdef GroupSlot *slot
        cdef uint64_t now = meter_now_ns()
        if data.shape[0] == 0:
            return
        kv_rd_init(&reader, &data[0], data.shape[0])
        while True:
            verdict = res_next_group(&reader, &group)
            if verdict != ITEM_READ:
                break
            # A late or repeated result finds no slot (invariant 1). A result for an earlier gateway
            # process could find a wrong one, so the incarnation must match too.
            slot = self.slots.find(group.slot)
            if slot != NULL and group.incarnation == self.incarnation:
                self.answer_group(slot, &group, last_resent, now)
                self.end_slot(slot)
        if verdict != ITEM_END:
            raise DecodeError("results are not well-formed")

    cdef int answer_group(
        self, GroupSlot *slot, ResultGroup *group, uint64_t last_resent, uint64_t now_ns
    ) except -1:
        cdef kv_rd results
        cdef RequestResult result
        cdef uint32_t left, i = 0
        cdef RequestHandle *refs = requests_of(slot)
        cdef bint refused = group.state == STATE_REFUSED
        cdef Code code
        cdef Code refusal = group.code
        if slot.sequence and group.code == CODE_OUTCOME_UNKNOWN:
            # The applier has evicted the gateway's own session or this outcome, so the gateway must
            # restart. These clients don't know that session, and get an ambiguous error.
            self.session_ended = True
            refusal = CODE_UNAVAILABLE
        elif refused and slot.proposal <= last_resent:
            # A refusal tells the client that its attempt executed nothing. But an earlier copy
            # may have been executed before its outcome was evicted.
            refusal = CODE_UNAVAILABLE
        res_results(group, &results, &left)
        while res_next(&results, &left, &result) == ITEM_READ and i < slot.count:
            self.maybe_note_end(slot, i, result.code, result.body.n, now_ns)
            code = refusal if refused else result.code
            # From FORMAT_FREE_PASSES on, a Txn may do more work, so an upgrade could help. The body
            # of this refusal becomes a detail in the text of the client's error.
            if code == CODE_TOO_MUCH_WORK and result.kind == KIND_TXN:
                if self.format < FORMAT_FREE_PASSES:
                    result.body = slice_of(UPGRADE_ADVICE)
            count_applier_work(self.accounts, &refs[i], &result)
            self.settle(&refs[i], code, group.state, result.body.p, result.body.n)
            i += 1
            if not slot.counted_as_failed:
                # Only a request without a result counts as failed, not one that returns an error.
                meter_response(result.kind, failed=False, ns=now_ns - slot.since_ns, times=1)
        # The remaining requests have no result.
        code = refusal if refused else CODE_UNAVAILABLE
        while i < slot.count:
            self.maybe_note_end(slot, i, code, size=0, now_ns=now_ns)
            self.settle(&refs[i], code, group.state, NULL, 0)
            i += 1
        return 0

    cdef int settle(
        self, RequestHandle *ref, Code code, int state, const uint8_t *p, size_t n
    ) except -1:
        """Ends a write and sends its response."""
        cdef Reservation reservation
        self.accounts.end_write(ref)
        if <int64_t> n <= self.accounts.limits.small or ref.account == NODE_ACCOUNT:
            return self.writers.of(ref).respond(ref, code, state, p, n)
        cdef ResponseWriter writer = self.writers.of(ref)
        if not writer.alive(ref):
            return 0  # its account may be gone too
        memset(&reservation, 0, sizeof(reservation))
        if <int64_t> n > self.response_max or not self.accounts.hold_response(&reservation, ref, n):
            # The write was executed, but its response is too large to hold.
            report_dropped_response()
            return writer.respond(ref, CODE_APPLIED, state, p, summary_bytes(p, n))
        writer.cover(ref, &reservation)
        return writer.respond(ref, code, state, p, n)

    cdef int maybe_note_end(
        self, GroupSlot *slot, uint32_t item, Code code, size_t size, uint64_t now_ns
    ) except -1:
        cdef const RequestHandle *ref = requests_of(slot) + item
        if not slot.counted_as_failed and self.writers.slow.try_take_report(ref, code, now_ns):
            self.note_end(slot, item, code, size)
        return 0

    cdef int note_end(self, GroupSlot *slot, uint32_t item, Code code, size_t size) except -1:
        """Finds a write in its proposal, and reports it. Its response has `size` bytes."""
        # The slot has only handles, so the request's kind and body come from the proposal.
        cdef bytes batch = self.batches.get(slot.proposal, b"")
        cdef kv_rd reader, requests
        cdef uint32_t _, groups, left
        cdef RequestGroup group
        cdef EnvelopeRequest request
        kv_rd_init(&reader, <const uint8_t *> batch, len(batch))
        if envelope_read_head(&reader, &groups) != ITEM_READ:
            return 0
        while envelope_next_group(&reader, &groups, &group) == ITEM_READ:
            if group.slot == slot.number:
                envelope_requests(&group, &requests, &left)
                for _ in range(item + 1):
                    envelope_next_request(&requests, &left, &request)
                return self.writers.slow.note(
                    requests_of(slot) + item,
                    request.kind,
                    request.body,
                    code,
                    size,
                    queued_ns=slot.since_ns,
                    started_ns=NO_START,
                )
        return 0

    cdef int end_slot(self, GroupSlot *slot) except -1:
        cdef ProposalTotals *proposal
        if slot.sequence:
            self.own_open.erase(slot.sequence)
        if self.proposals.count(slot.proposal):
            proposal = &self.proposals[slot.proposal]
            proposal.left -= 1
            if proposal.left == 0:
                self.sealed_bytes -= proposal.size
                self.sealed_scans -= proposal.scans
                self.finished.append(slot.proposal)
                self.proposals.erase(slot.proposal)
                del self.batches[slot.proposal]
        self.slots.remove(slot)
        return 0

    def take_finished(self) -> list:
        """Returns the numbers of the proposals that were fully answered since the last call."""
        finished, self.finished = self.finished, []
        return finished

    def is_wanted(self, const unsigned char[::1] batch not None) -> bool:
        """Returns whether any caller still waits for a write in this proposal."""
        cdef kv_rd reader
        cdef uint32_t left = 0, i
        cdef RequestGroup group
        kv_rd_init(&reader, &batch[0], batch.shape[0])
        envelope_read_head(&reader, &left)
        while envelope_next_group(&reader, &left, &group) == ITEM_READ:
            slot = self.slots.find(group.slot)
            if slot == NULL:
                continue
            refs = requests_of(slot)
            for i in range(slot.count):
                if self.writers.of(&refs[i]).alive(&refs[i]):
                    return True
        return False

    def give_up(
        self, const unsigned char[::1] batch not None, Code code, ResponseWriter writer not None
    ) -> None:
        """Answers the clients of `writer` in a proposal with `code`. The proposal stays open, and
        their results are discarded when they arrive."""
        self.fail(batch, code, writer)

    def refuse(self, const unsigned char[::1] batch not None, Code code) -> None:
        """Ends a proposal without its results, and answers its clients with `code`."""
        self.fail(batch, code, writer=None)

    cdef int fail(self, const unsigned char[::1] batch, Code code, ResponseWriter writer) except -1:
        """Does the work of `give_up`, or that of `refuse` if `writer` is None."""
        cdef kv_rd reader
        cdef uint32_t left, i
        cdef RequestGroup group
        cdef GroupSlot *slot
        cdef RequestHandle *refs
        cdef uint64_t now = meter_now_ns()
        kv_rd_init(&reader, &batch[0], batch.shape[0])
        if envelope_read_head(&reader, &left) != ITEM_READ:
            raise DecodeError("not a batch")
        while envelope_next_group(&reader, &left, &group) == ITEM_READ:
            slot = self.slots.find(group.slot)
            if slot == NULL:
                continue  # this group has been answered already
            refs = requests_of(slot)
            failed = False
            for i in range(slot.count):
                if writer is not None:
                    # The handle of a physical compaction names `compactions` as its writer.
                    if self.compactions.original_writer(&refs[i]) != <int> writer.number:
                        continue
                failed = True
                self.maybe_note_end(slot, i, code, size=0, now_ns=now)
                if writer is None:
                    self.settle(&refs[i], code, STATE_REFUSED, NULL, 0)
                else:
                    # The write stays open in its account until its slot ends.
                    self.writers.of(&refs[i]).refuse(&refs[i], code)
            if failed:
                count_failed(slot, &group)
            if writer is None:
                self.end_slot(slot)
        return 0
