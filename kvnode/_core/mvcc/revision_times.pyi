from typing import Final

from kvnode._core.mvcc.range_reader import RangeReader

def oldest_time_ms(reader: RangeReader) -> int: ...

class RevisionFinder:
    records_read: Final[int]
    def revision_at(self, reader: RangeReader, time_ms: int) -> tuple[int, int]: ...
