from typing import final

from kvnode._core.gateway.deadlines import Deadlines
from kvnode._core.shared.counters import SharedCounters

@final
class WriteShares:
    def __init__(
        self, counters: SharedCounters, deadlines: Deadlines, number: int, gateways: int
    ) -> None: ...
