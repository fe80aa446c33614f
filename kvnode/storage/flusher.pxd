"""C types for flusher.py."""

cdef double _NEVER
cdef object _NO_PRESSURE

cdef class Flusher:
    cdef public object store, target, index, policy, thread, clock, activity, disk_full
    cdef public Py_ssize_t table_bytes, retiring_bytes
    cdef public bint running
    cdef bint _draining
    cdef list _requests
    cdef Py_ssize_t _flushes, _log_bytes, _unseen_bytes
    cdef double _committed_at, _started_at, _retry_at, _space_at, _progress_at, _postponed_until
    cdef double _flush_seconds
    cdef object _pace, _failure, _due_at, _free_at_failure, _empty_bytes, _fitting_bytes, _room

    cpdef committed(self, Py_ssize_t log_bytes=*)
    cpdef bint must_wait(self)
    cpdef bint is_blocked(self)
    cpdef decide_disk_pressure(self, waiting_bytes=*)
    cpdef bint poll(self)
    cdef bint _active_is_full(self)
    cdef _active_bytes(self)
    cdef _active_bytes_max(self)
    cdef bint _is_postponed(self)
    cdef bint _is_due(self)
    cdef bint _collect(self)
