"""C types for delay.py."""

cimport cython

cdef class Delay:
    cdef object _loop
    cdef double _seconds, _due

    @cython.locals(now=double)
    cpdef bint is_over(self, bint condition)
