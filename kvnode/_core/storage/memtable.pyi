from typing import Final

from kvnode._core.storage.store_txn import WriteTxn

CAPACITY_BYTES_MAX: int

class Memtable:
    inode: Final[int]
    used_bytes: Final[int]
    has_changes: Final[bool]
    def __init__(self, fd: int, capacity_bytes: int = 0, seed: int = 0) -> None: ...
    def write_to(self, txn: WriteTxn) -> None: ...
