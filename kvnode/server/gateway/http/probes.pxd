"""C types for probes.py."""

from kvnode.server.gateway.http.exchange cimport Exchange, HttpResponse

cdef dict _query(Exchange exchange)

cdef class Probe:
    cdef public object site, status
    cdef public Exchange exchange
    cdef public str hung, stalled
    cdef public dict errors
    cdef public Py_ssize_t open_reads

    cpdef read(self, str name, bint serializable)
    cpdef check_liveness(self, str name)
    cpdef check(self, str kind, str name)
