"""C types for database_view.py."""

from kvnode._core.shared.counters cimport SharedCounters

cdef int APPLYING, GENERATION, QUARANTINE

cdef class DatabaseView:
    cdef public SharedCounters counters
    cdef public object layout, quota_bytes, number, store, reader, generation
    cdef public object long_readers, borrowed
    cdef public bint has_snapshot
    cdef bint _may_have_flushed_tables
    cdef list _former_readers

    cdef _follow_generation(self)
    cpdef snapshot(self)
    cdef bint _is_outdated(self) except -1
    cpdef on_head(self)
    cpdef drop_flushed_tables(self)
    cpdef end_snapshot(self)
