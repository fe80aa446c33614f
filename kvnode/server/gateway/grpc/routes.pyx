# distutils: language = c++
"""Maps the path of a gRPC call to its route: the method that serves it, and its properties.

A route is never moved or removed, so streams and connections may keep pointers to it.
"""

from libc.stdint cimport uint64_t

from kvnode.server.gateway.grpc.stream_state cimport is_unary

from kvnode._core.shared import metrics
from kvnode.base.codes import NEEDS, Need
from kvnode.server.gateway.metering.load_meter import kind_of_rpc

WAITING_PATHS = (b"/v3lockpb.Lock/Lock", b"/v3electionpb.Election/Campaign")
"""The unary methods that wait for another call."""


cdef class RouteTable:
    """The routes of a gateway."""

    def __cinit__(self):
        self.indexes = {}
        self.referenced = []

    def add(
        self,
        bytes path not None,
        MethodHandler methods not None,
        int number,
        bint client_streams=False,
        bint server_streams=False,
        bint metadata=False,
    ) -> None:
        """Routes the calls of `path` ("/package.Service/Method") to `methods`."""
        cdef Route *route = self.find(path)
        if route == NULL:
            self.indexes[path] = self.routes.size()
            route = self.new_route()
        self.bind_route(route, path.decode(), methods)
        route.method = number
        route.client_streams = client_streams
        route.server_streams = server_streams
        # Only a call that ends soon keeps one of its connection's slots (call_queue).
        route.ends_soon = is_unary(route) and path not in WAITING_PATHS
        route.wants_metadata = metadata
        route.always_open = False
        route.kind = kind_of_rpc(path.decode())
        # A method that the table does not list is allowed only for root.
        route.need = NEEDS.get(path.decode(), Need.ROOT)

    cdef int add_web(self, MethodHandler methods) except -1:
        """Routes the requests that are not gRPC calls to `methods`."""
        self.web = self.new_route()
        self.web.raw = True
        self.web.client_streams = True
        self.web.always_open = True
        return self.bind_route(self.web, "", methods)

    cdef Route *new_route(self) except NULL:
        self.routes.resize(self.routes.size() + 1)
        return &self.routes.back()

    cdef int bind_route(self, Route *route, str path, MethodHandler methods) except -1:
        self.referenced += [path, methods]
        route.path = <void *> path
        route.methods = <void *> methods
        route.series = metrics.RPC_SERIES.get(path, metrics.NO_RPC)
        return 0

    cdef Route *find(self, bytes path) except? NULL:
        """Returns NULL if the path has no route."""
        index = self.indexes.get(path)
        return &self.routes[<size_t> index] if index is not None else <Route *> NULL

    def keep_open(self, paths) -> None:
        """Exempts these paths from `Streams.close_calls`, so that Status, for example, works."""
        for path in paths:
            self.routes[<size_t> self.indexes[path.encode()]].always_open = True

    def allow_large(self, str path not None, uint64_t message_bytes) -> None:
        """Raises the limit on the size of a path's messages, unless they are compressed.

        Publish needs that, because it carries a whole import in one message.
        """
        self.routes[<size_t> self.indexes[path.encode()]].large_bytes = message_bytes

    cdef bytes describe_unknown(self, bytes path):
        """Returns grpc-go's error text for a path that has no route."""
        service, _, method = path.rpartition(b"/")
        if not service.startswith(b"/"):
            return b'malformed method name: "%s"' % path
        if service in [known.rpartition(b"/")[0] for known in self.indexes]:
            return b"unknown method %s for service %s" % (method, service[1:])
        return b"unknown service %s" % service[1:]
