"""Replays entries of etcd's WAL on kvnode's state machine.

etcd's database lags behind its WAL, so an import of the database alone would lose the last writes.

An etcd entry holds one request and the name of its user. A kvnode entry holds request groups
(_core/state), each of one user. Each request becomes a group of the same user at the same index, so
permissions, refusals and revisions match etcd's. A user's group needs a session and a sequence. The
replay opens one session for all users, and takes the log index as the sequence.

Invariant: the same entries applied to the same store always yield the same state.
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from kvnode._core.auth.records import ROLE, USER, decode_user, split_key
from kvnode._core.auth.users import StoredUser
from kvnode._core.codec.envelope import build_batch
from kvnode._core.codec.messages import decode_fields
from kvnode._core.lease.leases import count_attached
from kvnode._core.mvcc.meta_values import stored_auth_epoch
from kvnode._core.state.machine import Machine
from kvnode._core.storage.store import Store
from kvnode._core.storage.store_txn import ReadTxn
from kvnode.base.auth_epoch import auth_revision_of, is_enabled_in
from kvnode.base.codes import Kind
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.limits import RESTORED_COUNTER_MAX
from kvnode.base.trees import TREE_AUTH
from kvnode.base.versions import FORMAT_FIRST
from kvnode.base.wire import protos
from kvnode.base.wire.protobuf_wire import MessageType
from kvnode.etcd_files.buckets import check_record
from kvnode.etcd_files.wal import ENTRY_NORMAL, EtcdEntry, read_message
from kvnode.etcd_snapshot.meta_bucket import refuse_newer_etcd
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
"""The fields of etcdserverpb.InternalRaftRequest that change the state."""
_CLUSTER_VERSION_FIELD = 1300
_CLUSTER_VERSION = MessageType(version=1)  # membershippb.ClusterVersionSetRequest
_READS = 3, 1012, 1013, 1102, 1106, 1107, 1202
_ABOUT_MEMBERS = _CLUSTER_VERSION_FIELD, 1301, 1302, 9900
_KNOWN_FIELDS = {*KINDS, *_READS, *_ABOUT_MEMBERS, _HEADER_FIELD}

AUTH_KINDS = {kind for number, kind in KINDS.items() if number >= _FIRST_ADMIN_FIELD}
"""The requests that change users and roles. etcd accepts them even with an old auth revision."""


class EtcdRequest(NamedTuple):
    """A request that may change the state, and its encoded etcdserverpb.RequestHeader."""

    kind: Kind
    body: bytes
    header: bytes


def maybe_request(entry: EtcdEntry) -> EtcdRequest | None:
    """Returns an entry's request. Errors: CorruptionError; CallerError if etcd is too new."""
    if entry.type != ENTRY_NORMAL:
        return None
    fields = {
        number: value
        for number, value in decode_fields(entry.data, CorruptionError)
        if isinstance(value, bytes)
    }
    if _V2_METHOD in fields:
        return None
    if unknown := fields.keys() - _KNOWN_FIELDS:
        raise CallerError(
            f"entry {entry.position} of etcd's WAL has the unknown request {min(unknown)}: "
            "use a newer kvnode"
        )
    if _CLUSTER_VERSION_FIELD in fields:
        version = read_message(fields[_CLUSTER_VERSION_FIELD], _CLUSTER_VERSION).string("version")
        refuse_newer_etcd(f"entry {entry.position} of the WAL", version.decode(errors="replace"))
    for number, body in fields.items():
        if number in KINDS:
            return EtcdRequest(KINDS[number], body, fields.get(_HEADER_FIELD, b""))
    return None


def replay(machine: Machine, store: Store, entries: Iterable[EtcdEntry]) -> None:
    """Applies the entries that follow an import. See `replay_entry`."""
    for count, entry in enumerate(entries):
        replay_entry(machine, store, entry, is_first=not count)
    check_names(store)


def replay_entry(
    machine: Machine, store: Store, entry: EtcdEntry, is_first: bool
) -> EtcdRequest | None:
    """Applies the next entry in one transaction. Returns the request that the machine has run.

    `machine` must have no bound on work (work_max=0), because etcd has acknowledged these requests.
    `is_first` marks the first entry after the import. Blocking. Errors: CallerError, DiskError.
    """
    has_valid_term = machine.applied_term <= entry.term <= RESTORED_COUNTER_MAX
    if entry.position != machine.applied_index + 1 or not has_valid_term:
        raise CorruptionError(
            f"log entry {entry.position} of term {entry.term} does not follow the previous one"
        )
    request = maybe_request(entry)
    own = _groups(store, request, entry.position) if request else []
    groups = [_new_session(), *own] if is_first else own
    data = build_batch(groups, _FORMAT) if groups else b""
    head = ENTRY.pack(entry.position, entry.term, ENTRY_NORMAL, len(data))
    machine.apply(head + data, respond=False)
    return request if own else None


def check_names(store: Store) -> None:
    """Refuses names from etcd's WAL that no gateway accepts. Errors: as for `check_record`."""
    with ReadTxn(store) as txn:
        for key, value in txn.items(TREE_AUTH):
            kind, name = split_key(key)
            if kind == USER:
                _, message = decode_user(value)
                check_record(authpb.User, name, message)
            elif kind == ROLE:
                check_record(authpb.Role, name, value)


def _new_session() -> dict[str, Any]:
    """In a gateway session, each group is checked against its own user's permissions.

    Data that was rolled back to etcd still has the session of its first migration. That one would
    refuse the lower indexes of the new WAL.
    """
    body = kvnodepb.SessionOpen(session=_SESSION, gateway=True).SerializeToString()
    return {"requests": [(Kind.SESSION_CLOSE, body), (Kind.SESSION_OPEN, body)]}


def _groups(store: Store, request: EtcdRequest, index: int) -> list[dict[str, Any]]:
    """Returns the request as a single group, or no group if etcd has refused its user."""
    wanted = [(request.kind, request.body)]
    if request.kind in _UNCHECKED:
        return [{"requests": wanted}]
    fields = read_message(request.header, _REQUEST_HEADER)
    name = fields.string("username")
    if request.kind == Kind.LEASE_REVOKE and _is_unchecked_revoke(store, request.body, name):
        return [{"requests": wanted}]
    user = 0
    if name:
        with ReadTxn(store) as txn:
            epoch = stored_auth_epoch(txn)
            user, _ = decode_user(txn.get(TREE_AUTH, USER + name) or b"")
        auth_revision = auth_revision_of(epoch)
        has_old_revision = (
            request.kind not in AUTH_KINDS and fields.integer("auth_revision") < auth_revision
        )
        if is_enabled_in(epoch) and (not user or has_old_revision):
            return []  # etcd refuses a deleted user or an old auth revision
    return [
        {
            "session": _SESSION,
            "sequence": index,
            "lowest": index,
            "user": user,
            "requests": wanted,
        }
    ]


def _is_unchecked_revoke(store: Store, body: bytes, user: bytes) -> bool:
    """etcd checks the login only for each key of the lease, and never for the role root."""
    lease = read_message(body, protos.LeaseRevokeRequest).integer("ID")
    with ReadTxn(store) as txn:
        has_keys = count_attached(txn, lease, count_max=1) > 0
        record = txn.get(TREE_AUTH, USER + user) or b""
    return not has_keys or b"root" in StoredUser(user, record).roles
