"""Reads the data directory of a stopped etcd member, without modifying it.

    member/snap/db                  the database
    member/snap/<index>.snap.db     a database received from the leader but not yet installed
    member/snap/*.snap              the members, in etcd 3.5 (etcd_files/membership)
    member/wal                      the WAL, which may be ahead of the database

etcd writes its database every 100 ms, and does not fsync when only the commit index changes. An
acknowledged entry may therefore be only in the WAL, with no sign that it was committed. But it is
in the logs of a majority. So, as in an election, the most up-to-date log of any majority has all
acknowledged entries. It may also have a few that were never acknowledged.
"""

import contextlib
import fcntl
import os
import re
from collections.abc import Callable, Iterator, Sequence
from itertools import zip_longest
from pathlib import Path

from kvnode.base.errors import ArgumentError, CallerError, CorruptionError
from kvnode.base.files.file_types import exists, is_folder
from kvnode.base.files.safe_paths import closing_fd
from kvnode.base.limits import MEMBERS_MAX
from kvnode.etcd_files import membership
from kvnode.etcd_files.buckets import is_auth_enabled
from kvnode.etcd_files.older_versions import login_warning
from kvnode.etcd_files.wal import read_log
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
from kvnode.etcd_snapshot.meta_bucket import read_meta
from kvnode.state.members import MemberTable

_RECEIVED = re.compile(r"([0-9a-f]{16})\.snap\.db")


def etcd_folders(path: str, wal_dir: str = "") -> tuple[Path, Path]:
    """Returns the directories of etcd's database and of its WAL. Errors: CallerError."""
    snap = Path(path) / "member" / "snap"
    wal = Path(wal_dir) if wal_dir else snap.with_name("wal")
    if not exists(snap / "db") or not is_folder(wal):
        raise CallerError(
            f"{path} is not an etcd data directory: member/snap/db or member/wal is missing "
            "(if the WAL is elsewhere, use --source-wal-dir)"
        )
    return snap, wal


def is_running(snap: Path, wal: Path) -> bool:
    """Returns whether an etcd has locked its database or its WAL. Errors: OSError.

    Either lock alone could miss a running etcd. It releases the database for a moment in a
    defragmentation, and the WAL when it starts a new segment.
    """
    return _is_locked(snap / "db", fcntl.flock) or is_log_locked(wal)


def is_log_locked(wal: Path) -> bool:
    """Returns whether an etcd has locked the newest segment of this WAL. Errors: OSError."""
    newest = max(wal.glob("*.wal"), default=None)
    return newest is not None and _is_locked(newest, fcntl.lockf)


def _is_locked(path: Path, lock: Callable[[int, int], object]) -> bool:
    try:
        with closing_fd(os.open(path, os.O_RDONLY | os.O_NONBLOCK)) as fd:
            lock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


class EtcdMember:
    """An open data directory. Errors: CallerError, CorruptionError."""

    def __init__(self, path: str, wal_dir: str = "") -> None:
        self.path = path
        self.folders = snap, wal = etcd_folders(path, wal_dir)
        if is_running(snap, wal):
            raise CallerError(f"{path} is in use by a running etcd: stop it first")
        self.source = EtcdDatabaseFile(snap / "db")
        try:
            self.meta = read_meta(self.source.file)
            self._prefer_received(snap)
            received_term = 0 if self.source.path == snap / "db" else self.meta.term
            self.log = read_log(wal, self.meta.index, received_term)
            if not self.log.cluster:
                raise CorruptionError("the WAL does not name its cluster", str(wal))
            self.members = self._read_members(snap, wal)
        except BaseException:
            self.source.close()
            raise

    @property
    def rank(self) -> tuple[int, int]:
        """The last (term, index), by which Raft decides whose log is more up to date."""
        return max(self.log.rank, (self.meta.term, self.meta.index))

    def warnings(self) -> list[str]:
        """Returns what the operator should check before kvnode serves this data."""
        # The files don't name the patch release, so this assumes the first.
        version = self.meta.version or "3.5.0"
        warning = login_warning(version, auth_enabled=is_auth_enabled(self.source.file))
        return [warning] if warning else []

    def _prefer_received(self, snap: Path) -> None:
        """Switches to a database received from the leader, if it is newer than the member's own."""
        received = {
            int(match[1], 16): path
            for path in snap.iterdir()
            if (match := _RECEIVED.fullmatch(path.name))
        }
        newest_index = max(received, default=0)
        if newest_index > self.meta.index:
            source = EtcdDatabaseFile(received[newest_index])
            self.source.close()
            self.source = source
            self.meta = read_meta(source.file)

    def _read_members(self, snap: Path, wal: Path) -> MemberTable:
        members = membership.from_database(self.source.file)
        if not self.meta.version and self.source.path == snap / "db":
            members = membership.from_v2_store(snap, wal, self.meta.index, members) or members
        for entry in self.log.entries:
            members.apply(entry)
        if (count := len(members.rows)) > MEMBERS_MAX:
            raise CallerError(f"{self.path} has {count} members; the limit is {MEMBERS_MAX}")
        if members.removed & members.rows.keys():
            raise CorruptionError("a member is listed both as present and as removed", self.path)
        return members.table()

    def close(self) -> None:
        self.source.close()


@contextlib.contextmanager
def best_of(paths: Sequence[str], wal_dirs: Sequence[str] = ()) -> Iterator[EtcdMember]:
    """Opens the member whose log has every acknowledged entry.

    `wal_dirs` is empty, or has the WAL's directory for each path. Raises CallerError unless `paths`
    are a majority of one cluster's voters.
    """
    if wal_dirs and len(wal_dirs) != len(paths):
        raise ArgumentError("give a --source-wal-dir for each --source-data-dir, in the same order")
    with contextlib.ExitStack() as stack:
        members = [
            stack.enter_context(contextlib.closing(EtcdMember(path, wal_dir)))
            for path, wal_dir in zip_longest(paths, wal_dirs, fillvalue="")
        ]
        best = max(members, key=lambda member: (member.rank, member.log.member))
        voters = {member.id for member in best.members.voters()}
        given_ids = {member.log.member for member in members}
        if len({member.log.cluster for member in members}) > 1 or len(given_ids) < len(members):
            raise CallerError("the directories must belong to different members of one cluster")
        if len(given_ids & voters) <= len(voters) // 2:
            raise CallerError(
                f"only {len(given_ids & voters)} of {len(voters)} voting members were given, so "
                f"acknowledged writes may be missing. Give {len(voters) // 2 + 1} directories, "
                "each with --source-data-dir (copy them from the other machines)"
            )
        yield best
