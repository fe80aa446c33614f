from kvnode.server.gateway.grpc.python_calls import InProcessStreams, LocalClient
from kvnode.server.gateway.native.native_connections import NativeConnections
from kvnode.server.gateway.responses.responses import ResponseWriter

class NativeStream(LocalClient):
    is_native: bool

class NativeStreams(ResponseWriter):
    def __init__(self, streams: InProcessStreams, conns: NativeConnections) -> None: ...
