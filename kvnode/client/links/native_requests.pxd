"""C types for native_requests.py."""

cimport cython

from kvnode.client.links.native_session cimport Session


cdef class NativeRequest:
    cdef public object kind
    cdef public bytes body
    cdef public Py_ssize_t cost
    cdef public object future
    cdef public double deadline
    cdef public object id
    cdef public object sequence
    cdef public Py_ssize_t attempts
    cdef public bint in_doubt
    cdef public Py_ssize_t pongs
    cdef public object patience
    cdef public bint repeats
    cdef public bint is_long
    cdef public bint is_overdue


cdef class OpenRequests:
    cdef public object queue
    cdef public dict sent
    cdef public dict abandoned
    cdef public double next_deadline
    cdef public Session session
    cdef public bint needs_session
    cdef bint _uses_session
    cdef object _credit_bytes
    cdef Py_ssize_t _unanswered_bytes
    cdef object _ids

    cpdef add(self, NativeRequest request)

    @cython.locals(request=NativeRequest, session=Session)
    cpdef send_queued(self, send)

    @cython.locals(request=NativeRequest, batch_bytes=Py_ssize_t)
    cdef list _take_batch(self)
