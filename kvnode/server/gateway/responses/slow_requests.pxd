# distutils: language = c++
"""Reports the reads and writes that took too long. See slow_requests.pyx."""

from libc.stdint cimport uint64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.shared.codes cimport CODE_OK, Code
from kvnode.server.gateway.admission.request_reports cimport RequestReports
from kvnode.server.gateway.context.request_handle cimport RequestHandle
from kvnode.server.gateway.memory.accounts cimport MemoryAccounts

cdef enum:
    NO_START = 0


cdef class SlowRequests:
    cdef MemoryAccounts accounts
    cdef uint64_t threshold_ns
    cdef object report
    cdef public uint64_t room  # how many more are reported
    cdef public uint64_t missed  # those that got no line
    cdef readonly RequestReports reports
    cdef bint for_slow_log, for_request_log  # who wants the request that last took a line

    cdef inline bint is_slow(self, const RequestHandle *ref, uint64_t now_ns) noexcept:
        return now_ns > ref.arrived_us * 1000 + self.threshold_ns

    # A quick test that doesn't touch the request's account.
    cdef inline bint may_report(
        self, const RequestHandle *ref, Code code, uint64_t now_ns
    ) noexcept:
        if ref.arrived_us == 0:
            return False
        return self.is_slow(ref, now_ns) or self.reports.may_want(code != CODE_OK)

    # Returns whether to call `note` for a request that is answered at `now_ns`. A request that
    # gets no line is counted as missed.
    cdef inline bint try_take_report(
        self, const RequestHandle *ref, Code code, uint64_t now_ns
    ) except -1:
        return self.may_report(ref, code, now_ns) and self.try_take_lines(ref, code, now_ns)

    cdef bint try_take_lines(self, const RequestHandle *ref, Code code, uint64_t now_ns) except -1
    cdef int note_refusal(
        self, const RequestHandle *ref, int kind, kv_slice body, Code code
    ) except -1

    cdef int note(
        self,
        const RequestHandle *ref,
        int kind,
        kv_slice body,
        Code code,
        uint64_t response_bytes,
        uint64_t queued_ns,
        uint64_t started_ns,
    ) except -1
