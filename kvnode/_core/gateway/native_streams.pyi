from kvnode._core.gateway.native_connections import NativeConnections
from kvnode._core.gateway.responses import ResponseWriter
from kvnode._core.http2.python_calls import InProcessStreams, LocalClient

class NativeStream(LocalClient):
    is_native: bool

class NativeStreams(ResponseWriter):
    def __init__(self, streams: InProcessStreams, conns: NativeConnections) -> None: ...
