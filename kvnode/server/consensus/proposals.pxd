"""C types for proposals.py."""

cdef class Proposals:
    cdef public list waiting
    cdef public Py_ssize_t size

    cpdef add(self, peer, batch)
    cpdef tuple first(self, Py_ssize_t bytes_max)
    cpdef list take(self, Py_ssize_t count)
