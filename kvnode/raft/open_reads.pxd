"""C types for open_reads.py."""

from libc.stdint cimport uint64_t

cdef class Round:  # in the order of the dataclass
    cdef public uint64_t number, index
    cdef public list contexts, remote

cdef class Reads:
    cdef public list waiting, remote, answered, quickest
    cdef public object rounds
    cdef public uint64_t number, confirmed, next_batch
    cdef public bint narrow
    cdef public dict forwarded

    cpdef Py_ssize_t open_count(self)
