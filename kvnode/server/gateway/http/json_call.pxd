"""C types for json_call.py."""

from kvnode.server.gateway.http.exchange cimport Exchange, HttpResponse

cdef class JsonCall:
    cdef public Exchange exchange
    cdef public object services, metadata, timeout, call, timer, requests, responses, status
    cdef public double deadline, delay_max
    cdef public Py_ssize_t queued_bytes, received_bytes, chunk_bytes_left
    cdef public bint is_stream, has_forwarded, is_forwarding_due, is_paused, is_caller_visible

    cpdef open(self, path)
    cpdef open_with(self, path, request)
    cpdef close(self)
    cdef _describe_caller(self)
    cdef _wake(self)
    cdef _write(self, bytes data, Py_ssize_t chunk_bytes_left=*)
