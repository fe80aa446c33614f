from typing import Final

from kvnode._core.mvcc.ranges import RangeReader

class RevisionFinder:
    records_read: Final[int]
    def revision_at(self, reader: RangeReader, time_ms: int) -> tuple[int, int]: ...
