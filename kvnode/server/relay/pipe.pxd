"""C types for pipe.py."""

cdef class _PipeEnd:
    cdef public _PipeEnd other
    cdef public object transport, loop, closed, timer
