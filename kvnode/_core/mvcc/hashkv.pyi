from typing import Final

from kvnode._core.mvcc.range_reader import RangeReader

class HistoryHash:
    code: Final[int]
    done: Final[bool]
    crc: Final[int]
    revision: Final[int]
    compact_revision: Final[int]
    current_revision: Final[int]
    def __init__(self, reader: RangeReader, revision: int = 0, whole: bool = False) -> None: ...
    @property
    def lowest(self) -> int: ...
    def step(self, work_max: int) -> bool: ...
