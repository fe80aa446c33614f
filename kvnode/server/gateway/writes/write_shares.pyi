from typing import final

from kvnode._core.shared.counters import SharedCounters
from kvnode.server.gateway.context.deadlines import Deadlines

@final
class WriteShares:
    def __init__(
        self, counters: SharedCounters, deadlines: Deadlines, number: int, gateways: int
    ) -> None: ...
