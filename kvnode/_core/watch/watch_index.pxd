# distutils: language = c++
"""Finds the nodes that watch a key. See watch_index.pyx."""

from libc.stdint cimport uint8_t, uint64_t
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.watch.watch_group cimport Node


cdef class Index:
    cdef vector[Node *] buckets
    cdef size_t keys
    cdef Node *root
    cdef uint64_t seed
    cdef uint64_t random
    cdef vector[Node *] found

    # Returns a new reference to the node of this key or interval, which is created if necessary.
    cdef Node *acquire(self, kv_slice key, kv_slice end, int kind) except NULL
    # Drops a reference. The last one frees the node.
    cdef void release(self, Node *node) noexcept
    # Sets `found` to the nodes that contain `key`.
    cdef int find(self, kv_slice key) except -1 nogil
    # Asserts that the table and the tree are intact. Returns the number of nodes. For tests.
    cdef size_t check(self) except? 0
    cdef Node **link_to(self, kv_slice key, uint64_t hash) noexcept nogil
    cdef int grow(self) except -1
    cdef uint64_t hash_of(self, kv_slice key) noexcept nogil
