from collections.abc import Callable

from kvnode._core.gateway.native_connections import NativeConnections
from kvnode._core.gateway.native_streams import NativeStreams
from kvnode._core.gateway.proposer import Proposer

class Backlog: ...

class NativeRequests:
    def __init__(
        self,
        conns: NativeConnections,
        streams: NativeStreams,
        proposer: Proposer,
        *,
        max_request_bytes: int,
        leader: Callable[[], int],
        is_moving: Callable[[], bool],
    ) -> None: ...
    @property
    def wants_turn(self) -> bool: ...
    def expect_input(self) -> None: ...
    def on_empty(self, sends: int) -> None: ...
    def reassure_writers(self) -> None: ...
    def drain(self, now_us: int, count_max: int = 4096, pending_max: int = ...) -> int: ...
