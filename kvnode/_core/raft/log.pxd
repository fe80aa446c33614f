"""Raft's view of the log. See log.pyx."""

from libc.stdint cimport uint64_t

cdef class Mark:
    """A Ready that is being written, with the state that it will make durable."""
    cdef readonly uint64_t number
    cdef readonly uint64_t last, term, vote, commit
    cdef readonly uint64_t tick         # when it was handed out

cdef class RaftLog:
    cdef readonly object storage
    cdef readonly uint64_t last_index, last_term
    cdef public uint64_t persisted, handed, committed, handed_applying, applied
    cdef readonly list tail
    cdef readonly uint64_t tail_first
    cdef readonly size_t tail_bytes
    cdef list run_starts, run_terms
    cdef readonly list in_flight        # Marks
    cdef readonly object snapshot       # accepted, but its record is not durable yet
    cdef readonly object changes        # (index, configuration change) above `committed`
    cpdef uint64_t term(self, uint64_t index) except? 0
    cpdef bint matches(self, uint64_t index, uint64_t term) except -1
    cpdef entries(self, uint64_t lo, size_t max_bytes)
    cpdef uint64_t append_own(self, uint64_t term, int kind, bytes data) except 0
    cdef int push(self, entry) except -1
    cpdef append_from(self, entries)
    cpdef lower_marks(self, uint64_t last)
    cpdef commit_to(self, uint64_t index)
    cdef list take_unhanded(self)
    cpdef take_appliable(self)
    cdef Mark persisted_to(self, uint64_t number)
    cdef int trim(self, uint64_t keep_after, size_t tail_bytes_max) except -1
