"""Takes a backup of a cluster. Callers: cli/backup, archiver.

The snapshot is first downloaded into a local file (`scratch`). This way a slow object store does
not pin pages of the member's database, and the snapshot is verified before it is stored.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing
from typing import BinaryIO

from kvnode._core.etcd_files.summary import newest_revision
from kvnode.backup.archive import Archive, Backup
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError, UnavailableError
from kvnode.base.folders import scratch
from kvnode.client.client import Client
from kvnode.client.messages import message
from kvnode.client.snapshot_download import receive
from kvnode.etcd_snapshot.heads import read_heads
from kvnode.etcd_snapshot.source import Source

NO_KEY = b"\0"          # an unlikely key, read only for the response header


def source_of(file: BinaryIO) -> Source:
    """Opens the snapshot in a scratch file."""
    file.flush()
    return Source(f"/proc/self/fd/{file.fileno()}")


def take(
    client: Client, archive: Archive, confirm: Callable[[Backup], Backup] | None = None
) -> Backup:
    """Stores a verified backup.

    confirm: the archiver's; it is called after the download, and returns the manifest to store.
        The keys are then not counted, because that holds them all in memory.
    Errors: those of the client, the archive and `confirm`; CorruptionError.
    """
    taken = int(time.time())
    # A partitioned member may be stale, so get the current revision with a linearizable read.
    now = client.range(NO_KEY).header
    # The plain snapshot must not touch the disk that holds encrypted backups.
    with scratch("" if archive.keys.encrypts else archive.storage.place) as file:
        receive(client.snapshot(), file)
        with closing(source_of(file)) as source:
            keys = 0 if confirm else int(source.summary()["totalKey"])
            heads = read_heads(source.file)
            revision = max(newest_revision(source.file), heads.revision_min)
        if revision < now.revision:
            raise UnavailableError(f"the member that sent the snapshot is at revision {revision}, "
                                   f"but the cluster is at {now.revision}; try again")
        size = file.tell()
        file.seek(0)
        manifest = Backup(
            taken, f"{now.cluster_id:x}", revision, heads.revision_min, keys, size, heads.version)
        return archive.add(file, confirm(manifest) if confirm else manifest)


def report(client: Client, backup: Backup) -> None:
    """Reports a backup to the cluster, whose /metrics then show its age. Errors: the client's."""
    age = max(0, int(time.time()) - backup.taken)
    try:
        client.call(Kind.RECORD_BACKUP, message(age), repeats=True)
    except RequestError as error:
        if error.code != Code.UNKNOWN_KIND:      # etcd does not have this request
            raise
