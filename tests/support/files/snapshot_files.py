"""Creates and receives a snapshot file as a member would."""

import select
from pathlib import Path

from kvnode.storage.snapshot.file_format import SnapshotID
from kvnode.storage.snapshot.receive import IncomingFolder
from kvnode.storage.snapshot.send import OutgoingFile, SnapshotCopy
from kvnode.storage.store import open_for_write
from tests.support.files.copiers import copiers
from tests.support.files.writable_database import apply, content

CLUSTER = 77
CHUNK = 10_000

Content = list[list[tuple[bytes, bytes]]]


def create_snapshot(root: Path) -> tuple[OutgoingFile, Content]:
    database = open_for_write(root)
    for index in range(1, 61):
        apply(database, index, 600)
        if index % 20 == 0:
            database.flusher.flush_now()
    copy = SnapshotCopy(copiers(), CLUSTER, 0, database, 5)
    assert select.select([copy.fileno()], [], [], 30)[0]
    name = copy.collect()
    assert isinstance(name, SnapshotID) and name[:3] == (60, 1, 5)
    copy.close()
    expected = content(database.store)
    for index in range(61, 70):
        apply(database, index)
    database.close()
    return OutgoingFile(root, name), expected


def receive(folder: IncomingFolder, file: OutgoingFile, to: int | None = None) -> None:
    assert to is None or to <= file.name.size
    while folder.received < (file.name.size if to is None else to):
        size = min(CHUNK, file.name.size - folder.received)
        folder.write(folder.received, file.read(folder.received, size))
