"""C types for application.py."""

from kvnode.server.gateway.http.exchange cimport Exchange, HttpResponse, Request
from kvnode.server.gateway.http.origins cimport OriginPolicy

cdef class Application:
    cdef public object site, hosts, json_gateway
    cdef public OriginPolicy origins
    cdef public dict public_pages, pages

    cpdef start(self, Exchange exchange)
    cpdef route(self, Request request)
    cdef bint _host_allowed(self, Request request)
