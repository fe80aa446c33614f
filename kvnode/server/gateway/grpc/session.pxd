# distutils: language = c++
"""The HTTP/2 protocol of one connection. See session.pyx."""

from libc.stdint cimport int32_t, int64_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode.net.nghttp2 cimport nghttp2_frame, nghttp2_session
from kvnode.server.gateway.grpc.call_queue cimport CallQueue
from kvnode.server.gateway.grpc.flood_detector cimport FloodDetector
from kvnode.server.gateway.grpc.ping_acks cimport PingAcks
from kvnode.server.gateway.grpc.python_calls cimport InProcessStreams
from kvnode.server.gateway.grpc.request_headers cimport RequestHeaders
from kvnode.server.gateway.grpc.request_windows cimport RequestWindows
from kvnode.server.gateway.grpc.stream_state cimport Stream
from kvnode.server.gateway.memory.accounts cimport Account, AccountHolder


cdef class SessionOwner:
    cdef bint write_paused  # the transport accepts no more output

    cdef int request_write(self) except -1
    cdef int on_ping_ack(self) except -1
    cdef int on_disconnect(self) except -1


cdef class Http2Session:
    cdef SessionOwner owner  # None after `close`
    cdef nghttp2_session *handle  # NULL after `close`
    cdef InProcessStreams streams
    cdef readonly AccountHolder holder
    cdef Account *account
    cdef bytes name  # the user that the client's certificate names
    cdef readonly object peer
    cdef bint web  # it also serves requests that are not gRPC calls
    cdef Stream *first  # of the linked list of its streams
    cdef size_t stream_count
    cdef object error  # raised in a callback
    cdef bint calls_changed  # the latest input may have affected a call
    cdef bint closing  # further input is ignored
    cdef kv_buf *out  # of the latest `take_frames`
    cdef size_t out_bytes_max
    cdef CallQueue queue
    cdef RequestHeaders headers
    cdef RequestWindows windows
    cdef FloodDetector flood_detector
    cdef PingAcks ping_acks

    cdef bint tick(self, uint64_t now_us) noexcept
    cdef int check(self) except -1
    cdef bint is_finished(self) noexcept
    cdef int close(self) except -1
    cdef inline bint is_closed(self) noexcept:
        return self.handle == NULL

    # --- input ----------------------------------------------------------------------------------

    cdef bint receive(self, kv_slice *unread, uint64_t work_max) except -1
    cdef bint has_work_for_calls(self) noexcept
    cdef bint must_slow_down(self) noexcept
    cdef inline void ignore_input(self) noexcept:
        self.closing = True

    # --- output ---------------------------------------------------------------------------------

    cdef bint submit(self, Stream *stream) noexcept
    cdef bint take_frames(self, kv_buf *out, size_t bytes_max) except -1
    cdef size_t unsent_bytes(self) noexcept
    cdef bint is_awaited(self, Stream *stream, int64_t n) noexcept
    cpdef int reset_stream(self, int32_t stream_id, uint32_t code=*) except -1
    cdef void send_ping(self) noexcept
    cdef void send_shutdown_notice(self) noexcept
    cdef void send_goaway(self, uint32_t code, bytes reason) noexcept

    # --- internal -------------------------------------------------------------------------------

    cdef int defer_error(self, error) noexcept
    cdef int raise_deferred(self) except -1
    cdef int on_headers_begin(self, const nghttp2_frame *frame) except -1
    cdef int close_stream(self, Stream *stream) except -1
    cdef int on_headers_end(self, Stream *stream) except -1
    cdef int on_frame(self, const nghttp2_frame *frame) except -1
    cdef void free_lasting_slots(self) noexcept
    cdef bint refuse_if_over_limit(self, Stream *stream) except -1
    cdef int disconnect(self, bytes reason) except -1
    cdef int reject(self, Stream *stream, uint32_t code) except -1
