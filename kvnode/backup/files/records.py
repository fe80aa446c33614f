"""Writes and lists the archive records, which describe lineages, timelines and backups.

These records keep the data of two clusters apart, even if one is a copy of the other and has its
ID.

They are empty files beside the manifests, so one listing shows them all.

    LINEAGE.has.NAME.STORE               the timeline or snapshot backup NAME is from this store ID
    LINEAGE.retired.REVISION.NUMBER      it was retired at this revision and this backup's number
    BACKUP.tie.REVISION.FINGERPRINT      the snapshot's cluster had this revision
    BACKUP.registered                    the snapshot's cluster remembers this name (registration)
    BACKUP.outdated.REVISION.TIME        the snapshot's users changed at some time after this point
    TIMELINE.outage.START.END            etcd changed between these times, and no archiver saw when

Invariant: a record is written before the files that it describes, and listed after them. So a
reader that sees a backup also sees its records, and does not take it for an old backup that has
none.

Releases that know no records ignore them, so records need no new format.
"""

import re
from typing import NamedTuple

from kvnode.backup.files.storage import Storage

_ID = "[0-9a-f]{1,16}"
_NUMBER = "[0-9]{1,19}"
_LINEAGE = f"L{_NUMBER}-{_ID}"
_NAME = "[-0-9a-fTZ]+"
_ORIGIN = re.compile(rf"({_LINEAGE})\.has\.({_NAME})\.({_ID})")
_RETIREMENT = re.compile(rf"({_LINEAGE})\.retired\.({_NUMBER})\.({_NUMBER})")
_SYNC_POINT = re.compile(rf"({_NAME})\.tie\.({_NUMBER})\.([0-9a-f]{{8}})")
_REGISTRATION = re.compile(rf"({_NAME})\.registered")
_OUTDATED = re.compile(rf"({_NAME})\.outdated\.({_NUMBER})\.({_NUMBER})")
_OUTAGE = re.compile(rf"({_NAME})\.outage\.({_NUMBER})\.({_NUMBER})")


class Origin(NamedTuple):
    """The timeline or snapshot backup `name` belongs to `lineage`, and came from this store ID."""

    lineage: str
    name: str
    store: str

    @property
    def path(self) -> str:
        return f"{self.lineage}.has.{self.name}.{self.store}"


class Retirement(NamedTuple):
    """The operator retired a lineage, whose highest revision and backup number were these.

    It holds only while the lineage has nothing newer, because a cluster that writes is in use.
    """

    lineage: str
    revision: int
    number: int

    @property
    def path(self) -> str:
        return f"{self.lineage}.retired.{self.revision}.{self.number}"


class SyncPoint(NamedTuple):
    """The cluster of the backup or timeline `name` had a revision with this fingerprint.

    The fingerprint ties the backup to one history: a cluster or a change file with other events at
    that revision belongs to another.

    For a backup, the revision is its own, or one just after it. Only those sync points are stored
    as records. A timeline's come from its change files.
    """

    name: str
    revision: int
    fingerprint: int

    @property
    def path(self) -> str:
        return f"{self.name}.tie.{self.revision}.{self.fingerprint:08x}"


class Outage(NamedTuple):
    """A timeline's state is unknown between two times, in milliseconds since 1970.

    etcd's changes are dated when they arrive. So those that the archiver reads after a pause were
    made at some time during the pause.
    """

    timeline: str
    start_ms: int
    end_ms: int

    @property
    def path(self) -> str:
        return f"{self.timeline}.outage.{self.start_ms}.{self.end_ms}"


class Registration(NamedTuple):
    """The cluster of the backup `name` remembers that name. See backup/registration."""

    name: str

    @property
    def path(self) -> str:
        return f"{self.name}.registered"


class OutdatedUsers(NamedTuple):
    """The users of the snapshot `name` are known only up to a revision and a time (ms since 1970).

    An archiver found other users or roles when it next looked. See backup/user_changes.
    """

    name: str
    revision: int
    time_ms: int

    @property
    def path(self) -> str:
        return f"{self.name}.outdated.{self.revision}.{self.time_ms}"


class Records(NamedTuple):
    origins: list[Origin]
    retirements: list[Retirement]
    sync_points: list[SyncPoint]
    outages: list[Outage]
    registrations: list[Registration]
    outdated_users: list[OutdatedUsers]


def write_record(
    storage: Storage,
    record: Origin | Retirement | SyncPoint | Outage | Registration | OutdatedUsers,
) -> None:
    storage.write(record.path, b"")


def list_records(storage: Storage) -> Records:
    records = Records([], [], [], [], [], [])
    for name in sorted(storage.listing().files):
        if match := _ORIGIN.fullmatch(name):
            records.origins.append(Origin(*match.groups()))
        elif match := _RETIREMENT.fullmatch(name):
            records.retirements.append(Retirement(match[1], int(match[2]), int(match[3])))
        elif match := _SYNC_POINT.fullmatch(name):
            records.sync_points.append(SyncPoint(match[1], int(match[2]), int(match[3], 16)))
        elif match := _OUTAGE.fullmatch(name):
            records.outages.append(Outage(match[1], int(match[2]), int(match[3])))
        elif match := _REGISTRATION.fullmatch(name):
            records.registrations.append(Registration(match[1]))
        elif match := _OUTDATED.fullmatch(name):
            records.outdated_users.append(OutdatedUsers(match[1], int(match[2]), int(match[3])))
    return records


def remove_records(storage: Storage, backup: str) -> None:
    """Removes the records of a backup. A timeline's stay, so that its name is not used again."""
    stored = list_records(storage)
    records: list[Origin | SyncPoint | Registration | OutdatedUsers] = [
        *stored.origins,
        *stored.sync_points,
        *stored.registrations,
        *stored.outdated_users,
    ]
    if paths := [record.path for record in records if record.name == backup]:
        storage.remove(paths)
