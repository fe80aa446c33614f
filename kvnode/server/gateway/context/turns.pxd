"""C types for turns.py."""

cdef class TurnScheduler:
    cdef public object loop, run, due, timer
    cdef bint _is_starting
    cdef list _serving_hooks, _draining_hooks, _busy_tests
