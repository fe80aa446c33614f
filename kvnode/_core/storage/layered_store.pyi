from collections.abc import Callable
from typing import Any, Final, TypeVar

from kvnode._core.storage.memtable import Memtable
from kvnode._core.storage.store import Store
from kvnode._core.storage.storetxn import ReadTxn, WriteTxn
from kvnode._core.storage.table_registry import TableRegistry

_Result = TypeVar("_Result")

class LayeredStore(Store):
    base: Final[Any]
    tables: Final[tuple[Memtable, ...]]
    memory_bytes: Final[int]
    full: Final[bool]
    commits: Final[int]
    def __init__(
        self, base: Store, registry: TableRegistry, generation: int, memory_bytes: int = 0,
        seed: int = 0,
    ) -> None: ...
    def begin_read(self) -> ReadTxn: ...
    def begin_write(self) -> WriteTxn: ...
    def freeze(self) -> None: ...
    def drop_flushed(self) -> Memtable: ...
    def bypass(self, action: Callable[[], _Result]) -> _Result: ...
    def close(self) -> None: ...
