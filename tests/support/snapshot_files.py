"""Receives a snapshot file as a member would."""

from __future__ import annotations

from kvnode.storage.snapshot.receive import (
    IncomingFolder,
)
from kvnode.storage.snapshot.send import OutgoingFile

CLUSTER = 77
CHUNK = 10_000


def receive(folder: IncomingFolder, file: OutgoingFile, to: int | None = None) -> None:
    assert to is None or to <= file.name.size
    while folder.received < (file.name.size if to is None else to):
        size = min(CHUNK, file.name.size - folder.received)
        folder.write(folder.received, file.read(folder.received, size))
