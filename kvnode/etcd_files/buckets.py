"""Converts between etcd's metadata buckets and the store's small trees.

This covers all state except keys, leases and sessions, which `importer` and `exporter` convert.
`small_buckets` exports from a store, and `fill_store` imports from a file.

    meta             see etcd_snapshot/meta_bucket
    cluster          empty, so etcd decides on its version. 3.6 would refuse a clusterVersion of 3.7
    members          id in hexadecimal digits -> JSON     members_removed  the same id -> "removed"
    alarm            AlarmMember -> nothing
    auth             authEnabled  one byte      authRevision  u64 BE
    authUsers, authRoles   name -> authpb.User, authpb.Role
    kvnode_users     "u" name -> u32 LE user number; "next" -> the next free number. etcd ignores it

Invariants:
  1. The same file gives every member that restores it the same state.
  2. A file in a newer or unknown format is refused before anything is written.
  3. Every value in a file is untrusted input. One that a node could not run with is refused.
"""

import json
import re
from collections.abc import Iterable
from tempfile import TemporaryFile

from google.protobuf.message import DecodeError

from kvnode._core.auth.records import (
    NEXT,
    NUMBER,
    OLDEST,
    ROLE,
    TOKEN,
    USER,
    decode_next,
    decode_user,
    encode_next,
    encode_number,
    encode_user,
    number_key,
    split_key,
)
from kvnode._core.mvcc.meta_values import (
    applied_position,
    last_compaction,
    put_alarms,
    put_applied,
    put_compaction,
    put_revision,
    put_state_hash,
    require_index_checksums,
    stored_auth_epoch,
)
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import ReadTxn, WriteTxn
from kvnode.base.auth_epoch import auth_revision_of, epoch_of, is_enabled_in
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.fence import is_fence
from kvnode.base.files.folders import scratch
from kvnode.base.limits import NAME_BYTES_MAX, RESTORED_COUNTER_MAX
from kvnode.base.trees import TREE_AUTH, TREE_META
from kvnode.base.versions import FORMAT_INDEX_CHECKSUMS
from kvnode.etcd_files.history_filter import HistoryFilter
from kvnode.etcd_files.importer import Importer
from kvnode.etcd_files.without_history import ArchivedEvents, LiveChanges
from kvnode.etcd_snapshot.bolt_reader import BoltReader
from kvnode.etcd_snapshot.meta_bucket import encode_meta, read_meta
from kvnode.net.members import Member, decode_members, decode_table
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.state.members import MemberTable
from kvnode.state.quota import ALARM_CORRUPT, decode_alarms

_USER_NUMBER_MAX = 1 << 24  # _core/auth/grants has an array that is indexed by these numbers


# --- from a store ---------------------------------------------------------------------------------


def _u64(value: int) -> bytes:
    return value.to_bytes(8, "big")


def small_buckets(
    txn: ReadTxn, initial_members: Iterable[Member]
) -> dict[bytes, dict[bytes, bytes]]:
    """Returns the metadata buckets for an Exporter. `initial_members` are used if no members are
    stored.
    """
    table = txn.get(TREE_META, b"members") or b""
    members = decode_members(table) or list(initial_members)
    voters = [member.id for member in members if not member.learner]
    learners = [member.id for member in members if member.learner]
    index, term = applied_position(txn)
    compacted, is_freed = last_compaction(txn)
    meta = encode_meta(
        index=index,
        term=term,
        compacted=compacted,
        compaction_done=is_freed,
        format=decode_table(table).format,
        voters=voters,
        learners=learners,
    )
    alarms = decode_alarms(txn.get(TREE_META, b"alarms"))
    return {
        b"meta": meta,
        b"cluster": {},
        b"members": {f"{member.id:x}".encode(): _member(member) for member in members},
        b"members_removed": {f"{m:x}".encode(): b"removed" for m in decode_table(table).removed},
        # An automatic alarm only concerns one member's database, so it is not exported.
        b"alarm": {
            rpcpb.AlarmMember(memberID=member, alarm=alarm).SerializeToString(): b""  # type: ignore[arg-type]
            for member, alarm, automatic in alarms
            if not automatic
        },
        **auth_buckets(txn),
    }


def _json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _member(member: Member) -> bytes:
    optional = {
        "isLearner": bool(member.learner),
        "name": member.name,
        "clientURLs": member.client_urls,
    }
    present = {name: value for name, value in optional.items() if value}
    return _json({"id": member.id, "peerURLs": member.peer_urls, **present})


def auth_buckets(txn: ReadTxn) -> dict[bytes, dict[bytes, bytes]]:
    """Returns the buckets with the users, the roles and the state of authentication."""
    epoch = stored_auth_epoch(txn)
    users: dict[bytes, bytes] = {}
    roles = {}
    numbers = {}
    for key, value in txn.items(TREE_AUTH):
        kind, name = split_key(key)
        if kind == NEXT:
            numbers[key] = decode_next(value)
        elif kind == USER:
            numbers[key], users[name] = decode_user(value)
        elif kind == ROLE:
            roles[name] = value
        elif kind not in (NUMBER, TOKEN, OLDEST):
            raise CorruptionError("the database is corrupt: the tree auth has a foreign entry")
    return {
        b"auth": {
            b"authEnabled": bytes([is_enabled_in(epoch)]),
            b"authRevision": _u64(auth_revision_of(epoch)),
        },
        b"authUsers": users,
        b"authRoles": roles,
        b"kvnode_users": {key: number.to_bytes(4, "little") for key, number in numbers.items()},
    }


# --- from a file ----------------------------------------------------------------------------------


def decode_member(data: bytes) -> Member:
    """Decodes a member from etcd's JSON. Errors: CorruptionError."""
    try:
        row = json.loads(data)
        # protobuf checks the types, the range of the id, and that the texts are Unicode.
        member = rpcpb.Member(
            ID=row["id"],
            name=row.get("name"),
            peerURLs=row.get("peerURLs"),
            clientURLs=row.get("clientURLs"),
        )
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise CorruptionError(f"a member record is malformed ({error})") from None
    if not member.ID:
        raise CorruptionError("a member record has no id")
    return Member(
        member.ID,
        member.name,
        tuple(member.peerURLs),
        tuple(member.clientURLs),
        learner=bool(row.get("isLearner")),
    )


def read_members(file: BoltReader) -> MemberTable:
    """Reads the current and the removed members. Errors: CorruptionError."""
    members = [decode_member(value) for value in file.entries(b"members").values()]
    keys = file.entries(b"members_removed")
    if not all(re.fullmatch(rb"[0-9a-f]{1,16}", key) for key in keys):
        raise CorruptionError("the id of a removed member is malformed", file.path)
    removed = frozenset(int(key, 16) for key in keys)
    return MemberTable.of(members)._replace(removed=removed)


def fill_store(
    store: LmdbStore,
    file: BoltReader,
    bump: int = 0,
    upto: int = 0,
    changes: Iterable[ArchivedEvents] = (),
    *,
    drops_fences: bool = False,
) -> None:
    """Imports a file's state into an empty store, except for the cluster id and the members.

    A nonzero `bump` raises the revision by that much and compacts up to it, so the history is not
    even written. A nonzero `upto` rolls the keys back to that revision. Leases, users and alarms
    are never rolled back, but a key's lease that has ended since gets ENDED_LEASE_SECONDS.
    `changes` continue the file's revisions. `drops_fences` leaves out the alarms of `read_fences`.
    Blocking. Errors: CorruptionError, DiskError, CallerError, OSError.
    """
    meta = read_meta(file)
    if meta.format >= FORMAT_INDEX_CHECKSUMS:
        with WriteTxn(store) as txn:
            require_index_checksums(txn)
            txn.commit()
    history = HistoryFilter()
    with scratch() as waiting, TemporaryFile(dir=store.path) as key_file:
        importer = Importer(store, key_file, history)
        if bump:
            # Up to a finished compaction, each key has only one record.
            first = meta.compacted + 1 if meta.compaction_done else 1
            history.scan_file(file, first, upto or RESTORED_COUNTER_MAX)
            live = LiveChanges(history, waiting)
            live.collect(changes)
            changes = live
        newest, state_hash = importer.run(file, upto, changes)
    newest = max(newest, meta.revision_min)
    if upto and not meta.revision_min <= upto <= newest:
        raise CallerError(
            f"revision {upto} is not in {file.path}: it holds {meta.revision_min} to {newest}"
        )
    revision = (upto or newest) + bump
    if revision > RESTORED_COUNTER_MAX:
        raise CallerError(
            f"revision {revision} leaves no room for new ones: {file.path} is "
            "corrupt, or --bump-revision is too large"
        )
    compacted = revision if bump else meta.compacted
    index = max(meta.index, 1)
    term = max(meta.term, 1)
    alarms = sorted(_read_alarms(file) - (read_fences(file) if drops_fences else set()))
    with WriteTxn(store) as txn:
        epoch = _fill_users(txn, file)
        put_applied(txn, index, term)
        put_revision(txn, revision, epoch)
        put_state_hash(txn, state_hash)
        importer.carry_time_over(txn, revision - bump, revision)
        if compacted:
            is_freed = meta.compaction_done and not bump
            put_compaction(txn, compacted, is_freed)
        put_alarms(txn, alarms)
        txn.commit()


def _read_alarms(file: BoltReader) -> set[tuple[int, int]]:
    """Returns the kind and the member ID of each alarm."""
    try:
        rows = [rpcpb.AlarmMember.FromString(key) for key in file.entries(b"alarm")]
    except DecodeError:
        raise CorruptionError("an alarm record is malformed", file.path) from None
    return {(row.alarm, row.memberID) for row in rows}


def read_fences(file: BoltReader) -> set[tuple[int, int]]:
    """Returns (kind, member ID) for each alarm of a migration. Errors: CorruptionError."""
    alarms = _read_alarms(file)
    return {(kind, member) for kind, member in alarms if kind == ALARM_CORRUPT and is_fence(member)}


def check_record(kind: type[authpb.User | authpb.Role], name: bytes, record: bytes) -> None:
    """Checks the record of a user or a role. Errors: CorruptionError, CallerError."""
    noun = kind.__name__.lower()
    try:
        name.decode()
        message = kind.FromString(record)
    except DecodeError, UnicodeDecodeError:
        raise CorruptionError(f"the {noun} {name[:80]!r} is malformed or not UTF-8") from None
    if isinstance(message, authpb.User):
        message.ClearField("options")  # stored as the client sent them, so they may have any field
    size = message.ByteSize()
    message.DiscardUnknownFields()  # these include fields of the wrong type
    if not name or message.name != name or message.ByteSize() != size:
        raise CorruptionError(f"the {noun} {name[:80]!r} has a wrong name or unknown fields")
    longest = max(map(len, [name, *map(str.encode, getattr(message, "roles", ()))]))
    if longest > NAME_BYTES_MAX:
        raise CallerError(f"a name in a {noun} has {longest} bytes; the limit is {NAME_BYTES_MAX}")


def _fill_users(txn: WriteTxn, file: BoltReader) -> int:
    """Imports users and roles. Returns the auth epoch."""
    auth = file.entries(b"auth")
    users = file.entries(b"authUsers")
    numbers = file.entries(b"kvnode_users")
    next_number = int.from_bytes(numbers.pop(NEXT, b"\1"), "little")
    valid = {
        number
        for number in numbers.values()
        if len(number) == 4 and 0 < int.from_bytes(number, "little") < next_number
    }
    if len(valid) < len(numbers) or not 0 < next_number <= _USER_NUMBER_MAX:
        raise CorruptionError("the numbers of the users are invalid", file.path)
    for name, record in users.items():
        check_record(authpb.User, name, record)
        if USER + name in numbers:
            number = int.from_bytes(numbers[USER + name], "little")
        else:
            number = next_number
            next_number += 1
        txn.put(TREE_AUTH, USER + name, encode_user(number, record))
        txn.put(TREE_AUTH, number_key(number), encode_number(0, name))
    for name, record in file.entries(b"authRoles").items():
        check_record(authpb.Role, name, record)
        txn.put(TREE_AUTH, ROLE + name, record)
    if users:
        txn.put(TREE_AUTH, NEXT, encode_next(next_number))
    revision = int.from_bytes(auth.get(b"authRevision", b"\1"), "big") or 1
    if revision > RESTORED_COUNTER_MAX:
        raise CorruptionError("the auth revision is too large", file.path)
    return epoch_of(revision, enabled=is_auth_enabled(file))


def is_auth_enabled(file: BoltReader) -> bool:
    return file.entries(b"auth").get(b"authEnabled") == b"\1"
