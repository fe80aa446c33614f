# distutils: language = c++
"""Delays the responses to physical compactions. See compaction_waiters.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint32_t

from kvnode._core.shared.codes cimport Code
from kvnode.server.gateway.context.request_handle cimport RequestHandle
from kvnode.server.gateway.responses.responses cimport ResponseWriter, ResponseWriters


cdef class CompactionWaiters(ResponseWriter):
    cdef:
        ResponseWriters writers
        dict proposed  # (original handle, revision) by id
        list executed  # (original handle, revision, response)
        uint32_t next_id

    cdef int wrap(self, RequestHandle *ref, int64_t revision) except -1
    cdef int original_writer(self, const RequestHandle *ref) except -1
    cdef int forward(self, RequestHandle ref, Code code, int state, bytes body) except -1
