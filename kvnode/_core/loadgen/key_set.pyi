class KeySet:
    prefix: bytes
    end: bytes
    key_bytes: int
    leases: list[int]
    created: int
    def __init__(
        self, prefix: bytes, count: int, key_size: int, value_sizes: tuple[int, int], seed: int,
        verify: bool,
    ) -> None: ...
    def parts(self, keys_max: int) -> list[bytes]: ...
