"""The outcomes of requests. See tally.pyx."""

from libc.stdint cimport int32_t, int64_t

from kvnode._core.bytes.buf cimport kv_buf


cdef enum:
    UNKNOWN_LATENCY = -1


cdef class Tally:
    cdef readonly int64_t start_ns  # when the warm-up ends
    cdef kv_buf samples
    cdef dict errors

    cdef void end_warm_up_by(self, int64_t time_ns) noexcept
    cdef void succeed(self, int32_t operation, int64_t now, int64_t latency, int32_t keys) noexcept
    cdef int fail(self, int operation, int64_t now, str text, int64_t count=*) except -1
    cdef int give_up(
        self, int operation, int64_t now, int64_t waited, str text, int32_t count=*
    ) except -1
    cdef int report_wrong(self, int operation, str text) except -1
