# distutils: language = c++
"""Calls that Python serves, and calls made inside the process. See python_calls.pyx."""

from libc.stdint cimport uint8_t, uint32_t

from kvnode.server.gateway.grpc.call_input cimport CallInput
from kvnode.server.gateway.grpc.calls cimport CallHandle
from kvnode.server.gateway.grpc.stream_state cimport Stream
from kvnode.server.gateway.grpc.streams cimport Streams
from kvnode.server.gateway.memory.accounts cimport Account


cdef class LocalClient:
    cdef InProcessStreams streams
    cdef CallHandle call
    cdef size_t left  # unread bytes of the current response message

    cdef Stream *start(self, InProcessStreams streams, bytes path, Account *account) except? NULL
    cdef int feed(self, Stream *stream, const uint8_t *p, size_t n) except -1
    cdef int drain(self, Stream *stream) except -1
    cdef size_t next_chunk(self, Stream *stream, size_t bytes_max) noexcept
    cdef int wake(self) except -1
    cdef int release(self) except -1


cdef class InProcessStreams(Streams):
    cdef readonly CallInput call_input
    cdef dict local_clients  # by stream number

    cdef Stream *new_local_stream(self, LocalClient client, Account *account) except NULL
    cdef int release_local(self, Stream *stream) except -1
    cdef int drain_local(self, Stream *stream) except -1
