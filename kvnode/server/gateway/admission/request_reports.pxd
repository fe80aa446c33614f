# distutils: language = c++
"""Passes ended requests to the request log. See request_reports.pyx."""

from libc.stdint cimport uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.shared.codes cimport Code
from kvnode.server.gateway.memory.accounts cimport Account


cdef class RequestReports:
    cdef object log
    cdef bint wants_all

    cdef inline bint may_want(self, bint failed) noexcept:
        return self.wants_all or (failed and self.log is not None)

    cdef int report(
        self, Account *account, uint32_t user, int kind, kv_slice body, Code code
    ) except -1
    cdef int report_call(
        self, Account *account, uint32_t user, str path, int status, bytes text, uint64_t took_us
    ) except -1
