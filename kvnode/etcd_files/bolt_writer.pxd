"""Writes a bbolt file in one pass from sorted entries. See bolt_writer.pyx."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode.etcd_snapshot.bolt_format cimport PageHeader

cdef enum:
    PAGE_BYTES = 4096
    LEVELS_MAX = 16

# The open page of one level of a tree. Level 0 holds the leaves.
ctypedef struct OpenPage:
    uint32_t count
    size_t bytes  # total size of the keys and values
    uint32_t first_key_bytes
    kv_buf heads  # entry headers, with offsets relative to `data`
    kv_buf data

ctypedef struct OpenTree:
    int top  # its highest level
    OpenPage levels[LEVELS_MAX]


cdef class BoltWriter:
    cdef bint counting  # pages are only numbered, not written
    cdef uint64_t next  # number of the next page
    cdef uint64_t root  # the root page of the tree of buckets, set by `finish`
    cdef dict roots  # name -> root page of each finished bucket
    cdef OpenTree trees[2]
    cdef OpenTree *tree  # the one that `add` and `end_bucket` work on
    cdef kv_buf out  # finished pages, until `take` returns them

    cdef int add(self, kv_slice key, kv_slice value, uint32_t flags=*) except -1 nogil
    cdef void switch_tree(self) noexcept nogil
    cdef end_bucket(self, bytes name)
    cdef finish(self)
    cdef bytes take(self)

    cdef uint8_t *new_page(self, PageHeader header) except NULL nogil
    cdef int add_entry(
        self, int height, uint8_t *entry, kv_slice key, kv_slice value
    ) except -1 nogil
    cdef uint64_t close_page(self, int height, bint is_root) except 0 nogil
    cdef uint64_t end_tree(self) except 0
