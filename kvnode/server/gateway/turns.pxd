"""C types for turns.py."""

cdef class Turns:
    cdef public object loop, run, due, on_serving, on_drain, busy
