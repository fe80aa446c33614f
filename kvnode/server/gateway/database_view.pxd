"""C types for database_view.py."""

cdef class DatabaseView:
    cdef public object layout, quota_bytes, counters, number, store, reader, generation
    cdef public object long_readers, borrowed
    cdef public bint has_snapshot

    cpdef snapshot(self, bint newest=*)
    cpdef end_snapshot(self)
