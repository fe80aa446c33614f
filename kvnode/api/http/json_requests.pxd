"""C types for json_requests.py."""

from kvnode.api.http.exchange cimport Request

cpdef tuple metadata_of(Request request)
