from collections.abc import Callable
from enum import IntEnum
from typing import Final, final

from kvnode.config.memory_plan import GatewayBudget

class PoolNumber(IntEnum):
    REQUESTS = 0
    SORTS = 1
    RESPONSES = 2
    CHUNKS = 3
    OVERSIZED = 4
    MEDIUM = 8
    JSON_CHUNKS = 11

@final
class Pools:
    used_bytes: Final[int]
    request_turn: Callable[[], object]
    def __init__(self, budget: GatewayBudget) -> None: ...
    def capacities(self) -> dict[int, int]: ...
    def used(self, pool: int) -> int: ...
    def waiting(self, pool: int) -> int: ...
    def grant_waiting(self) -> bool: ...
