from collections.abc import Callable

from kvnode._core.admission.memory_accounts import MemoryAccounts

def outline(message: memoryview) -> dict[int, tuple[int, memoryview, memoryview]]: ...

class SlowRequests:
    room: int
    missed: int
    def __init__(self, accounts: MemoryAccounts) -> None: ...
    def start(self, threshold_us: int, report: Callable[..., None]) -> None: ...
