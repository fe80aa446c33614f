from collections.abc import Callable

from kvnode.server.gateway.dispatch.dispatcher import Dispatcher
from kvnode.server.gateway.grpc.calls import MethodHandler
from kvnode.server.gateway.responses.responses import GrpcResponseWriter

METHODS: tuple[tuple[bytes, int, bool], ...]

class KvMethods(MethodHandler):
    def __init__(
        self, writer: GrpcResponseWriter, dispatcher: Dispatcher, wake: Callable[[], object]
    ) -> None: ...
