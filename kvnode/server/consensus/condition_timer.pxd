"""C types for condition_timer.py."""

cimport cython

cdef double inf

cdef class ConditionTimer:
    cdef object _loop
    cdef double _seconds, _due

    @cython.locals(now=double)
    cpdef bint poll(self, bint condition)
