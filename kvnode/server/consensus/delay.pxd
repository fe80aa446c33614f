"""C types for delay.py."""

cimport cython

cdef double inf

cdef class Delay:
    cdef object _loop
    cdef double _seconds, _due

    @cython.locals(now=double)
    cpdef bint poll(self, bint condition)
