# distutils: language = c++
"""Turns the results of proposed writes into their responses. See open_writes.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libcpp.set cimport set as ordered_set
from libcpp.unordered_map cimport unordered_map
from libcpp.vector cimport vector

from kvnode._core.codec.envelope cimport ResultGroup
from kvnode._core.shared.codes cimport Code
from kvnode.server.gateway.context.request_handle cimport RequestHandle
from kvnode.server.gateway.memory.accounts cimport MemoryAccounts
from kvnode.server.gateway.responses.responses cimport ResponseWriter, ResponseWriters
from kvnode.server.gateway.writes.compaction_waiters cimport CompactionWaiters

# What is left of a sealed proposal.
cdef struct ProposalTotals:
    uint32_t left  # unanswered groups
    uint64_t size
    int scans

# The clients that wait for the results of one group.
cdef struct GroupSlot:
    uint32_t number
    uint32_t count  # of requests; 0 if the slot is free
    uint64_t proposal
    uint64_t sequence  # in the gateway's own session; 0 for a client's session
    uint64_t since_ns  # when its proposal was started
    bint counted_as_failed  # so the metrics and the slow-request log ignore its results
    RequestHandle single  # if count is 1
    RequestHandle *many  # otherwise


cdef inline RequestHandle *requests_of(GroupSlot *slot) noexcept:
    return slot.many if slot.many != NULL else &slot.single


cdef class GroupSlots:
    cdef GroupSlot *table
    cdef uint32_t mask  # the size of the table, minus 1
    cdef uint32_t next_number
    cdef uint32_t used

    cdef GroupSlot *add(self, const RequestHandle *refs, uint32_t count) except NULL
    cdef inline GroupSlot *find(self, uint32_t number) noexcept:
        cdef GroupSlot *slot = &self.table[number & self.mask]
        return slot if slot.count and slot.number == number else NULL
    cdef void remove(self, GroupSlot *slot) noexcept
    cdef int grow(self) except -1
    cdef int list_used(self, vector[GroupSlot *] &used_slots) except -1


cdef class OpenWrites:
    cdef:
        ResponseWriters writers
        MemoryAccounts accounts
        CompactionWaiters compactions
        GroupSlots slots
        unordered_map[uint64_t, ProposalTotals] proposals
        dict batches  # their bytes, by number
        list finished  # the numbers of proposals that are fully answered
        ordered_set[uint64_t] own_open  # unanswered sequences of the gateway's own session
        uint64_t incarnation  # tells this gateway process from earlier ones
        uint8_t format  # in force
        int64_t response_max  # in bytes; a larger response is replaced with APPLIED
        readonly bint session_ended  # the gateway's session has expired, so nothing is executed
        readonly uint64_t sealed_bytes  # of the sealed proposals that are not finished
        int sealed_scans  # in those proposals

    cdef int check(
        self, uint64_t unsealed, uint32_t unsealed_groups, vector[RequestHandle] &ungrouped
    ) except -1
    cdef int add_proposal(self, uint64_t number, bytes batch, uint32_t groups, int scans) except -1
    cdef void set_format(self, uint8_t format) noexcept
    cdef int settle(
        self, RequestHandle *ref, Code code, int state, const uint8_t *p, size_t n
    ) except -1
    cdef int answer_group(
        self, GroupSlot *slot, ResultGroup *group, uint64_t last_resent, uint64_t now_ns
    ) except -1
    cdef int maybe_note_end(
        self, GroupSlot *slot, uint32_t item, Code code, size_t size, uint64_t now_ns
    ) except -1
    cdef int note_end(self, GroupSlot *slot, uint32_t item, Code code, size_t size) except -1
    cdef int end_slot(self, GroupSlot *slot) except -1
    cdef int fail(self, const unsigned char[::1] batch, Code code, ResponseWriter writer) except -1
