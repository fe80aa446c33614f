"""Reads a bbolt file page by page. See bolt_reader.pyx."""

from libc.stdint cimport uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice

cdef enum:
    DEPTH_MAX = 32

# A page on the path from the root to the current leaf.
ctypedef struct PathPage:
    kv_buf page
    uint32_t at  # the next entry to visit


cdef class BoltReader:
    cdef readonly object path
    cdef int fd
    cdef readonly uint64_t page_bytes
    cdef readonly uint64_t pages
    cdef readonly dict buckets  # name -> bucket header, in order
    cdef readonly object progress


cdef class BucketWalk:
    cdef BoltReader file
    cdef str stage  # under which its progress is reported, or None
    cdef uint64_t pages_read  # bounds the walk through a corrupt file
    cdef uint64_t page_number  # the page read last, for error messages
    cdef int depth  # the index of the deepest page in `steps`; -1 if there is none
    cdef PathPage steps[DEPTH_MAX]
    cdef kv_buf previous_key  # for checking that the keys increase
    cdef uint32_t flags  # of the current entry

    cdef int raise_corruption(self) except -1 with gil
    cdef int report_progress(self) except -1 with gil
    cdef int read_pages(self, kv_buf *buf, uint64_t first, uint64_t count) except -1 nogil
    cdef int open_page(self, uint64_t number) except -1 nogil
    cdef int open_inline(self, bytes page) except -1
    cdef int enter(self, PathPage *step) except -1 nogil
    cdef bint next(self, kv_slice *key, kv_slice *value) except -1 nogil
