"""C types for progress.py."""

from libc.stdint cimport uint64_t

cdef class Progress:
    cdef public uint64_t match, next, known_commit, pending_snapshot
    cdef public uint64_t sent_commit, acked_round, check_after
    cdef public str state
    cdef public bint paused, recent_active, is_stalled
    cdef public Py_ssize_t silent_checks
    cdef public object window
    cdef public Py_ssize_t window_bytes, window_messages_max, window_bytes_max

    cpdef bint window_full(self)
    cpdef bint lacks_commit(self, uint64_t committed)
    cpdef on_response(self, uint64_t commit)
    cpdef on_round_response(self, uint64_t number)
    cpdef bint start_loss_check(self, uint64_t now, uint64_t last_index)
    cpdef on_commit_sent(self, uint64_t commit)
    cpdef on_append_sent(self, uint64_t count, Py_ssize_t size)
    cpdef bint maybe_update(self, uint64_t index)
    cpdef free_window(self, index)
