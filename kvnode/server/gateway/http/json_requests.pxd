"""C types for json_requests.py."""

from kvnode.server.gateway.http.exchange cimport Request

cpdef tuple metadata_of(Request request)
