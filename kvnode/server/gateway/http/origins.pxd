"""C types for origins.py."""

from kvnode.server.gateway.http.exchange cimport Request

cdef class OriginPolicy:
    cdef object _listed, _own

    cpdef bint allows(self, Request request)
    cpdef list cors_headers(self, Request request, bint is_public)
