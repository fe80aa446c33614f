from collections.abc import Callable, Iterator
from typing import Any, final

@final
class BlockWriter:
    def __init__(
        self,
        write: Callable[[bytes, int], object],
        choose: Callable[[bytes, bytes], bytes],
        block_bytes: int,
        with_frames: bool,
    ) -> None: ...
    @property
    def taken(self) -> int: ...

@final
class UnsortedRun:
    def __init__(self, encode: Callable[[Any], bytes]) -> None: ...
    @property
    def memory_bytes(self) -> int: ...
    def add(self, items: list[Any]) -> None: ...
    def sort_into(self, writer: BlockWriter) -> None: ...

def merge(runs: list[Iterator[bytes]], writer: BlockWriter) -> None: ...
