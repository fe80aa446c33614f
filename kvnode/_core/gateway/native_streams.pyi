from kvnode._core.gateway.native_connections import Conns
from kvnode._core.gateway.responses import ResponseWriter
from kvnode._core.http2.python_calls import LocalClient, PyStreams

class NativeStream(LocalClient): ...

class NativeStreams(ResponseWriter):
    def __init__(self, streams: PyStreams, conns: Conns) -> None: ...
