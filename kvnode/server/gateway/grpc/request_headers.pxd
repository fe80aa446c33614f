# distutils: language = c++
"""Reads and validates the headers of HTTP/2 requests. See request_headers.pyx."""

from libc.stdint cimport int64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode.server.gateway.grpc.call_input cimport CallInput
from kvnode.server.gateway.grpc.stream_state cimport Route, Stream
from kvnode.server.gateway.grpc.streams cimport Streams


cdef class RequestHeaders:
    cdef CallInput call_input
    cdef Streams streams
    cdef size_t size_max
    cdef Stream *stream  # whose headers are arriving; NULL between requests
    cdef size_t size  # of the header list, as HTTP/2 counts it
    cdef int seen  # the bits of the headers so far
    cdef bint is_post
    cdef bint is_grpc
    cdef bint malformed  # the timeout, or binary metadata, can't be decoded
    cdef bint has_timeout
    cdef int64_t timeout_us
    # These three texts are empty for a valid gRPC call.
    cdef bytes fault
    cdef bytes bad_content_type
    cdef bytes bad_encoding
    # Clients tend to repeat a method, so the last route is cached.
    cdef bytes last_path
    cdef Route *last_route

    cdef void begin(self, Stream *stream) noexcept
    cdef int add(self, kv_slice name, kv_slice value) except -1
    cdef bint allow_frame(self, const Stream *stream, int kind, bint last) noexcept
    # Lets go of the stream. The findings stay until the next `begin`.
    cdef inline void end(self) noexcept:
        self.stream = NULL
    cdef bint refuse_invalid(self, Stream *stream) except -1

    cdef int on_pseudo_header(
        self, Stream *stream, int kind, kv_slice name, kv_slice value
    ) except -1
    cdef int on_header(self, Stream *stream, kv_slice name, kv_slice value) except -1
    cdef int note_fault(self, bytes template, kv_slice value) except -1
