"""Backup archives in memory, which tests write without a cluster."""

import io
from collections.abc import Callable, Iterable, Iterator, Sequence

from kvnode.backup.files.archive import Archive, Backup
from kvnode.backup.files.changes import ChangeFile, store_of, write_changes
from kvnode.backup.files.storage import Folder, Listing
from kvnode.proto import kv_pb2, rpc_pb2

TIMELINE = "0001-c"


class Killed(BaseException):
    """Stands for kill -9."""


class MemoryStorage(Folder):
    """Calls `before` with the kind of each step: write, read, remove, list, or name (in a scan)."""

    def __init__(self) -> None:
        super().__init__("/memory")
        self.files: dict[str, bytes] = {}
        self.before: Callable[[str], object] = lambda kind: None

    def interrupt(self, steps: int, action: Callable[[], object]) -> None:
        """Calls `action` once, after so many steps."""
        left = iter(range(steps, -1, -1))
        self.before = lambda kind: next(left, None) == 0 and action()

    def write(self, name: str, data: bytes) -> None:
        self.before("write")
        self.files[name] = data

    def read(self, name: str) -> bytes:
        self.before("read")
        if (data := self.files.get(name)) is None:
            raise FileNotFoundError(name)
        return data

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            self.before("remove")
            self.files.pop(name, None)

    def _below(self, folder: str) -> list[str]:
        self.before("list")
        prefix = f"{folder}/" if folder else ""
        return sorted(name[len(prefix) :] for name in list(self.files) if name.startswith(prefix))

    def listing(self, folder: str = "") -> Listing:
        names = self._below(folder)
        return Listing(
            {name: 0 for name in names if "/" not in name},
            sorted({name.partition("/")[0] for name in names if "/" in name}),
        )

    def scan(self, folder: str, after: str = "") -> Iterator[tuple[str, int]]:
        for name in self._below(folder):
            if name > after:
                self.before("name")
                if (data := self.files.get(f"{folder}/{name}")) is not None:
                    yield name, len(data)


def kill() -> None:
    raise Killed


def events_at(first: int, times_ms: Sequence[int], value: bytes = b"v") -> bytes:
    """Returns a WatchResponse with one revision for each time."""
    return rpc_pb2.WatchResponse(
        events=[
            kv_pb2.Event(
                kv={
                    "key": b"k",
                    "value": value,
                    "mod_revision": revision,
                    "stamp": {"time_ms": time_ms},
                }
            )
            for revision, time_ms in enumerate(times_ms, first)
        ]
    ).SerializeToString()


def add_changes(
    archive: Archive,
    first: int,
    times_ms: Sequence[int],
    timeline: str = TIMELINE,
    value: bytes = b"v",
) -> ChangeFile:
    file = ChangeFile(timeline, first, first + len(times_ms) - 1, times_ms[0], times_ms[-1], 0)
    return write_changes(archive, file, events_at(first, times_ms, value), {})


def add_snapshot(
    archive: Archive,
    revision: int,
    time_ms: int,
    timeline: str = TIMELINE,
    own_ms: int = 0,
    data: bytes = b"x",
    compacted: int = 0,
    auth_epoch: int = 0,
) -> Backup:
    """`own_ms` is the time by the archiver's clock, if that differs from the node's."""
    return archive.add(
        io.BytesIO(data),
        Backup(
            (own_ms or time_ms) // 1000,
            store_of(timeline) or "c",
            revision,
            compacted or revision,
            0,
            len(data),
            "3.7.0",
            timeline=timeline,
            auth_epoch=auth_epoch,
            time_ms=time_ms,
            latest_ms=max(time_ms, own_ms),
        ),
    )
