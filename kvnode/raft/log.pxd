"""C types for log.py."""

cimport cython
from libc.stdint cimport uint64_t

cdef class PendingWrite:    # in the order of the dataclass
    cdef public uint64_t number, last, term, vote, commit

cdef list _changes_in(entries)

cdef class RaftLog:
    cdef public uint64_t last_index, last_term, persisted, handed, committed
    cdef public uint64_t handed_applying, applied, tail_first
    cdef readonly Py_ssize_t tail_bytes
    cdef readonly list tail, in_flight
    cdef readonly object storage, snapshot, changes
    cdef list _run_starts, _run_terms

    cpdef uint64_t term(self, uint64_t index)
    cpdef bint matches(self, uint64_t index, uint64_t term)
    @cython.locals(begin=Py_ssize_t, end=Py_ssize_t)
    cdef entries(self, uint64_t lo, Py_ssize_t max_bytes)
    cpdef append_own(self, term, kind, data)
    @cython.locals(index=uint64_t, term=uint64_t)
    cdef _push(self, entry)
    cdef append_from(self, entries)
    cdef commit_to(self, uint64_t index)
    cdef list take_unhanded(self)
    cdef take_appliable(self)
    @cython.locals(write=PendingWrite)
    cdef PendingWrite persisted_to(self, number)
    @cython.locals(index=uint64_t)
    cdef trim(self, uint64_t keep_after, Py_ssize_t tail_bytes_max)
