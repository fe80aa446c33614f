"""Salvages the metadata, the users and roles, the leases and the sessions.

Invariant: corruption never turns authentication off. If its state is lost, it is on, unless the
database is known to have no user root. If root itself is lost, it gets a new random password.
"""

import secrets
from pathlib import Path

import bcrypt

from kvnode._core.auth.records import (
    NEXT,
    NUMBER,
    OLDEST,
    ROLE,
    TOKEN,
    USER,
    decode_next,
    decode_number,
    decode_user,
    encode_next,
    encode_number,
    encode_user,
    number_key,
    split_key,
)
from kvnode._core.mvcc.meta_values import (
    last_compaction,
    put_compaction,
    put_revision,
    stored_auth_epoch,
    stored_revision,
)
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import WriteTxn
from kvnode.base.auth_epoch import epoch_of, is_enabled_in
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.text.key_names import name_of
from kvnode.base.trees import TREE_AUTH, TREE_LEASE_OWNERS, TREE_LEASES, TREE_META, TREE_SESSIONS
from kvnode.etcd_files.buckets import check_record
from kvnode.proto import auth_pb2 as authpb
from kvnode.server.offline.salvage.report import SalvageReport
from kvnode.server.offline.salvage.trees import TreeCopy
from kvnode.storage.auth_check import ROOT

# Neither a snapshot nor the result of a WAL entry depends on these.
UNNEEDED_META = frozenset(
    {b"backup", b"backups", b"cluster", b"downgrade", b"eras", b"hash", b"unchecked"}
)
UNNEEDED_AUTH = (NUMBER, TOKEN, OLDEST)


class SmallTrees:
    """Copies these trees from the database file `path` to `store`. Blocking. Errors: DiskError."""

    def __init__(self, path: Path, store: LmdbStore, report: SalvageReport) -> None:
        self.report = report
        self.meta, self.auth, self.leases, self.owners, self.sessions = (
            TreeCopy(path, tree, store)
            for tree in (TREE_META, TREE_AUTH, TREE_LEASES, TREE_LEASE_OWNERS, TREE_SESSIONS)
        )
        self.knows_position = True
        """Whether the applied index and the revision are known, so that the WAL can be applied."""

    def repair(self, txn: WriteTxn, newest: int) -> None:
        """Makes the trees consistent, after the records up to revision `newest` were imported."""
        self._repair_meta(txn, newest)
        self._repair_auth(txn)
        # The import has created the leases that only keys refer to.
        if not self.leases.is_intact or txn.entries(TREE_LEASES) != self.leases.count:
            self.report.losses.append(
                "leases may be missing. Their keys are kept, and don't expire until you revoke the "
                "lease or delete them"
            )
        if not self.owners.is_intact:
            _clear(txn, TREE_LEASE_OWNERS)
            self.report.notes.append("the leases have lost the names of their owners")
        if not self.sessions.is_intact:
            self.report.notes.append("some sessions of clients are lost")

    def _repair_meta(self, txn: WriteTxn, newest: int) -> None:
        is_stale = newest > stored_revision(txn)
        if self.meta.has_seen_all and self.meta.corrupt_keys <= UNNEEDED_META and not is_stale:
            return
        self.report.losses.append(
            "the database's metadata is corrupt: the history is compacted, alarms may be missing, "
            "and the revision may be older"
        )
        revision = max(newest, stored_revision(txn), last_compaction(txn)[0])
        put_compaction(txn, revision, is_freed=False)
        self.knows_position = txn.get(TREE_META, b"applied") is not None
        if is_stale or txn.get(TREE_META, b"rev") is None:
            self.knows_position = False
            enabled = not self.auth.is_intact or txn.get(TREE_AUTH, USER + ROOT) is not None
            put_revision(txn, revision, epoch_of(revision=1, enabled=enabled))
            self.report.losses.append("it is unknown whether authentication was enabled")

    def _repair_auth(self, txn: WriteTxn) -> None:
        """Writes the tree again, without its tokens."""
        entries = _clear(txn, TREE_AUTH)
        users, roles, numbered = {}, {}, set()
        is_complete = self.auth.has_seen_all and all(
            split_key(key)[0] in UNNEEDED_AUTH for key in self.auth.corrupt_keys
        )
        for key, value in entries.items():
            kind, name = split_key(key)
            if kind == USER and _is_record(authpb.User, name, decode_user(value)[1]):
                users[name] = decode_user(value)
            elif kind == ROLE and _is_record(authpb.Role, name, value):
                roles[name] = value
            elif kind == NUMBER:
                numbered.add(decode_number(value)[1])
            elif kind not in (NEXT, TOKEN, OLDEST):
                is_complete = False
        losses = self.report.losses
        losses += [f"the user {name_of(name)} is lost" for name in sorted(numbered - set(users))]
        if not is_complete:
            losses.append("users or roles may be missing or older")
            messages = [authpb.User.FromString(message) for _, message in users.values()]
            granted = {role.encode() for message in messages for role in message.roles}
            for name in sorted(granted - {ROOT, *roles}):
                roles[name] = authpb.Role(name=name).SerializeToString()
                losses.append(f"the role {name_of(name)} has lost its permissions")
        highest = max((number for number, _ in users.values()), default=0)
        next_number = max(decode_next(entries.get(NEXT, b"")), highest + 1)
        if is_enabled_in(stored_auth_epoch(txn)) and ROOT not in users:
            password = secrets.token_hex(16)
            users[ROOT] = next_number, _encode_root(password)
            next_number += 1
            losses.append(f"the user root was created again, with the password {password}")
        for name, (number, message) in users.items():
            txn.put(TREE_AUTH, USER + name, encode_user(number, message))
            txn.put(TREE_AUTH, number_key(number), encode_number(0, name))
        for name, message in roles.items():
            txn.put(TREE_AUTH, ROLE + name, message)
        if users or NEXT in entries:
            txn.put(TREE_AUTH, NEXT, encode_next(next_number))


def _clear(txn: WriteTxn, tree: int) -> dict[bytes, bytes]:
    """Deletes all entries of a tree, and returns them."""
    entries = dict(txn.items(tree))
    for key in entries:
        txn.delete(tree, key)
    return entries


def _is_record(kind: type[authpb.User | authpb.Role], name: bytes, message: bytes) -> bool:
    """An entry with a correct checksum may still come from a page of another tree."""
    try:
        check_record(kind, name, message)
    except CallerError, CorruptionError:
        return False
    return True


def _encode_root(password: str) -> bytes:
    hashed = bcrypt.hashpw(password.encode(), bcrypt.gensalt(prefix=b"2a"))
    return authpb.User(name=ROOT, password=hashed, roles=[ROOT.decode()]).SerializeToString()
