"""C types for database_view.py."""

cdef class DatabaseView:
    cdef public object layout, quota_bytes, counters, number, store, reader, generation, reading
    cdef public object stop_threads, borrowed
    cdef public bint is_open

    cpdef snapshot(self, bint newest=*)
    cpdef end_snapshot(self)
