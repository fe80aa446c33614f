from collections.abc import Callable
from contextlib import AbstractContextManager
from mmap import mmap
from typing import Final, Protocol

from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.memtable import Memtable
from kvnode._core.storage.store import Store
from kvnode._core.storage.store_txn import ReadTxn, WriteTxn

class _Registry(Protocol):
    epoch: mmap
    def files(self, generation: int) -> AbstractContextManager[list[int]]: ...
    def change(self, generation: int, new_files: Callable[[list[int]], list[int]]) -> None: ...

class LayeredStore(Store):
    base: Final[LmdbStore]  # tests also use a store in memory
    tables: Final[tuple[Memtable, ...]]
    memory_bytes: Final[int]
    full: Final[bool]
    commits: Final[int]
    def __init__(
        self,
        base: Store,
        registry: _Registry,
        generation: int,
        memory_bytes: int = 0,
        seed: int = 0,
    ) -> None: ...
    def begin_read(self) -> ReadTxn: ...
    def failed_on_corruption(self) -> bool: ...
    def begin_write(self) -> WriteTxn: ...
    def freeze(self, memory_bytes: int = 0) -> None: ...
    def drop_flushed(self) -> Memtable: ...
    def bypass[Result](self, action: Callable[[], Result]) -> Result: ...
    def close(self) -> None: ...
