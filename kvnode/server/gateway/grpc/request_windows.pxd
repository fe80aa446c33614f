# distutils: language = c++
"""Flow control for the requests of one HTTP/2 connection. See request_windows.pyx."""

from libc.stdint cimport int32_t, int64_t
from libcpp.set cimport set as ordered_set

from kvnode.net.nghttp2 cimport nghttp2_session
from kvnode.server.gateway.grpc.call_queue cimport CallQueue
from kvnode.server.gateway.grpc.stream_state cimport Stream
from kvnode.server.gateway.memory.accounts cimport Account, MemoryAccounts

# The incomplete messages of one size class.
cdef cppclass Uploads:
    int64_t reserved  # the sum over their streams
    ordered_set[int32_t] waiting  # the ids of the streams that wait for their client's others


cdef class RequestWindows:
    cdef MemoryAccounts accounts
    cdef Account *account
    cdef nghttp2_session *session
    cdef object request_write
    cdef Uploads small, large
    cdef int in_pool_queue  # the number of streams that wait for the pool
    cdef int64_t total  # the connection's window
    cdef int32_t initial  # the window that a stream starts with
    cdef bint was_closed  # `initial` has been 0, and nghttp2 may still apply that

    cdef void attach(self, nghttp2_session *session) noexcept
    cdef void close(self) noexcept
    cdef void begin(self, Stream *stream, int64_t data_bytes) noexcept
    cdef int extend(self, Stream *stream) except -1
    cdef void widen(self, Stream *stream, int64_t n) noexcept
    cdef void end_reservation(self, Stream *stream) noexcept
    cdef int reserve(self) except -1
    cdef int reserve_oldest(self, Uploads *uploads, int64_t room) except -1
    cdef void open_window(self, Stream *stream) noexcept
    cdef void resize(self, Stream *first, CallQueue queue) noexcept
    cdef void set_initial(self, Stream *first, int32_t initial) noexcept
    cdef int check(self, Stream *first) except -1
