"""C types for types.py."""

from libc.stdint cimport uint64_t

cdef class Message:  # in the order of the dataclass
    cdef readonly int type
    cdef readonly uint64_t to, sender, term, index, log_term, commit
    cdef readonly object entries
    cdef readonly bint reject
    cdef readonly uint64_t hint, context, commit_term
    cdef readonly object snapshot
