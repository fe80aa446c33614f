"""C types for write_window.py."""

cdef double WINDOW_SECONDS, DOUBT_SECONDS, MEMORY_SECONDS

cdef class WriteWindow:
    cdef public Py_ssize_t size
    cdef double _bytes, _seconds, _applied_at

    cpdef on_applied(self, Py_ssize_t size, double seconds, double now)
