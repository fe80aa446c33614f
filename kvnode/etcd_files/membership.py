"""Finds the members of a stopped etcd's cluster.

etcd 3.6 and later keep the members in the database. etcd 3.5 rebuilds them at each start, from the
v2 store in its latest `.snap` file and the WAL after it. Its database has only a copy, which may be
wrong. These are the defects in etcd's changelogs, with the versions that fix them:

    3.5.20          promotions, new peer URLs, names and client URLs never reach the database
    3.5.22, 3.5.26  removed members stay in the database
    3.5.24, 3.6.4   a database with a lost promotion passes it on to new members and versions
    3.5.31, 3.6.12  `member update` records a learner as a voter

Invariants:
  1. Raft's own configuration decides who votes, wherever it names a member.
  2. The WAL also has the changes that etcd refused when it applied them. They are skipped.

A `.snap` file is snappb.Snapshot {crc = 1, data = 2}. Its data is raftpb.Snapshot {v2 store as
JSON = 1, metadata = 2 {configuration = 1 {voters = 1, learners = 2}, index = 2}}.
"""

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.wire.protobuf_wire import MessageType, NamedFields
from kvnode.etcd_files.buckets import decode_member, read_members
from kvnode.etcd_files.wal import ENTRY_CONF_CHANGE, ENTRY_NORMAL, EtcdEntry, read_log, read_message
from kvnode.etcd_snapshot.bolt_reader import BoltReader
from kvnode.etcd_snapshot.meta_bucket import read_roles
from kvnode.net.members import Member
from kvnode.state.members import MemberTable

_SNAPSHOT = re.compile(r"[0-9a-f]{16}-([0-9a-f]{16})\.snap")
_ATTRIBUTES = re.compile(rb"/0/members/([0-9a-f]{1,16})/attributes")
_REMOVE = 1
_UPDATE = 2
_ADD_LEARNER = 3
_MALFORMED = ValueError, KeyError, TypeError, AttributeError, RecursionError

V2_REQUEST = MessageType(method=2, path=3, value=4, dir=5, prev_value=6, prev_index=7, recursive=12)
"""etcdserverpb.Request"""
_CONF_CHANGE = MessageType(type=2, node_id=3, context=4)  # raftpb.ConfChange
_SNAPSHOT_FILE = MessageType(crc=1, data=2)  # snappb.Snapshot
_RAFT_SNAPSHOT = MessageType(data=1, metadata=2)  # raftpb.Snapshot
_SNAPSHOT_METADATA = MessageType(conf_state=1)  # raftpb.SnapshotMetadata
_CONF_STATE = MessageType(voters=1, learners=2)  # raftpb.ConfState


@dataclass
class EtcdMembership:
    """The members at one position of etcd's WAL. All methods may raise CorruptionError."""

    rows: dict[int, Member] = field(default_factory=dict)
    removed: set[int] = field(default_factory=set)

    def table(self) -> MemberTable:
        return MemberTable.of(self.rows.values())._replace(removed=frozenset(self.removed))

    def set_roles(self, voters: Iterable[int], learners: Iterable[int]) -> None:
        """Applies Raft's configuration. After a restore, it may name none of these members."""
        is_learner = dict.fromkeys(learners, True) | dict.fromkeys(voters, False)
        self.rows = {
            number: row._replace(learner=is_learner.get(number, row.learner))
            for number, row in self.rows.items()
        }

    def apply(self, entry: EtcdEntry, ever_added: set[int] | None = None) -> None:
        """Applies an entry of the WAL. Errors: also CallerError.

        ever_added: the ids that etcd is known to have accepted, if it has applied this entry.
        """
        if entry.type == ENTRY_NORMAL:
            self._publish(entry)
        elif entry.type == ENTRY_CONF_CHANGE:
            self._change(entry, ever_added)
        else:
            raise CallerError(
                f"log entry {entry.position} is a membership change that kvnode does "
                "not support; start etcd once more, stop it, and try again"
            )

    def _publish(self, entry: EtcdEntry) -> None:
        """Applies a v2 request that names a member."""
        fields = read_message(entry.data, V2_REQUEST)
        if fields.string("method") != b"PUT":
            return
        path = _ATTRIBUTES.fullmatch(fields.string("path"))
        if path and (known := self.rows.get(int(path[1], 16))):
            row = _member_of(known.id, fields.string("value"))
            self.rows[row.id] = known._replace(name=row.name, client_urls=row.client_urls)

    def _change(self, entry: EtcdEntry, ever_added: set[int] | None) -> None:
        """Applies a raftpb.ConfChange."""
        fields = read_message(entry.data, _CONF_CHANGE)
        number = fields.integer("node_id")
        kind = fields.integer("type")
        context = fields.string("context")
        known = self.rows.get(number)
        if kind == _REMOVE:
            if self.rows.pop(number, None):
                self.removed.add(number)
            return
        row = decode_member(context)
        if row.id != number:
            raise CorruptionError(f"log entry {entry.position} names two different members")
        others = [member for member in self.rows.values() if member is not known]
        # This repeats what etcd did with the entry, and etcd compares the exact text.
        is_url_taken = any(set(row.peer_urls) & set(member.peer_urls) for member in others)
        if number in self.removed or is_url_taken:
            return
        if kind == _UPDATE:
            if known:
                self.rows[number] = known._replace(peer_urls=row.peer_urls)
        elif json.loads(context).get("isPromote"):
            if known:
                self.rows[number] = known._replace(learner=False)
        elif not known:
            # The limit on learners is a flag, so only the outcome shows whether it was exceeded.
            is_second = kind == _ADD_LEARNER and any(member.learner for member in others)
            if not is_second or ever_added is None or number in ever_added:
                self.rows[number] = row._replace(learner=kind == _ADD_LEARNER)


def _member_of(number: int, *attributes: str | bytes) -> Member:
    """Merges the JSON objects in which the v2 store describes a member."""
    try:
        merged = {key: value for text in attributes for key, value in json.loads(text).items()}
    except _MALFORMED as error:
        raise CorruptionError(f"a member record is malformed ({error})") from None
    return decode_member(json.dumps(merged | {"id": number}).encode())


def from_database(file: BoltReader) -> EtcdMembership:
    """Returns the members as of the database's last entry. Errors: CorruptionError."""
    table = read_members(file)
    members = EtcdMembership(dict(table.members), set(table.removed))
    try:
        members.set_roles(*read_roles(file))
    except _MALFORMED as error:
        raise CorruptionError(f"Raft's configuration is malformed ({error})", file.path) from None
    return members


def snapshot_files(snap: Path) -> dict[int, Path]:
    """Returns the `.snap` files in a folder, by the index of their last entry. Errors: OSError."""
    return {
        int(match[1], 16): path
        for path in snap.iterdir()
        if (match := _SNAPSHOT.fullmatch(path.name))
    }


def from_v2_store(snap: Path, wal: Path, index: int, copy: EtcdMembership) -> EtcdMembership | None:
    """Returns the members as of entry `index`, as etcd 3.5 finds them. `copy` is the database's.

    Returns None if no snapshot and WAL reach that entry. Errors: CallerError, OSError.
    """
    files = snapshot_files(snap)
    for start in sorted({0, *(at for at in files if at <= index)}, reverse=True):
        with suppress(CorruptionError):  # etcd also falls back to an older snapshot
            members = _members_in(files[start]) if start else EtcdMembership()
            entries = read_log(wal, start, wanted=_is_about_members).entries[: index - start]
            if start + len(entries) == index:
                for entry in entries:
                    members.apply(entry, {*copy.rows, *copy.removed})
                return members
    return None


def _is_about_members(entry: EtcdEntry) -> bool:
    return entry.type != ENTRY_NORMAL or bool(_ATTRIBUTES.search(entry.data, 0, 100))


def children(node: Any, *path: str) -> dict[str, Any]:
    """Returns the contents of a folder of the v2 store, or nothing if it is missing."""
    for name in path:
        node = children(node).get(name, {})
    return node.get("Children") or {}


@contextmanager
def open_v2_store(path: Path) -> Iterator[tuple[Any, NamedFields]]:
    """Yields the root of a `.snap` file's v2 store, and its raftpb.SnapshotMetadata.

    Errors: CorruptionError, also if the block fails on a malformed store; OSError.
    """
    outer = read_message(path.read_bytes(), _SNAPSHOT_FILE)
    if crc32c(outer.string("data")) != outer.integer("crc"):
        raise CorruptionError("the snapshot is corrupt", str(path))
    snapshot = read_message(outer.string("data"), _RAFT_SNAPSHOT)
    metadata = read_message(snapshot.string("metadata"), _SNAPSHOT_METADATA)
    try:
        yield json.loads(snapshot.string("data"))["Root"], metadata
    except _MALFORMED as error:
        raise CorruptionError(f"the v2 store is malformed ({error})", str(path)) from None


def _members_in(path: Path) -> EtcdMembership:
    members = EtcdMembership()
    with open_v2_store(path) as (root, metadata):
        for name, node in children(root, "0", "members").items():
            row = _member_of(int(name, 16), *(child["Value"] for child in children(node).values()))
            members.rows[row.id] = row
        for name in children(root, "0", "removed_members"):
            members.removed.add(_member_of(int(name, 16)).id)
    roles = read_message(metadata.string("conf_state"), _CONF_STATE)
    members.set_roles(roles.integers("voters"), roles.integers("learners"))
    return members
