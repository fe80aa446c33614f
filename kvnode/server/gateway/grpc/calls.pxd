# distutils: language = c++
"""The interface between gRPC methods and the streams that carry their calls. See calls.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.shared.codes cimport Code
from kvnode.server.gateway.memory.pools cimport Reservation

cdef enum:
    PREFIX_BYTES = 5

    GRPC_OK = 0
    GRPC_CANCELLED = 1
    GRPC_UNKNOWN = 2
    GRPC_INVALID_ARGUMENT = 3
    GRPC_DEADLINE_EXCEEDED = 4
    GRPC_RESOURCE_EXHAUSTED = 8
    GRPC_UNIMPLEMENTED = 12
    GRPC_INTERNAL = 13
    GRPC_UNAVAILABLE = 14
    GRPC_CODES = 17

# Identifies a stream. Later streams reuse the number with a higher reuse count.
cdef struct CallHandle:
    uint32_t number
    uint32_t reuse_count

# Reference-counted bytes that several streams send.
cdef struct SharedBytes:
    uint32_t refs
    uint32_t n
    uint32_t sends  # the streams that have queued it; it is charged while there is one
    uint8_t pool  # where it is charged
    uint8_t data[1]

cdef SharedBytes *shared_new(size_t n) except NULL
cdef void shared_drop(SharedBytes *shared) noexcept
cpdef tuple status_of(Code code)


cdef class CallTransport:
    cdef bint alive(self, CallHandle call) noexcept
    cdef uint32_t account(self, CallHandle call) noexcept
    cdef uint32_t user(self, CallHandle call) noexcept
    cdef uint64_t take_start(self, CallHandle call) noexcept
    cdef int report_message(self, CallHandle call, kv_slice body, Code code) except -1
    cdef void charge(self, CallHandle call, int64_t n) noexcept
    cdef int64_t request_space(self, CallHandle call) noexcept
    cdef int64_t request_chunk(self, CallHandle call, int64_t n, int64_t bytes_max) except -1
    cdef bint request_shared(self, CallHandle call, int64_t n, bint is_queued) except -1
    cdef void end_output(self, CallHandle call) noexcept
    cdef void cover(self, CallHandle call, Reservation *reservation) noexcept
    cdef kv_buf *begin_message(self, CallHandle call) except NULL
    cdef int end_message(self, CallHandle call) except -1
    cdef int undo_message(self, CallHandle call) except -1
    cdef int send_shared(
        self, CallHandle call, const uint8_t *head, size_t n, SharedBytes *tail
    ) except -1
    cdef int begin_long(self, CallHandle call, uint64_t n) except -1
    cdef int add_long(self, CallHandle call, const uint8_t *p, size_t n) except -1
    cdef int finish(self, CallHandle call, int grpc_status, bytes text) except -1
    cdef int finish_code(self, CallHandle call, Code code, bint streaming=*) except -1
    cdef bint flush(self) except? True


cdef class MethodHandler:
    cdef int on_open(self, CallHandle call, int method) except -1
    cdef int on_message(self, CallHandle call, int method, const uint8_t *p, size_t n) except -1
    cdef int on_half_close(self, CallHandle call, int method) except -1
    cdef int on_gone(self, CallHandle call, int method) except -1
    cdef int on_space(self, CallHandle call, int method) except -1
