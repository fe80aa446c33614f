# distutils: language = c++
"""Flow control for the requests of one HTTP/2 connection. See request_windows.pyx."""

from libc.stdint cimport int32_t, int64_t
from libcpp.set cimport set as ordered_set

from kvnode.net.nghttp2 cimport nghttp2_session
from kvnode.server.gateway.grpc.call_queue cimport CallQueue
from kvnode.server.gateway.grpc.stream_state cimport Stream
from kvnode.server.gateway.memory.accounts cimport AccountHolder

cdef enum:
    STREAM_WINDOW = 1048576


cdef class RequestWindows:
    cdef AccountHolder holder
    cdef int64_t reserved  # the sum over the connection's streams
    cdef ordered_set[int32_t] waiting  # the ids of the streams that wait for a reservation
    cdef int64_t total  # the connection's window
    cdef int32_t initial  # the window that a stream starts with
    cdef bint was_closed  # `initial` has been 0, and nghttp2 may still apply that

    cdef void begin(self, nghttp2_session *session, Stream *stream, int64_t data_bytes) noexcept
    cdef int extend(self, nghttp2_session *session, Stream *stream) except -1
    cdef void end_reservation(self, Stream *stream) noexcept
    cdef void reserve(self, nghttp2_session *session) noexcept
    cdef void resize(self, nghttp2_session *session, Stream *first, CallQueue queue) noexcept
    cdef void set_initial(self, nghttp2_session *session, Stream *first, int32_t initial) noexcept
    cdef int check(self, Stream *first) except -1
