"""Reads the data directory of a stopped etcd member, without modifying it.

Callers: server/restoring, cli/migrate.

    member/snap/db                  the database
    member/snap/<index>.snap.db     a database received from the leader but not yet installed
    member/wal                      the log, which may be ahead of the database

etcd writes its database every 100 ms, and does not sync when only the commit index changes. An
acknowledged entry may therefore be only in the log, with no sign that it was committed. But it is
in the logs of a majority. So, as in an election, the most up-to-date log of any majority has all
acknowledged entries. It may also have a few that were never acknowledged.
"""

from __future__ import annotations

import contextlib
import fcntl
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.limits import MEMBERS_MAX
from kvnode.etcd_files.buckets import decode_member, read_heads, read_members
from kvnode.etcd_files.source import Source
from kvnode.etcd_files.wal import Entry, read_log, split
from kvnode.net.members import Member
from kvnode.state.members import MemberTable

_RECEIVED = re.compile(r"([0-9a-f]{16})\.snap\.db")
_REMOVE, _UPDATE, _ADD_LEARNER = 1, 2, 3


class EtcdMember:
    """An open data directory. Errors: CallerError, CorruptionError."""

    def __init__(self, path: str, wal_dir: str = "") -> None:
        self.path = path
        snap = Path(path) / "member" / "snap"
        wal = Path(wal_dir) if wal_dir else snap.with_name("wal")
        if not (snap / "db").exists() or not wal.is_dir():
            raise CallerError(
                f"{path} is not an etcd data directory: member/snap/db or member/wal is missing "
                "(if the log is elsewhere, use --from-wal-dir)"
            )
        self.source = Source(snap / "db")
        try:
            self._refuse_running()
            self.heads = read_heads(self.source.file)
            self._prefer_received(snap)
            received_term = 0 if self.source.path == snap / "db" else self.heads.term
            self.log = read_log(wal, self.heads.index, received_term)
            if not self.log.cluster:
                raise CorruptionError("the log does not name its cluster", str(wal))
            self.members = self._read_members()
        except BaseException:
            self.source.close()
            raise

    @property
    def rank(self) -> tuple[int, int]:
        """The last (term, index), by which Raft decides whose log is more up to date."""
        return max(self.log.rank, (self.heads.term, self.heads.index))

    def _refuse_running(self) -> None:
        # A running etcd holds this lock. Closing the file releases ours.
        try:
            with self.source.path.open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CallerError(f"{self.path} is in use by a running etcd: stop it first") from None

    def _prefer_received(self, snap: Path) -> None:
        """Switches to a database received from the leader, if it is newer than the member's own."""
        names = [match for path in snap.iterdir() if (match := _RECEIVED.fullmatch(path.name))]
        newest = max(names, key=lambda match: match[1], default=None)
        if newest is not None and int(newest[1], 16) > self.heads.index:
            source = Source(snap / newest[0])
            self.source.close()
            self.source = source
            self.heads = read_heads(source.file)

    def _read_members(self) -> MemberTable:
        table = read_members(self.source.file)
        members, removed = dict(table.members), set(table.removed)
        for entry in self.log.entries:
            if entry.type == 1:
                _change(members, removed, entry)
            elif entry.type:
                raise CallerError(
                    f"{self.path}: log entry {entry.position} is a membership change that kvnode "
                    "does not support; start etcd once more, stop it, and try again"
                )
        if len(members) > MEMBERS_MAX:
            raise CallerError(f"{self.path} has {len(members)} members; the limit is {MEMBERS_MAX}")
        if removed & members.keys():
            raise CorruptionError("a member is listed both as present and as removed", self.path)
        return MemberTable.of(members.values())._replace(removed=frozenset(removed))

    def close(self) -> None:
        self.source.close()


def _change(members: dict[int, Member], removed: set[int], entry: Entry) -> None:
    """Applies a raftpb.ConfChange {type = 2, node = 3, context = 4}."""
    numbers, strings = split(entry.data)
    number, kind, context = numbers[3], numbers[2], strings[4]
    if kind == _REMOVE:
        members.pop(number, None)
        removed.add(number)
        return
    known = members.get(number)
    if not context:
        raise CorruptionError(f"log entry {entry.position} is a membership change without a member")
    row = decode_member(context)
    if row.id != number:
        raise CorruptionError(f"log entry {entry.position} names two different members")
    if known is not None and kind == _UPDATE:
        row = known._replace(peer_urls=row.peer_urls)
    elif known is not None:                      # a learner that was promoted
        row = known._replace(learner=kind == _ADD_LEARNER)
    members[number] = row._replace(learner=row.learner or kind == _ADD_LEARNER)


@contextlib.contextmanager
def best_of(paths: Sequence[str], wal_dir: str = "") -> Iterator[EtcdMember]:
    """Opens the member whose log has every acknowledged entry.

    Raises CallerError unless `paths` are a majority of one cluster's voters.
    """
    with contextlib.ExitStack() as stack:
        found = [stack.enter_context(contextlib.closing(EtcdMember(p, wal_dir))) for p in paths]
        best = max(found, key=lambda member: (member.rank, member.log.member))
        voters = {member.id for member in best.members.voters()}
        here = {member.log.member for member in found}
        if len({member.log.cluster for member in found}) > 1 or len(here) < len(found):
            raise CallerError("the directories must belong to different members of one cluster")
        if len(here & voters) <= len(voters) // 2:
            raise CallerError(
                f"only {len(here & voters)} of {len(voters)} voting members were given, so "
                f"acknowledged writes may be missing. Give {len(voters) // 2 + 1} directories, "
                "each with --from (copy them from the other machines)"
            )
        yield best
