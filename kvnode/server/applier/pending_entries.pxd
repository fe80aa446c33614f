"""C types for pending_entries.py."""

cimport cython
from libc.stdint cimport uint64_t

cdef object ENTRY, _FEED_HEAD

cdef class PendingEntries:
    cdef public list entries
    cdef public Py_ssize_t size
    cdef public uint64_t commit_index, commit_term

    @cython.locals(first=uint64_t, last=uint64_t, size=Py_ssize_t)
    cpdef feed(self, payload, uint64_t applied)
    @cython.locals(index=uint64_t, term=uint64_t, count=Py_ssize_t, size=Py_ssize_t)
    cpdef tuple take(self, Py_ssize_t bytes_max, count_max=*)

@cython.locals(at=Py_ssize_t, stop=Py_ssize_t)
cpdef list split_entries(payload, Py_ssize_t start=*)
