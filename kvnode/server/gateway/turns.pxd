"""C types for turns.py."""

cdef class TurnScheduler:
    cdef public object loop, run, due, on_serving, on_drain, busy
