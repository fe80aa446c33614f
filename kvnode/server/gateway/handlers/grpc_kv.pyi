from collections.abc import Callable

from kvnode.server.gateway.grpc.calls import MethodHandler
from kvnode.server.gateway.responses.responses import GrpcResponseWriter
from kvnode.server.gateway.writes.dispatcher import Dispatcher

METHODS: tuple[tuple[bytes, int, bool], ...]

class KvMethods(MethodHandler):
    def __init__(
        self, writer: GrpcResponseWriter, dispatcher: Dispatcher, wake: Callable[[], object]
    ) -> None: ...
