"""C types for progress.py."""

from libc.stdint cimport uint64_t

cdef class Progress:
    cdef public uint64_t match, next, known_commit, pending_snapshot
    cdef readonly uint64_t sent_commit, acked_round, check_after
    cdef public str state
    cdef public bint paused, recent_active
    cdef public Py_ssize_t silent_checks
    cdef readonly object window
    cdef readonly Py_ssize_t window_bytes, window_messages_max, window_bytes_max

    cdef bint window_full(self)
    cdef sent(self, uint64_t count, Py_ssize_t size)
    cdef bint maybe_update(self, uint64_t index)
    cdef acknowledged(self, index)
