from collections.abc import Callable

from kvnode.server.gateway.grpc.calls import CallTransport, MethodHandler
from kvnode.server.gateway.responses.responses import ResponseWriter
from kvnode.server.gateway.writes.dispatcher import Dispatcher

METHODS: tuple[tuple[bytes, int, bool], ...]

class GrpcResponseWriter(ResponseWriter):
    def __init__(self, calls: CallTransport) -> None: ...

class KvMethods(MethodHandler):
    def __init__(
        self, writer: GrpcResponseWriter, dispatcher: Dispatcher, wake: Callable[[], object]
    ) -> None: ...
