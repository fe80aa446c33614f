# distutils: language = c++
"""Passes the input of gRPC calls to their methods. See call_input.pyx."""

from libc.stdint cimport uint8_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode.server.gateway.admission.admission cimport Admission
from kvnode.server.gateway.grpc.stream_state cimport Stream
from kvnode.server.gateway.grpc.streams cimport Streams
from kvnode.server.gateway.memory.accounts cimport MemoryAccounts


cdef class CallInput:
    cdef Streams streams
    cdef MemoryAccounts accounts
    cdef Admission admission
    cdef uint64_t max_message_bytes
    cdef dict parked  # messages by (number, reuse_count); None: half-close
    cdef public object on_parked  # called with (number, reuse_count); it must lead to `unpark`
    cdef dict held  # a deque of messages by stream number; None: half-close

    cdef void on_metadata(self, Stream *stream, kv_slice name, kv_slice value) noexcept
    cdef int feed(self, Stream *stream, const uint8_t *p, size_t n) except -1
    cdef int half_close(self, Stream *stream) except -1
    cdef void forget(self, Stream *stream) noexcept
    cdef int check(self) except -1

    # --- internal -------------------------------------------------------------------------------

    cdef int buffer_input(self, Stream *stream, const uint8_t *p, size_t n) except -1
    cdef bint enforce_size(self, Stream *stream, uint64_t size) except -1
    cdef int deliver_input(self, Stream *stream) except -1
    cdef int deliver(self, Stream *stream, const uint8_t *p, size_t n) except -1
    cdef int deliver_gzip(self, Stream *stream, const uint8_t *p, size_t n) except -1
    cdef int hand_over(self, Stream *stream, const uint8_t *p, size_t n) except -1
    cdef int end_input(self, Stream *stream) except -1
    cdef bint pass_limit(self, Stream *stream, kv_slice message) except -1
    cdef int hold_message(self, Stream *stream, bytes message) except -1
    cdef int admit_message(self, Stream *stream, const uint8_t *p, size_t n) except -1
    cdef int park(self, Stream *stream, bytes message) except -1
