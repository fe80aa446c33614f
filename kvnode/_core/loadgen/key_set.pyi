from typing import Final

class KeySet:
    prefix: Final[bytes]
    end: Final[bytes]
    key_bytes: Final[int]
    leases: Final[list[int]]
    created: Final[int]
    def __init__(
        self, prefix: bytes, count: int, key_size: int, value_sizes: tuple[int, int], seed: int,
        verify: bool,
    ) -> None: ...
    def parts(self, keys_max: int) -> list[bytes]: ...
