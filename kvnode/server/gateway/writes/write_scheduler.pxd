# distutils: language = c++
"""Decides when a valid write is proposed. See write_scheduler.pyx."""

from libc.stdint cimport uint64_t
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_arena, kv_slice
from kvnode._core.codec.request_checks cimport RequestShape
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode._core.storage.store cimport STATUS_RAISED, Status
from kvnode.server.gateway.admission.admission cimport Admission
from kvnode.server.gateway.context.deadlines cimport Deadlines
from kvnode.server.gateway.context.request_handle cimport RequestHandle, SessionPosition, WaitReason
from kvnode.server.gateway.memory.accounts cimport Account, MemoryAccounts, WaitingRequest
from kvnode.server.gateway.memory.pools cimport Reservation
from kvnode.server.gateway.reads.read_queue cimport ReadQueue
from kvnode.server.gateway.responses.responses cimport ResponseWriters
from kvnode.server.gateway.watches.watch_index cimport InterestIndex
from kvnode.server.gateway.writes.proposer cimport Proposer, Write
from kvnode.server.gateway.writes.write_shares cimport WriteShares

cdef struct Refusal:
    RequestHandle ref
    Code code


cdef class WriteScheduler:
    cdef:
        Proposer proposer
        ResponseWriters writers
        MemoryAccounts accounts
        Deadlines deadlines
        WriteShares shares
        ReadQueue reads
        Admission admission
        InterestIndex watched
        kv_arena arena
        uint64_t delete_bytes_max  # 0 without a memory limit
        int scans_max
        bint scans_wait  # a write is waiting for the open scans to end, and no scan may overtake it
        readonly uint64_t held_clients  # clients that the write window has stopped in this turn
        uint64_t window_sharers  # the same for the last turn; they divide the window
        double overtaken_until  # later writes can have passed those that arrived until then

    cdef uint64_t held_bytes(self) noexcept nogil
    cdef Code submit(
        self,
        const RequestHandle *ref,
        int kind,
        const SessionPosition *position,
        kv_slice body,
        const RequestShape *shape,
        uint64_t value_bytes_max,
    ) except CODE_RAISED
    cdef bint has_cap(self, const Account *client, double arrived_at) noexcept
    cdef int propose(self, const Write *write, double arrived_at) except -1
    cdef bint is_overdue(self, const Account *client, double arrived_at) noexcept
    cdef double hold_until(self, double deadline, double arrived_at) noexcept
    cdef double final_deadline(
        self, const Account *client, double deadline, double arrived_at
    ) noexcept
    cdef WaitReason why_wait(
        self, const Write *write, Reservation *response, double hold_until
    ) except *
    cdef bint fits_window(self, const Account *client, size_t n, double hold_until) noexcept
    cdef void record_wait(self, WaitingRequest *waiting, WaitReason reason) noexcept
    cpdef publish_share(self)
    cdef bint has_write_waiting_for_scans(self) noexcept
    cdef bint release_writes(
        self, Account *account, uint64_t until, vector[Refusal] &refusals
    ) except -1
    cdef bint release_client(
        self, Account *account, int queue, uint64_t until, vector[Refusal] &refusals
    ) except -1
    cdef bint release_request(self, WaitingRequest *waiting, int queue) except -1
    cdef bint set_aside(self, Account *account, int queue) noexcept
    cdef Status charge_estimate(self, WaitingRequest *waiting, Code *code) except STATUS_RAISED
    cdef Status continue_estimate(self, WaitingRequest *waiting, Code *code) except STATUS_RAISED
