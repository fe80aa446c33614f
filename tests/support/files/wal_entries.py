"""Reads the entries of a stopped node's WAL without modifying any file."""

from collections.abc import Iterator
from pathlib import Path

from kvnode._core.wal.wal_records import read_entries
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.wal.recover import list_segments, scan_log

CHUNK_BYTES = 8 << 20
FIRST_KIND_AT = 88  # after the batch header and the first group header


def wal_entries(
    folder: Path, first: int = 0, last: int | None = None
) -> Iterator[list[tuple[int, int, int, bytes]]]:
    """Yields lists of (index, term, type, data) from `first` to `last`, by default the whole WAL.

    Raises IndexError if the WAL starts after `first` or ends before `last`.
    """
    disk = RealDisk()
    scan = scan_log(disk, str(folder), list_segments(disk, str(folder))[0].first - 1)
    try:
        at = max(first, scan.table.first)
        last = scan.table.last if last is None else last
        if first and first < at:
            raise IndexError(f"the log starts at {at}, after {first}")
        if last > scan.table.last:
            raise IndexError(f"the log ends at {scan.table.last}, before {last}")
        while at <= last:
            number, offset, size, end = scan.table.span(at, last + 1, CHUNK_BYTES)
            segment = scan.segments[number - scan.segments[0].number]
            data = disk.read(segment.handle, offset, size)
            yield read_entries(data, offset, segment.seed, scan.table, at, end, segment.path)
            at = end
    finally:
        scan.close(disk)
        disk.shutdown()


def first_kinds(folder: Path) -> list[int]:
    """Returns the kind of each batch's first request, in log order."""
    return [
        data[FIRST_KIND_AT]
        for entries in wal_entries(folder)
        for _, _, kind, data in entries
        if kind == 0 and len(data) > FIRST_KIND_AT
    ]
