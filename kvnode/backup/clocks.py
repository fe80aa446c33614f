"""Reads the two clocks that must agree before anything expires.

With only one, a clock that jumps a year ahead would make every backup look old, and pruning would
remove them. So every choice between the two readings makes the backup look younger. A new backup
gets the later reading as its date, in case one clock is behind. The earlier reading counts as the
present, in case one clock is ahead. One wrong clock can then only keep a backup for too long.
"""

import time
from contextlib import suppress
from typing import NamedTuple

from kvnode.backup.files.changes import last_file, list_timelines
from kvnode.backup.files.storage import Storage


class ClockReadings(NamedTuple):
    """One moment by two clocks, in milliseconds since 1970."""

    own_ms: int
    other_ms: int
    """The node's time. On etcd, and without a cluster, it is the storage's."""

    @property
    def earlier_ms(self) -> int:
        """Measure an age up to this time. Then one fast clock can't make anything look old."""
        return min(self.own_ms, self.other_ms)

    @property
    def later_ms(self) -> int:
        """Date new things with this time. Then one slow clock can't make them look old."""
        return max(self.own_ms, self.other_ms)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def storage_ms(storage: Storage) -> int:
    """Returns when the storage last received a change file, by its own clock, or else 0.

    An archiver writes one every minute. Asking writes nothing, so it works on a full volume.
    Errors: the storage's.
    """
    newest = 0.0
    for timeline in list_timelines(storage):
        while tail := last_file(storage, timeline):
            with suppress(FileNotFoundError):  # The archiver has just replaced it.
                newest = max(newest, storage.modified(tail.name))
                break
    return int(newest * 1000)
