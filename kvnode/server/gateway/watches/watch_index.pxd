# distutils: language = c++
"""Finds the watched ranges that contain a key. See watch_index.pyx."""

from libc.stdint cimport uint8_t, uint64_t
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_slice
from kvnode.server.gateway.watches.watch_structs cimport Interest


cdef class InterestIndex:
    cdef vector[Interest *] buckets
    cdef size_t keys
    cdef Interest *root
    cdef uint64_t seed
    cdef uint64_t random
    cdef vector[Interest *] matches

    cdef Interest *acquire(self, kv_slice key, kv_slice end, int kind) except NULL
    cdef void release(self, Interest *interest) noexcept
    cdef int find(self, kv_slice key) except -1 nogil
    cdef size_t check(self) except? 0
    cdef Interest **link_to(self, kv_slice key, uint64_t hash) noexcept nogil
    cdef int grow(self) except -1
    cdef uint64_t hash_of(self, kv_slice key) noexcept nogil
