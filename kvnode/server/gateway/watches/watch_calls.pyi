from typing import Final

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.counters import SharedCounters
from kvnode.server.gateway.admission.admission import Admission
from kvnode.server.gateway.grpc.calls import MethodHandler
from kvnode.server.gateway.watches.watch_hub import WatchHub

class WatchCalls(MethodHandler):
    hub: Final[WatchHub]
    def __init__(
        self,
        hub: WatchHub,
        admission: Admission | None = None,
        counters: SharedCounters | None = None,
        gateway: int = 0,
    ) -> None: ...
    @property
    def wants_turn(self) -> bool: ...
    @property
    def idle(self) -> bool: ...
    def census(self) -> list[tuple[int, int, int, int]]: ...
    def turn(self, reader: RangeReader, now_us: int) -> bool: ...
    def finish_all(self, status: int, text: bytes) -> None: ...
    def check(self) -> None: ...
