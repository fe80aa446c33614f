"""Downloads a snapshot into a file.

Invariant: the file only appears under its name once it is complete, durable and verified.
"""

import hashlib
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

from kvnode.base.errors import CorruptionError
from kvnode.base.files.atomic_file import atomic_file
from kvnode.base.progress import Progress, no_progress
from kvnode.client.results import SnapshotPart

_DIGEST_BYTES = 32


def save(parts: Iterable[SnapshotPart], path: Path, progress: Progress = no_progress) -> str:
    """Saves a snapshot and returns the etcd version that the server reported, if any.

    Errors: CorruptionError, OSError, and whatever `parts` raises. A failure leaves no file.
    """
    with atomic_file(path, shared=True) as file:
        return receive(parts, file, progress)


def receive(parts: Iterable[SnapshotPart], file: BinaryIO, progress: Progress = no_progress) -> str:
    """Like `save`, but writes to an open file."""
    version = ""
    digest = hashlib.sha256()
    tail = b""
    received = 0
    progress("downloading", 0, None)  # a member reads all its records before the first byte
    for part in parts:
        version = part.version or version
        blob = part.blob
        file.write(blob)
        received += len(blob)
        progress("downloading", received, received + part.remaining_bytes)
        # The stream ends with the SHA-256 of all bytes before it, which may or may not be a message
        # of its own. So the last 32 bytes wait in `tail`, and are hashed only if more follow.
        if len(blob) < _DIGEST_BYTES:
            blob = tail + blob
        else:
            digest.update(tail)
        digest.update(memoryview(blob)[:-_DIGEST_BYTES])
        tail = blob[-_DIGEST_BYTES:]
    if digest.digest() != tail:
        raise CorruptionError("the downloaded snapshot does not match its checksum; take it again")
    return version
