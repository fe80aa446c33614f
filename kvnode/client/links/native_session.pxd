"""C types for native_session.py."""

from libc.stdint cimport uint64_t


cdef class Session:
    cdef public object number
    cdef public bint lost
    cdef public set open_sequences
    cdef uint64_t _window
    cdef uint64_t _next
    cdef uint64_t _lowest_open

    cpdef object take_sequence(self)
    cpdef object advance(self)
