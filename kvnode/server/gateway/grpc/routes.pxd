# distutils: language = c++
"""Maps the path of a gRPC call to its route. See routes.pyx."""

from libcpp.deque cimport deque

from kvnode.server.gateway.grpc.calls cimport MethodHandler
from kvnode.server.gateway.grpc.stream_state cimport Route


cdef class RouteTable:
    cdef deque[Route] routes
    cdef dict indexes  # by path
    cdef Route *web  # for requests that are not gRPC calls, or NULL
    cdef list referenced  # the objects that routes point to

    cdef int add_web(self, MethodHandler methods) except -1
    cdef Route *find(self, bytes path) except? NULL
    cdef bytes describe_unknown(self, bytes path)

    cdef Route *new_route(self) except NULL
    cdef int bind_route(self, Route *route, str path, MethodHandler methods) except -1
