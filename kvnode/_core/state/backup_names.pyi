from kvnode._core.mvcc.range_reader import RangeReader

BACKUP_NAMES_MAX: int

def backup_names(reader: RangeReader) -> list[bytes]: ...
