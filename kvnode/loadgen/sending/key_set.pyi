from collections.abc import Iterable
from typing import Final

from kvnode.loadgen.sending.history import History

OLD_READ: str

class KeySet:
    prefix: Final[bytes]
    end: Final[bytes]
    key_bytes: Final[int]
    leases: Final[list[int]]
    renewed: Final[dict[int, int]]
    created: Final[int]
    def __init__(
        self,
        prefix: bytes,
        count: int,
        key_size: int,
        value_sizes: tuple[int, int],
        history: History | None,
    ) -> None: ...
    def parts(self, count: int, keys_max: int) -> list[bytes]: ...
    def adopt(self, responses: Iterable[bytes]) -> bool: ...
    def check_all(self, responses: Iterable[bytes]) -> str | None: ...
