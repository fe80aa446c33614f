# distutils: language = c++
"""Turns a gateway's writes into proposals, and their results into responses. See proposer.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libcpp.set cimport set as ordered_set
from libcpp.unordered_map cimport unordered_map
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_arena, kv_buf
from kvnode._core.admission.memory_accounts cimport MemoryAccounts, Account, Origin, Waiting
from kvnode._core.admission.admission cimport Admission
from kvnode._core.codec.envelope cimport EnvelopeRequest
from kvnode._core.gateway.compaction_waiters cimport CompactionWaiters
from kvnode._core.gateway.read_queue cimport ReadQueue
from kvnode._core.gateway.responses cimport RequestHandle, ResponseWriter, ResponseWriters
from kvnode._core.shared.counters cimport SharedCounters

# The clients that wait for the results of one group.
cdef struct Slot:
    uint32_t number
    uint32_t count  # of requests; 0 if the slot is free
    uint64_t proposal
    uint64_t sequence  # in the gateway's own session; 0 for a client's session
    uint64_t since_ns  # when its proposal was started; 0 once it was counted as failed
    RequestHandle one  # if count is 1
    RequestHandle *many  # otherwise

cdef struct Proposal:
    uint32_t left  # unanswered groups
    uint64_t size
    int scans


cdef class Proposer:
    cdef:
        ResponseWriters writers
        MemoryAccounts accounts
        ReadQueue queue
        Admission admission
        ResponseWriter own
        CompactionWaiters freed
        SharedCounters counters
        Slot *slots
        uint32_t slot_mask
        uint32_t slot_next
        uint32_t slots_used
        unordered_map[uint64_t, Proposal] proposals
        dict batches  # their bytes, by number
        list finished
        ordered_set[uint64_t] own_open  # unanswered sequences of the gateway's own session
        list sealed  # (number, bytes) of complete proposals
        kv_buf batch
        uint32_t batch_groups
        readonly uint8_t format  # the format to write, which all members can read
        vector[RequestHandle] own_refs
        kv_buf own_body
        kv_arena arena
        kv_buf grant  # a completed LeaseGrantRequest
        uint64_t lease_seed
        int64_t lease_ttl_min
        uint64_t member
        uint64_t incarnation
        uint64_t own_session
        uint64_t own_sequence
        uint64_t proposal_next
        uint64_t since_ns  # when the current proposal was started
        uint64_t max_request
        uint64_t max_batch
        uint64_t soft_bytes
        int64_t max_txn_ops
        int64_t response_max
        int scans_max
        int open_scans  # in all unanswered writes
        int batch_scans  # those in the current proposal
        bint scans_wait  # a write is waiting for open_scans to fall, and none may overtake it
        int closed  # requests are refused with this code, unless it is 0
        bint closed_to_all  # including serializable reads and Python's own
        readonly bint session_ended  # the own session has expired, so nothing is executed
        readonly uint64_t open_bytes
        uint64_t delete_bytes_max  # 0 without a memory limit

    # Queues a key-value request, or returns the CODE_* that the caller must refuse it with.
    # Returns CODE_UNKNOWN_KIND for all other kinds.
    cdef int take(
        self, const RequestHandle *ref, int kind, const Origin *origin, const uint8_t *p, size_t n
    ) except -1
    # Returns the size of all unanswered requests: proposed writes, queued writes and reads.
    cdef uint64_t held_bytes(self) noexcept nogil
    cdef bint add_write(
        self,
        RequestHandle ref,
        int kind,
        const Origin *origin,
        const uint8_t *p,
        size_t n,
        int scans,
    ) except -1
    cdef int settle(
        self, RequestHandle *ref, int code, int state, const uint8_t *p, size_t n
    ) except -1
    cdef int add_own(self, const RequestHandle *ref, const EnvelopeRequest *request) except -1
    cdef int complete_grant(self, const uint8_t **p, size_t *n) except -1
    cdef int64_t new_lease(self) noexcept nogil
    cdef Slot *new_slot(self) except NULL
    cdef Slot *find_slot(self, uint32_t number) noexcept
    cdef size_t open_group(
        self, const RequestHandle *refs, uint32_t count, Origin origin, uint8_t flags
    ) except 0
    cdef int close_own(self) except -1
    cdef int seal(self) except -1
    cdef int note_slow(self, Slot *slot, uint32_t item, int code, size_t size) except -1
    cdef int end_slot(self, Slot *slot) except -1
    cdef int fail(self, const unsigned char[::1] batch, int code, ResponseWriter writer) except -1
