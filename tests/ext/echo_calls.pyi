from kvnode.server.gateway.grpc.calls import CallTransport, MethodHandler

ECHO: int
CHAT: int
LONG: int
FLOOD: int
SHARED: int

class EchoMethods(MethodHandler):
    log: list[tuple[str, int, int]] | None
    def __init__(
        self, calls: CallTransport, log: list[tuple[str, int, int]] | None = None
    ) -> None: ...
