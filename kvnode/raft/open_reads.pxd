"""C types for open_reads.py."""

from libc.stdint cimport uint64_t

cdef class Round:       # in the order of the dataclass
    cdef public uint64_t number, index
    cdef public list contexts, remote

cdef class Reads:
    cdef readonly list waiting, remote, answered
    cdef readonly object rounds
    cdef readonly uint64_t number, next_batch
    cdef readonly dict forwarded

    cpdef Py_ssize_t open_count(self)
