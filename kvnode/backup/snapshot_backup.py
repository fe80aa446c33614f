"""Takes a backup of a cluster.

The snapshot is first downloaded into a local file (`scratch`). This way a slow object store does
not pin pages of the member's database, and the snapshot is verified before it is stored.

One archive may hold the backups of several clusters, or of copies of one. So two archive records
are stored with a backup. Its `Origin` names its lineage. Its `SyncPoint` has the fingerprint of its
last revision, by which its cluster is recognized.
"""

import time
from contextlib import closing
from functools import partial
from typing import BinaryIO

from kvnode.backup.files.archive import Archive, Backup, new_backup_name
from kvnode.backup.files.changes import ChangeFile, mark_path
from kvnode.backup.files.records import Origin, SyncPoint, write_record
from kvnode.backup.fingerprints import Fingerprints, compare_history, read_fingerprints
from kvnode.backup.registration import foreign_backups, register
from kvnode.backup.restore.lineages import Lineages, store_id_of
from kvnode.backup.timeline_choice import choose_lineage
from kvnode.base.auth_epoch import epoch_of
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError, UnavailableError
from kvnode.base.files.folders import scratch
from kvnode.base.progress import Progress, no_progress
from kvnode.base.wire import protos
from kvnode.client.client import Client
from kvnode.client.reads.snapshot_download import receive
from kvnode.etcd_snapshot.database_file import open_scratch_file
from kvnode.etcd_snapshot.meta_bucket import read_meta
from kvnode.etcd_snapshot.summary import newest_revision

NO_KEY = b"\0"  # an unlikely key, read only for the response header
_REPLACED = "the store was replaced or upgraded during its snapshot; try again"


def scratch_for(archive: Archive) -> BinaryIO:
    """Returns a temporary file for a download. The archive's folder is one of the fallbacks.

    The download is not encrypted, so it must not touch the disk that holds encrypted backups.
    """
    return scratch("" if archive.keys.encrypts else archive.storage.location)


def auth_epoch(client: Client) -> int:
    """Returns a number that grows with each change of users or roles. Errors: the client's.

    Turning authentication on does not raise the auth revision, so the lowest bit shows that.
    """
    status = client.auth_status()
    return epoch_of(status.auth_revision, status.enabled)


def take(client: Client, archive: Archive, progress: Progress = no_progress) -> Backup:
    """Stores a verified backup. Errors: those of `download` and of the archive."""
    archive.refuse_plain_text()
    identity = client.store_identity()
    store = store_id_of(identity)
    with scratch_for(archive) as file:
        backup = download(client, file, count_keys=True, progress=progress)
        fingerprint = identify(client, backup, store, identity.revision).for_names_in(archive)
        sync_point = SyncPoint(backup.name, backup.revision, fingerprint)
        lineage, tail = _find_lineage(client, archive, store)
        if tail and backup.compacted <= tail.last < backup.revision:
            # The backup is ahead of the archived changes: say it has revision 105, and they end at
            # 100. An archiver that follows a copy of this cluster could add a different 105. So
            # leave a revision marker where archivers look before each write, and then look again.
            # Either the archiver sees the marker, or we see its files, and one of us leaves the
            # lineage.
            archive.storage.write(mark_path(sync_point._replace(name=tail.timeline)), b"")
            lineage, _ = _find_lineage(client, archive, store)
        register(client, archive, backup.name)
        write_record(archive.storage, Origin(lineage, backup.name, store))
        write_record(archive.storage, sync_point)
        return archive.add(file, backup, progress)


def _find_lineage(client: Client, archive: Archive, store: str) -> tuple[str, ChangeFile | None]:
    """Returns the name of the cluster's lineage, and its last change file."""
    # List the archive before asking the cluster. Otherwise an archiver could store a newer revision
    # in between, and the cluster would seem to have gone back.
    lineages = Lineages(archive)
    lineages.record_inferred()
    identity = client.store_identity()
    if store_id_of(identity) != store:
        raise UnavailableError(_REPLACED)
    name = choose_lineage(
        lineages, identity, partial(compare_history, client), partial(foreign_backups, client)
    )
    return name, next((lineage.tail for lineage in lineages.stored if lineage.name == name), None)


def identify(client: Client, backup: Backup, store: str, revision: int) -> Fingerprints:
    """Returns the fingerprints of a download's last revision, unless that is compacted.

    store, revision: what the cluster had before the download.
    Errors: UnavailableError if it is another store now; the client's.
    """
    by_revision = {}
    if backup.revision > backup.compacted:
        by_revision = read_fingerprints(client, backup.revision, backup.revision)
    now = client.store_identity()
    if store_id_of(now) != store or not revision <= backup.revision <= now.revision:
        raise UnavailableError(_REPLACED)
    return by_revision.get(backup.revision, Fingerprints())


def download(
    client: Client, file: BinaryIO, count_keys: bool, progress: Progress = no_progress
) -> Backup:
    """Writes a snapshot into a scratch file, rewinds the file, and returns the manifest.

    count_keys: counting sorts the keys, which takes about 50 MB and holds the GIL.
    Errors: the client's, CorruptionError.
    """
    taken = int(time.time())
    # A partitioned member may be stale, so get the current revision with a linearizable read.
    now = client.range(NO_KEY).header
    receive(client.snapshot(), file, progress)
    with closing(open_scratch_file(file)) as source:
        if count_keys:
            source.file.report_to(progress)
            summary = source.summary()
            keys, newest = int(summary["totalKey"]), int(summary["revision"])
        else:
            keys, newest = 0, newest_revision(source.file)
        meta = read_meta(source.file)
        # A compaction may have removed the last revision's records, if they were deletions.
        revision = max(newest, meta.revision_min)
    if revision < now.revision:
        raise UnavailableError(
            f"the member that sent the snapshot is at revision {revision}, "
            f"but the cluster is at {now.revision}; try again"
        )
    size = file.tell()
    file.seek(0)
    return Backup(
        taken=taken,
        cluster=f"{now.cluster_id:x}",
        revision=revision,
        compacted=meta.revision_min,
        keys=keys,
        bytes=size,
        version=meta.version,
        name=new_backup_name(taken),
    )


def report(client: Client, backup: Backup) -> None:
    """Reports a backup to the cluster, whose /metrics then show its age. Errors: the client's."""
    age = max(0, int(time.time()) - backup.taken)
    body = protos.RecordBackupRequest.encode(age_seconds=age)
    try:
        client.call(Kind.RECORD_BACKUP, body, repeats=True)
    except RequestError as error:
        # etcd does not have this request. And a full disk must not fail a good backup.
        if error.code not in (Code.UNKNOWN_KIND, Code.NO_SPACE):
            raise
