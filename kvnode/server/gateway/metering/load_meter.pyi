from collections.abc import Callable
from typing import Final, final

from kvnode.server.gateway.metering.key_sampler import KeySampler

def kind_of_rpc(path: str) -> int: ...

class Row:
    totals: Final[dict[str, int]]
    def add_work(self, work: int) -> None: ...

@final
class LoadMeter:
    keys: Final[KeySampler]
    def attach(
        self,
        *,
        name_of: Callable[[int], str],
        row_of: Callable[[tuple[bytes, bytes, bytes]], Row],
        limit_of: Callable[[bytes, bytes], object],
    ) -> None: ...
    def unbind_all(self) -> None: ...
