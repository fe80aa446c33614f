"""Tells a cluster from its clone by the names of the backups that it remembers.

Fingerprints can't tell them apart after a compaction, or if only the users differ. So a backup is
registered before it is stored: the cluster remembers its name (_core/state/backup_names), and an
archive record says so. A cluster that lacks one of a lineage's registered names has not taken that
backup. Another copy of the cluster took it, although this does not show which copy is the original.

Invariant: a name is in the cluster before its record is in the archive. List the archive first, and
then ask the cluster. An interrupted backup then leaves only a name that nobody asks for.
"""

from collections.abc import Sequence

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.records import Registration, write_record
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
from kvnode.base.versions import BACKUP_NAMES_MAX, FORMAT_BACKUP_NAMES
from kvnode.base.wire import protos
from kvnode.client.client import Client
from kvnode.client.results import RevisionAtResult, UpgradeStatusResult


def register(client: Client, archive: Archive, backup: str) -> None:
    """Registers a backup, if the cluster can remember it. Errors: the client's, the storage's."""
    ask_format = protos.UpgradeStatusRequest.encode(linearizable=True)
    try:
        status = UpgradeStatusResult.decode(client.call(Kind.UPGRADE_STATUS, ask_format))
        if status.format_in_force < FORMAT_BACKUP_NAMES:
            return
        client.call(
            Kind.RECORD_BACKUP, protos.RecordBackupRequest.encode(name=backup), repeats=True
        )
    except RequestError as error:
        # etcd does not have these requests. And a full disk must not fail a good backup.
        if error.code not in (Code.UNKNOWN_KIND, Code.NO_SPACE):
            raise
    else:
        write_record(archive.storage, Registration(backup))


def foreign_backups(client: Client, registered: Sequence[str]) -> list[str]:
    """Returns those of these backups that the cluster has not taken. Errors: the client's."""
    if not registered:
        return []
    response = client.call(
        Kind.REVISION_AT, protos.RevisionAtRequest.encode(now=True, backups=True)
    )
    known = {name.decode(errors="replace") for name in RevisionAtResult.decode(response).backups}
    # A name starts with its time. If the cluster's list is full, it may have forgotten older ones.
    forgotten_before = min(known) if len(known) >= BACKUP_NAMES_MAX else ""
    return [name for name in registered if name not in known and name > forgotten_before]
