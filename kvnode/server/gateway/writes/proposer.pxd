# distutils: language = c++
"""Batches a gateway's writes into proposals. See proposer.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.codec.envelope cimport EnvelopeRequest
from kvnode._core.shared.counters cimport SharedCounters
from kvnode.server.gateway.context.deadlines cimport Deadlines
from kvnode.server.gateway.context.request_handle cimport (
    RequestHandle,
    ResponseMemory,
    SessionPosition,
)
from kvnode.server.gateway.memory.accounts cimport MemoryAccounts
from kvnode.server.gateway.responses.responses cimport ResponseWriter, ResponseWriters
from kvnode.server.gateway.writes.compaction_waiters cimport CompactionWaiters
from kvnode.server.gateway.writes.open_writes cimport OpenWrites

# A valid write. It owns none of the memory that it points to.
cdef struct Write:
    const RequestHandle *ref
    int kind
    const SessionPosition *position  # NULL if its protocol has no sessions
    kv_slice body
    int scans  # as `write_scheduler` counts them
    double deadline
    ResponseMemory response_memory
    uint32_t response_bytes  # to reserve there


cdef class Proposer:
    cdef:
        ResponseWriters writers
        MemoryAccounts accounts
        readonly Deadlines deadlines
        ResponseWriter own  # answers the requests that the gateway's Python code makes
        CompactionWaiters compactions
        SharedCounters counters
        readonly OpenWrites open_writes
        list sealed  # (number, bytes, deadline) of complete proposals
        kv_buf batch  # the proposal that is being built; sealing completes it
        uint32_t batch_groups
        double batch_deadline
        readonly uint8_t format  # the format to write, which all members can read
        vector[RequestHandle] own_refs  # the next group of the gateway's own session
        kv_buf own_body  # the encoded requests of that group
        kv_buf grant  # a completed LeaseGrantRequest
        uint64_t lease_seed  # the state of the generator of lease ids
        int64_t lease_ttl_min  # in seconds; 0 until `complete_grants` is called
        uint64_t member
        uint64_t incarnation  # tells this gateway process from earlier ones
        uint64_t own_session  # 0 until it is registered
        uint64_t own_sequence  # for the next group of that session
        uint64_t proposal_next  # the number of the current proposal
        uint64_t since_ns  # when the current proposal was started
        uint64_t soft_bytes  # PROPOSAL_BYTES_SOFT (invariant 3)
        int batch_scans  # in the current proposal

    # Returns the size of the current proposal.
    cdef inline uint64_t unsealed_bytes(self) noexcept nogil:
        return self.own_body.n + (self.batch.n if self.batch_groups else 0)
    # These two count the current proposal, and the sealed ones that are not finished.
    cdef inline uint64_t open_bytes(self) noexcept nogil:
        return self.open_writes.sealed_bytes + self.unsealed_bytes()
    cdef inline int open_scans(self) noexcept nogil:
        return self.open_writes.sealed_scans + self.batch_scans
    cdef uint64_t own_window_used(self) noexcept nogil
    cdef uint64_t held_bytes(self) noexcept nogil
    cdef int add_write(self, const Write *write) except -1
    cdef int use_deadline(self, double deadline) except -1
    cdef int add_own(self, const RequestHandle *ref, const EnvelopeRequest *request) except -1
    cdef int complete_grant(self, const uint8_t **p, size_t *n) except -1
    cdef int64_t new_lease(self) noexcept nogil
    cdef size_t open_group(
        self, const RequestHandle *refs, uint32_t count, SessionPosition position, uint8_t flags
    ) except 0
    cdef int close_own(self) except -1
    cdef int seal(self) except -1
