"""An in-memory replacement for `storage/snapshot/folder`.

A snapshot file is a sequence of the database's records. The synced part of an incoming file
survives a power cut. Outgoing files don't survive a restart.
"""

import struct
from collections.abc import Callable
from typing import TYPE_CHECKING

from kvnode.base.trees import TREE_COUNT
from kvnode.storage.snapshot.file_format import SnapshotID
from kvnode.storage.snapshot.receive import ChunkWritten, FileCompleted, FileOpened, IncomingEvent
from tests.ext.memory_store import MemStore
from tests.sim.links import INCOMING
from tests.sim.world import MS

if TYPE_CHECKING:
    from tests.sim.member import Member

RECORD = struct.Struct("<BII")


def map_bytes(store: MemStore) -> bytes:
    """Serializes all records of a database."""
    parts = []
    with store.begin_read() as txn:
        for tree in range(TREE_COUNT):
            for key, value in txn.items(tree):
                parts += [RECORD.pack(tree, len(key), len(value)), key, value]
    return b"".join(parts)


def database_of(data: bytes) -> MemStore:
    """Rebuilds a database from the output of `map_bytes`."""
    store = MemStore()
    at = 0
    with store.begin_write() as txn:
        while at < len(data):
            tree, key, value = RECORD.unpack_from(data, at)
            at += RECORD.size
            txn.put(tree, data[at : at + key], data[at + key : at + key + value])
            at += key + value
        txn.commit()
    return store


class File:
    """Replaces `storage/snapshot/send.OutgoingFile`."""

    def __init__(self, folder: Folder, name: SnapshotID, data: bytes) -> None:
        self.folder = folder
        self.name = name
        self.data = data

    def read(self, offset: int, size: int) -> bytes:
        return self.data[offset : offset + size]

    def remove(self) -> None:
        self.folder.remove_outgoing(self.name.file)


class Folder:
    """A member's snapshot folder, which persists across restarts."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.world = member.sim.world
        self.files: dict[int, File] = {}
        self.name: SnapshotID | None = None  # the incoming file
        self.data = bytearray()
        self.durable = 0
        self.complete = False

    def crash(self, power: bool) -> None:
        if power:
            del self.data[self.durable :]

    def empty(self) -> None:
        """Deletes the incoming file."""
        self.name, self.data, self.durable, self.complete = None, bytearray(), 0, False

    def clean_up(self, applied: int) -> int:
        self.files.clear()
        if self.name is not None and self.name.index <= applied:
            self.empty()
        return self.name.index if self.name is not None else 0

    def outgoing(self, name: SnapshotID) -> File:
        if name.file not in self.files:
            raise FileNotFoundError(name)
        return self.files[name.file]

    def remove_outgoing(self, file: int) -> None:
        self.files.pop(file, None)

    def incoming(self) -> Incoming:
        return Incoming(self)

    def room_bytes(self) -> int:
        return 0 if self.member.disk_full else 1 << 40

    def is_ready(self, index: int, term: int) -> bool:
        return self.complete and self.name is not None and self.name[:2] == (index, term)

    def received(self, index: int, term: int) -> MemStore:
        """Returns the database of a fully received snapshot."""
        assert self.is_ready(index, term), f"no snapshot at {index}, term {term} was received"
        return database_of(bytes(self.data))


class Incoming:
    """Replaces `storage/snapshot/receive.IncomingThread` for one run of consensus."""

    def __init__(self, folder: Folder) -> None:
        self.folder = folder
        self.events: list[IncomingEvent] = []
        self.jobs: list[Callable[[], None]] = []
        self.queued_begins = 0

    def fileno(self) -> int:
        return INCOMING

    def poll(self) -> list[IncomingEvent]:
        events, self.events = self.events, []
        return events

    def _put(self, job: Callable[[], None]) -> None:
        """Queues a job. Jobs run in order, each after a delay, as if on another thread."""
        self.jobs.append(job)
        if len(self.jobs) == 1:
            self._next()

    def _next(self) -> None:
        member = self.folder.member

        def done() -> None:
            self.jobs[0]()
            self.jobs.pop(0)
            if self.queued_begins:
                self.events.clear()
            if self.events:
                member.loop.ready(INCOMING)
            if self.jobs:
                self._next()

        member.later(self.folder.world.between(100, 5 * MS), done)

    def begin(self, name: SnapshotID) -> None:
        self.events.clear()
        self.queued_begins += 1

        def job() -> None:
            self.queued_begins -= 1
            folder = self.folder
            if name != folder.name:
                folder.empty()
                folder.name = name
            self.events.append(FileOpened(name, len(folder.data), folder.complete))

        self._put(job)

    def write(self, offset: int, data: bytes | memoryview) -> None:
        def job() -> None:
            folder = self.folder
            assert offset == len(folder.data)
            folder.data += data
            if folder.world.chance(0.3):
                folder.durable = len(folder.data)
            self.events.append(ChunkWritten(folder.name, len(folder.data)))

        self._put(job)

    def finish(self) -> None:
        def job() -> None:
            folder = self.folder
            assert folder.name is not None and len(folder.data) == folder.name.size
            folder.durable, folder.complete = len(folder.data), True
            self.events.append(FileCompleted(folder.name))

        self._put(job)

    def forget(self) -> None:
        self._put(self.folder.empty)

    def discard(self, applied: int) -> None:
        def job() -> None:
            if self.folder.name is not None and self.folder.name.index <= applied:
                self.folder.empty()

        self._put(job)

    def close(self) -> None:
        self.jobs.clear()
