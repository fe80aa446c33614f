"""Admission, which every client request passes. See admission.pyx."""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode._core.auth.grants cimport Grants
from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.shared.codes cimport CODE_RAISED, USER_UNKNOWN, USER_UNRESOLVED, Code
from kvnode._core.shared.counters cimport SharedCounters
from kvnode._core.storage.store cimport Status


cdef inline bint is_unresolved(uint32_t user) noexcept:
    """Whether the credentials are unknown here, possibly because this member's database lags."""
    return USER_UNRESOLVED <= user < USER_UNKNOWN


cdef class Admission:
    cdef SharedCounters counters
    cdef Grants grants
    cdef uint64_t revision  # of the last snapshot
    cdef readonly bint auth_enabled  # in the last snapshot
    cdef public dict logins
    cdef dict names  # users by the common name of their certificate
    cdef public object user_of
    cdef public object newest

    cpdef int use_snapshot(self, RangeReader reader) except -1
    cdef int follow_epoch(self) except -1
    cpdef Code admit(self, uint32_t user, int need) except CODE_RAISED
    cdef Code admit_credentials(self, uint32_t user, int need) except CODE_RAISED
    cdef Code admit_read(
        self, RangeReader reader, uint32_t user, kv_slice key, kv_slice end
    ) noexcept
    cdef Code admit_request(
        self, RangeReader reader, uint32_t user, int kind, kv_slice body
    ) noexcept
    cdef Status admit_lease(
        self, RangeReader reader, uint32_t user, int64_t lease, bint write, Code *code
    ) noexcept
    cdef uint32_t identify(self, bytes token, bytes name) noexcept
    cdef uint32_t user_of_name(self, bytes name) noexcept
    cdef uint32_t resolve(self, bytes token, bytes name) noexcept
