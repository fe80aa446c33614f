"""Replays entries of etcd's log on kvnode's state machine.

Caller: server/offline/restore. An etcd entry holds one request and the name of its user. It becomes
a group of the same user at the same index, so permissions, refusals and revisions match etcd's.

Invariant: the same entries applied to the same store always yield the same state.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from kvnode._core.auth.records import ROLE, USER
from kvnode._core.codec.envelope import build_batch
from kvnode._core.codec.messages import decode_fields
from kvnode._core.state.machine import Machine
from kvnode._core.storage.store import Store
from kvnode._core.storage.store_txn import TREE_AUTH, TREE_META, ReadTxn
from kvnode.base.codes import Kind
from kvnode.base.errors import CorruptionError
from kvnode.base.limits import RESTORED_COUNTER_MAX
from kvnode.base.versions import FORMAT_FIRST
from kvnode.base.wire.protobuf_wire import MessageType
from kvnode.etcd_files.buckets import check_record
from kvnode.etcd_files.wal import ENTRY_NORMAL, EtcdEntry, read_message
from kvnode.net.frames import ENTRY
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import kvnodepb_pb2 as kvnodepb

_HEADER_FIELD = 100  # of etcdserverpb.InternalRaftRequest
_REQUEST_HEADER = MessageType(username=2, auth_revision=3)  # etcdserverpb.RequestHeader
_V2_METHOD = 2  # a request of the v2 API has this field, and its other fields mean other things
_SESSION = 1
_FORMAT = FORMAT_FIRST
"""In this format, a grant does what it does in etcd. In later ones it can take away a permission
that etcd kept, so the replay would drop writes that etcd has acknowledged."""

_UNCHECKED = {Kind.COMPACT, Kind.LEASE_GRANT, Kind.ALARM, Kind.LEASE_CHECKPOINT}
"""etcd applies these without checking permissions. Some are issued by the server itself."""
_FIRST_ADMIN_FIELD = 1000
"""Requests with this field number or higher are accepted even with an old auth revision."""

KINDS: Mapping[int, Kind] = {
    4: Kind.PUT,
    5: Kind.DELETE_RANGE,
    6: Kind.TXN,
    7: Kind.COMPACT,
    8: Kind.LEASE_GRANT,
    9: Kind.LEASE_REVOKE,
    10: Kind.ALARM,
    11: Kind.LEASE_CHECKPOINT,
    1000: Kind.AUTH_ENABLE,
    1011: Kind.AUTH_DISABLE,
    1100: Kind.USER_ADD,
    1101: Kind.USER_DELETE,
    1103: Kind.USER_CHANGE_PASSWORD,
    1104: Kind.USER_GRANT_ROLE,
    1105: Kind.USER_REVOKE_ROLE,
    1200: Kind.ROLE_ADD,
    1201: Kind.ROLE_DELETE,
    1203: Kind.ROLE_GRANT_PERMISSION,
    1204: Kind.ROLE_REVOKE_PERMISSION,
}
"""The fields of etcdserverpb.InternalRaftRequest that change the state. The other fields are reads
or concern member versions."""


def replay(machine: Machine, store: Store, entries: Iterable[EtcdEntry]) -> None:
    """Applies the entries after the applied index. Blocking. Errors: CorruptionError, DiskError.

    `machine` must have no bound on work (work_max=0), because etcd has acknowledged these requests.
    """
    # In a gateway session, each group is checked against its own user's permissions.
    opening = kvnodepb.SessionOpen(session=_SESSION, gateway=True).SerializeToString()
    groups: list[dict[str, Any]] = [{"requests": [(Kind.SESSION_OPEN, opening)]}]
    for entry in entries:
        has_valid_term = machine.applied_term <= entry.term <= RESTORED_COUNTER_MAX
        if entry.position != machine.applied_index + 1 or not has_valid_term:
            raise CorruptionError(
                f"log entry {entry.position} of term {entry.term} does not follow the previous one"
            )
        if entry.type == ENTRY_NORMAL and entry.data:
            groups += _groups(store, entry)
        data = build_batch(groups, _FORMAT) if groups else b""
        head = ENTRY.pack(entry.position, entry.term, ENTRY_NORMAL, len(data))
        machine.apply(head + data, respond=False)
        groups = []
    with ReadTxn(store) as txn:  # etcd's log may hold names that no gateway would accept
        for key, value in txn.items(TREE_AUTH):
            if key.startswith(USER):
                check_record(authpb.User, key[1:], value[4:])
            elif key.startswith(ROLE):
                check_record(authpb.Role, key[1:], value)


def _groups(store: Store, entry: EtcdEntry) -> list[dict[str, Any]]:
    """Returns the entry's request as a single group, or no group if it changes nothing."""
    found = {
        number: value
        for number, value in decode_fields(entry.data, CorruptionError)
        if isinstance(value, bytes)
    }
    number = next((number for number in found if number in KINDS), 0)
    if not number or _V2_METHOD in found:
        return []
    wanted = [(KINDS[number], found[number])]
    if KINDS[number] in _UNCHECKED:
        return [{"requests": wanted}]
    fields = read_message(found.get(_HEADER_FIELD, b""), _REQUEST_HEADER)
    user = 0
    if name := fields.string("username"):
        with ReadTxn(store) as txn:
            epoch = int.from_bytes((txn.get(TREE_META, b"rev") or b"")[8:16], "little")
            user = int.from_bytes((txn.get(TREE_AUTH, USER + name) or b"")[:4], "little")
        auth_enabled = epoch & 1
        has_old_revision = (
            number < _FIRST_ADMIN_FIELD and fields.integer("auth_revision") < epoch >> 1
        )
        if auth_enabled and (not user or has_old_revision):
            return []  # etcd refuses a deleted user or an old auth revision
    return [
        {
            "session": _SESSION,
            "sequence": entry.position,
            "lowest": entry.position,
            "user": user,
            "requests": wanted,
        }
    ]
