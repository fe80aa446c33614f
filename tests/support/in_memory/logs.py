"""Creates, fills and reopens a WAL on a simulated disk."""

from kvnode.storage.wal.log import Log
from kvnode.storage.wal.state import LogState
from tests.support.in_memory.memory_disk import MemDisk

STATE = LogState(0xC1, 0xA1)
SMALL = 4096


def make(disk: MemDisk, **options: int) -> Log:
    return Log.create(disk, "/wal", STATE, **{"segment_bytes": SMALL, **options})


def reopen(disk: MemDisk, **options: int) -> Log:
    return Log.open(disk, "/wal", **{"segment_bytes": SMALL, **options})


def entries(first: int, count: int, term: int = 1, size: int = 300) -> list:
    return [(i, term, i % 3, bytes([i % 256]) * size) for i in range(first, first + count)]


def save(log: Log, *args) -> None:
    log.append(*args)
    assert log.submit() <= log.completed()


def sync(log: Log, disk: MemDisk) -> None:
    """Makes everything durable, also on a lazy disk."""
    ticket = log.submit()
    disk.writers[-1].step()
    assert log.completed() == ticket


def all_entries(log: Log) -> list:
    if log.last_index < log.first_index:
        return []
    return log.entries(log.first_index, log.last_index + 1, 1 << 30)
