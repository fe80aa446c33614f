from collections.abc import Iterable

from kvnode.server.gateway.grpc.calls import MethodHandler

class RouteTable:
    def add(
        self,
        path: bytes,
        methods: MethodHandler,
        number: int,
        client_streams: bool = False,
        server_streams: bool = False,
        metadata: bool = False,
    ) -> None: ...
    def keep_open(self, paths: Iterable[str]) -> None: ...
    def allow_large(self, path: str, message_bytes: int) -> None: ...
