"""Reduces a backup archive's changes to those that make up the last state.

A restore imports a snapshot, and then the later changes from a backup archive. If it keeps no
history, it needs only the last of a million puts to one key. `HistoryFilter` first scans the
changes, to learn the newest revision of each key. It can then filter out the older ones.

Only the last change tells which earlier ones are still needed. So the changes wait in a temporary
file. Whenever that has doubled, the replaced ones are removed from it.

Invariants:
  1. The archive is read once.
  2. The file holds at most twice the changes that were live at one time, plus SPARE_BYTES and one
     change file.
  3. The events that remain don't depend on how the changes were divided into files.
"""

from collections.abc import Iterable, Iterator
from typing import BinaryIO, NamedTuple, Protocol

from kvnode.base.limits import MIB
from kvnode.etcd_files.history_filter import HistoryFilter

SPARE_BYTES = 4 * MIB


class ArchivedEvents(Protocol):
    """Events in field 11 of `data`, of which the revisions `first` to `last` are imported.

    `leases` has the TTLs of their leases by ID, or 0 if that is not known.
    """

    @property
    def data(self) -> bytes: ...
    @property
    def first(self) -> int: ...
    @property
    def last(self) -> int: ...
    @property
    def leases(self) -> dict[int, int]: ...


class _FilteredEvents(NamedTuple):
    data: bytes
    first: int
    last: int
    leases: dict[int, int]


class _FileExtent(NamedTuple):
    """Where the revisions `first` to `last` are in the temporary file."""

    offset: int
    size: int
    first: int
    last: int


class LiveChanges:
    """Collects changes in the empty `file`, and then yields those that `history` keeps."""

    def __init__(self, history: HistoryFilter, file: BinaryIO) -> None:
        self._history = history
        self._file = file
        self._stored: list[_FileExtent] = []
        self._size = 0
        self._leases: dict[int, int] = {}

    def collect(self, changes: Iterable[ArchivedEvents]) -> None:
        """Reads and scans all changes. Errors: theirs, DecodeError, CorruptionError, OSError."""
        size_max = SPARE_BYTES
        for events in changes:
            self._history.scan_changes(events.data, events.first, events.last)
            self._leases |= {
                id: ttl or self._leases.get(id, 0) for id, ttl in events.leases.items()
            }
            self._append(events)
            if self._size > size_max:
                self._shrink()
                size_max = 2 * self._size + SPARE_BYTES

    def __iter__(self) -> Iterator[ArchivedEvents]:
        yield _FilteredEvents(b"", 0, 0, self._leases)
        yield from self._read(self._stored)

    def _shrink(self) -> None:
        """Rewrites the file in place. Nothing grows, so writing never overtakes reading."""
        old = self._stored
        self._stored = []
        self._size = 0
        for events in self._read(old):
            self._append(events)

    def _append(self, changes: ArchivedEvents) -> None:
        self._stored.append(_FileExtent(self._size, len(changes.data), changes.first, changes.last))
        self._file.seek(self._size)
        self._size += self._file.write(changes.data)

    def _read(self, stored: list[_FileExtent]) -> Iterator[ArchivedEvents]:
        for offset, size, first, last in stored:
            self._file.seek(offset)
            if data := self._history.filter_changes(self._file.read(size), first, last):
                yield _FilteredEvents(data, first, last, {})
