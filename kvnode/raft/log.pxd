"""C types for log.py."""

cimport cython
from libc.stdint cimport uint64_t

cdef class PendingWrite:  # in the order of the dataclass
    cdef public uint64_t number, last, term, vote, commit

cdef list _changes_in(entries)

cdef class RaftLog:
    cdef public uint64_t last_index, last_term, persisted, handed, committed
    cdef public uint64_t handed_applying, tail_first
    cdef public Py_ssize_t tail_bytes
    cdef public list tail, in_flight
    cdef public object storage, snapshot, changes
    cdef list _run_starts, _run_terms

    cpdef uint64_t term(self, uint64_t index)
    cpdef bint matches(self, uint64_t index, uint64_t term)
    @cython.locals(begin=Py_ssize_t, end=Py_ssize_t)
    cpdef entries(self, uint64_t lo, Py_ssize_t max_bytes)
    cpdef append_own(self, term, kind, data)
    @cython.locals(index=uint64_t, term=uint64_t)
    cdef _push(self, entry)
    cpdef append_from(self, entries)
    cpdef commit_to(self, uint64_t index)
    cpdef list take_unhanded(self)
    cpdef take_appliable(self)
    @cython.locals(write=PendingWrite)
    cpdef PendingWrite persisted_to(self, number)
    @cython.locals(index=uint64_t)
    cpdef trim(self, uint64_t keep_after, Py_ssize_t tail_bytes_max)
