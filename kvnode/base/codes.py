"""Request kinds and refusal codes, with the gRPC status and text that a client sees.

Errors that etcd also has (in its rpctypes) use etcd's status and text. The numbers appear in the
Raft log and on the wire, so they never change. Add new ones at the end. A number says nothing about
its kind: code asks the row of a kind, and never compares numbers.
"""

from __future__ import annotations

from enum import IntEnum, unique
from typing import NamedTuple


class Need(IntEnum):
    """The authorization that a request requires while authentication is on."""

    NOTHING = 0
    """Open to everybody."""
    USER = 1
    """Any user."""
    ROOT = 2
    """A user with the role root."""
    KEYS = 3
    """Permissions on the request's keys. They are checked where the request is executed."""
    WATCH = 4
    """Like KEYS, but a refusal cancels only the watch, not its stream."""
    TOKEN = 5
    """Open to everybody, unless the request carries an invalid token."""


class KindInfo(NamedTuple):
    """The properties of a request kind, shared by nodes and clients.

    Cython reads the booleans from `_core/shared/kind_properties.pxd`: run `make data-rewrite`.
    """

    rpc: str = ""
    """The path of the equivalent RPC, etcd's or kvnode's. Empty if clients cannot send it."""
    need: Need = Need.ROOT
    operation: str = "unknown"
    """Its label in metrics."""
    writes: bool = False
    """It enters the Raft log unchanged. With a session and sequence it runs exactly once."""
    repeats: bool = False
    """A client may send it again if the response is lost."""
    frees_space: bool = False
    """It is a write that is accepted even when the disk is nearly full."""
    streams: bool = False
    """It gets several responses."""
    needs_login: bool = False
    """While authentication is on, the native port refuses it on arrival if nobody has logged in.
    Other kinds are checked by their handlers. Every write needs this."""
    batch: bool = False
    """It holds many independent requests, so the size limit of batches applies."""
    batch_response: bool = False
    """Its response is a BatchResponse."""
    may_only_read: bool = False
    """It goes through the Raft log even if it only reads. Then it runs alone."""
    audited: bool = False
    """Each member logs who sent it. server/applier/audit has the text."""
    changes_auth: bool = False
    """It changes users or roles, or turns authentication on or off."""
    retires_users: bool = False
    """It makes user numbers invalid, so their sessions end."""


_ETCD = "/etcdserverpb."


@unique
class Kind(IntEnum):
    """The type of a request. `_core/shared/codes.pxd` names the message in each kind's body, and
    `_core/state/requests` executes the kinds that enter the Raft log."""

    _value_: int
    request: KindInfo

    def __new__(cls, number: int, *row: KindInfo) -> Kind:
        kind = int.__new__(cls, number)
        kind._value_ = number
        (kind.request,) = row
        return kind

    # fmt: off
    PUT = 1, KindInfo(_ETCD + "KV/Put", Need.KEYS, "Put", writes=True, needs_login=True)
    RANGE = 2, KindInfo(_ETCD + "KV/Range", Need.KEYS, "Range", repeats=True, needs_login=True)
    DELETE_RANGE = 3, KindInfo(
        _ETCD + "KV/DeleteRange", Need.KEYS, "DeleteRange",
        writes=True, frees_space=True, needs_login=True,
    )
    TXN = 4, KindInfo(
        _ETCD + "KV/Txn", Need.KEYS, "Txn",
        writes=True, needs_login=True,
    )
    COMPACT = 5, KindInfo(
        _ETCD + "KV/Compact", Need.ROOT, "Compaction",
        writes=True, frees_space=True, needs_login=True, audited=True,
    )
    PUT_BATCH = 6, KindInfo(
        "/kvnodepb/PutBatch", Need.KEYS, "Put",
        writes=True, needs_login=True, batch=True, batch_response=True,
    )
    PUBLISH = 7, KindInfo(
        "/kvnodepb.Publisher/Publish", Need.KEYS, "Txn",
        writes=True, needs_login=True, batch_response=True, may_only_read=True,
    )
    TXN_BATCH = 8, KindInfo(
        "/kvnodepb/TxnBatch", Need.KEYS, "Txn",
        writes=True, needs_login=True, batch=True, batch_response=True,
        may_only_read=True,
    )
    SESSION_OPEN = 16, KindInfo(needs_login=True)
    SESSION_CLOSE = 17, KindInfo("/kvnodepb/SessionClose", Need.NOTHING, needs_login=True)
    ALARM = 18, KindInfo(_ETCD + "Maintenance/Alarm", Need.USER, "Alarm", needs_login=True)
    LEASE_GRANT = 19, KindInfo(
        _ETCD + "Lease/LeaseGrant", Need.KEYS, "LeaseGrant",
        writes=True, needs_login=True,
    )
    LEASE_REVOKE = 20, KindInfo(
        _ETCD + "Lease/LeaseRevoke", Need.KEYS, "LeaseRevoke",
        writes=True, frees_space=True, needs_login=True,
    )
    LEASE_CHECKPOINT = 21, KindInfo(needs_login=True)
    # A node raises or clears this one, not a client.
    AUTOMATIC_ALARM = 22, KindInfo(operation="Alarm", needs_login=True)
    TOKENS = 23, KindInfo(needs_login=True)
    END_SESSIONS = 24, KindInfo("/kvnodepb.Sessions/End", Need.ROOT, needs_login=True)
    LEASE_PURGE = 25, KindInfo(
        "/kvnodepb.LeaseOwners/Purge", Need.ROOT, "LeaseRevoke",
        writes=True, frees_space=True, needs_login=True,
    )
    STATUS = 32, KindInfo(_ETCD + "Maintenance/Status", Need.USER, repeats=True)
    DEFRAG = 33, KindInfo(_ETCD + "Maintenance/Defragment", Need.ROOT)
    LEASE_KEEP_ALIVE = 34, KindInfo(_ETCD + "Lease/LeaseKeepAlive", Need.KEYS, repeats=True)
    LEASE_TIME_TO_LIVE = 35, KindInfo(_ETCD + "Lease/LeaseTimeToLive", Need.KEYS, repeats=True)
    LEASE_LEASES = 36, KindInfo(_ETCD + "Lease/LeaseLeases", Need.KEYS, repeats=True)
    MEMBER_ADD = 37, KindInfo(_ETCD + "Cluster/MemberAdd", Need.ROOT)
    MEMBER_REMOVE = 38, KindInfo(_ETCD + "Cluster/MemberRemove", Need.ROOT)
    MEMBER_UPDATE = 39, KindInfo(_ETCD + "Cluster/MemberUpdate", Need.ROOT)
    MEMBER_LIST = 40, KindInfo(_ETCD + "Cluster/MemberList", Need.USER, repeats=True)
    MEMBER_PROMOTE = 41, KindInfo(_ETCD + "Cluster/MemberPromote", Need.ROOT)
    MOVE_LEADER = 42, KindInfo(_ETCD + "Maintenance/MoveLeader", Need.ROOT)
    HASH_KV = 43, KindInfo(_ETCD + "Maintenance/HashKV", Need.ROOT, repeats=True)
    AUTH_STATUS = 44, KindInfo(_ETCD + "Auth/AuthStatus", Need.TOKEN, repeats=True)
    AUTHENTICATE = 45, KindInfo(_ETCD + "Auth/Authenticate", Need.NOTHING, repeats=True)
    USER_GET = 46, KindInfo(_ETCD + "Auth/UserGet", Need.USER, repeats=True)
    USER_LIST = 47, KindInfo(_ETCD + "Auth/UserList", Need.ROOT, repeats=True)
    ROLE_GET = 48, KindInfo(_ETCD + "Auth/RoleGet", Need.USER, repeats=True)
    ROLE_LIST = 49, KindInfo(_ETCD + "Auth/RoleList", Need.ROOT, repeats=True)
    AUTH_ENABLE = 50, KindInfo(
        _ETCD + "Auth/AuthEnable", Need.ROOT,
        audited=True, changes_auth=True,
    )
    AUTH_DISABLE = 51, KindInfo(
        _ETCD + "Auth/AuthDisable", Need.ROOT,
        audited=True, changes_auth=True, retires_users=True,
    )
    USER_ADD = 52, KindInfo(_ETCD + "Auth/UserAdd", Need.ROOT, audited=True, changes_auth=True)
    USER_DELETE = 53, KindInfo(
        _ETCD + "Auth/UserDelete", Need.ROOT,
        audited=True, changes_auth=True, retires_users=True,
    )
    USER_CHANGE_PASSWORD = 54, KindInfo(
        _ETCD + "Auth/UserChangePassword", Need.ROOT,
        audited=True, changes_auth=True, retires_users=True,
    )
    USER_GRANT_ROLE = 55, KindInfo(
        _ETCD + "Auth/UserGrantRole", Need.ROOT,
        audited=True, changes_auth=True,
    )
    USER_REVOKE_ROLE = 56, KindInfo(
        _ETCD + "Auth/UserRevokeRole", Need.ROOT,
        audited=True, changes_auth=True,
    )
    ROLE_ADD = 57, KindInfo(_ETCD + "Auth/RoleAdd", Need.ROOT, audited=True, changes_auth=True)
    ROLE_DELETE = 58, KindInfo(
        _ETCD + "Auth/RoleDelete", Need.ROOT,
        audited=True, changes_auth=True,
    )
    ROLE_GRANT_PERMISSION = 59, KindInfo(
        _ETCD + "Auth/RoleGrantPermission", Need.ROOT,
        audited=True, changes_auth=True,
    )
    ROLE_REVOKE_PERMISSION = 60, KindInfo(
        _ETCD + "Auth/RoleRevokePermission", Need.ROOT,
        audited=True, changes_auth=True,
    )
    WATCH = 61, KindInfo(_ETCD + "Watch/Watch", Need.WATCH, streams=True)
    RANGE_STREAM = 62, KindInfo(_ETCD + "KV/RangeStream", Need.KEYS, streams=True)
    SNAPSHOT = 63, KindInfo(_ETCD + "Maintenance/Snapshot", Need.ROOT, streams=True)
    DOWNGRADE = 64, KindInfo(_ETCD + "Maintenance/Downgrade", Need.ROOT)
    RECORD_BACKUP = 65, KindInfo("/kvnodepb.Backups/Record", Need.ROOT)
    HASH = 66, KindInfo(_ETCD + "Maintenance/Hash", Need.ROOT, repeats=True)
    REVISION_AT = 67, KindInfo("/kvnodepb.History/RevisionAt", Need.USER, repeats=True)
    UPGRADE_STATUS = 68, KindInfo("/kvnodepb.Upgrade/Status", Need.USER, repeats=True)
    UPGRADE_FINISH = 69, KindInfo("/kvnodepb.Upgrade/Finish", Need.ROOT)
    LOAD_REPORT = 70, KindInfo("/kvnodepb.Load/Report", Need.ROOT, repeats=True)
    LOAD_LIMIT = 71, KindInfo("/kvnodepb.Load/Limit", Need.ROOT, repeats=True)
    OWNED_LEASES = 72, KindInfo("/kvnodepb.LeaseOwners/Owned", Need.ROOT, repeats=True)
    # fmt: on


REQUESTS: dict[int, KindInfo] = {kind: kind.request for kind in Kind}

NEEDS: dict[str, Need] = {
    **{request.rpc: request.need for request in REQUESTS.values() if request.rpc},
    **{f"/v3lockpb.Lock/{name}": Need.KEYS for name in ("Lock", "Unlock")},
    **{
        f"/v3electionpb.Election/{name}": Need.KEYS
        for name in ("Campaign", "Leader", "Observe", "Proclaim", "Resign")
    },
    **{f"/grpc.health.v1.Health/{name}": Need.NOTHING for name in ("Check", "List", "Watch")},
    **{
        f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo": Need.NOTHING
        for version in ("v1", "v1alpha")
    },
}
"""The authorization for each RPC path. A node refuses to start if an RPC is missing here. Alarm
also requires ROOT unless it only lists."""


class Grpc(IntEnum):
    """The gRPC status codes that kvnode responds with."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


@unique
class Code(IntEnum):
    """Why a request was refused; 0 is success."""

    _value_: int
    status: tuple[Grpc, str]
    """The gRPC status and the message that a gRPC client receives for this code."""

    def __new__(cls, number: int, grpc: Grpc = Grpc.OK, text: str = "") -> Code:
        code = int.__new__(cls, number)
        code._value_ = number
        code.status = grpc, text
        return code

    OK = 0, Grpc.OK, ""
    EMPTY_KEY = 1, Grpc.INVALID_ARGUMENT, "etcdserver: key is not provided"
    KEY_NOT_FOUND = 2, Grpc.INVALID_ARGUMENT, "etcdserver: key not found"
    VALUE_PROVIDED = 3, Grpc.INVALID_ARGUMENT, "etcdserver: value is provided"
    LEASE_PROVIDED = 4, Grpc.INVALID_ARGUMENT, "etcdserver: lease is provided"
    TOO_MANY_OPS = 5, Grpc.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"
    DUPLICATE_KEY = 6, Grpc.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"
    INVALID_SORT = 7, Grpc.INVALID_ARGUMENT, "etcdserver: invalid sort option"
    COMPACTED = 8, Grpc.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"
    FUTURE_REV = 9, Grpc.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"
    NO_SPACE = 10, Grpc.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"
    LEASE_NOT_FOUND = 11, Grpc.NOT_FOUND, "etcdserver: requested lease not found"
    LEASE_EXIST = 12, Grpc.FAILED_PRECONDITION, "etcdserver: lease already exists"
    LEASE_TTL_TOO_LARGE = 13, Grpc.OUT_OF_RANGE, "etcdserver: too large lease TTL"
    REQUEST_TOO_LARGE = 14, Grpc.INVALID_ARGUMENT, "etcdserver: request is too large"
    TOO_MANY_REQUESTS = 15, Grpc.RESOURCE_EXHAUSTED, "etcdserver: too many requests"
    TIMEOUT = 16, Grpc.UNAVAILABLE, "etcdserver: request timed out"
    NO_LEADER = 17, Grpc.UNAVAILABLE, "etcdserver: no leader"
    STOPPED = 18, Grpc.UNAVAILABLE, "etcdserver: server stopped"
    CORRUPT = 19, Grpc.DATA_LOSS, "etcdserver: corrupt cluster"
    MALFORMED = 20, Grpc.INTERNAL, "kvnode: request body is not a valid message of its kind"
    NOT_UPGRADED = (
        21,
        Grpc.FAILED_PRECONDITION,
        "kvnode: the upgrade can't be finished until every member is ready for the new version",
    )
    UNKNOWN_KIND = 22, Grpc.UNIMPLEMENTED, "kvnode: unknown request kind"
    UNKNOWN_FLAGS = 23, Grpc.INVALID_ARGUMENT, "kvnode: unknown request flags"
    OUTCOME_UNKNOWN = (
        24,
        Grpc.FAILED_PRECONDITION,
        "kvnode: the session or sequence is gone: an earlier attempt may have been executed",
    )
    WINDOW_EXCEEDED = (
        25,
        Grpc.RESOURCE_EXHAUSTED,
        "kvnode: sequence is beyond the session's window, nothing was executed",
    )
    APPLIED = 26, Grpc.UNAVAILABLE, "kvnode: the write was executed, but its response is lost"
    AUTH_OLD_REVISION = 27, Grpc.INVALID_ARGUMENT, "etcdserver: revision of auth store is old"
    PERMISSION_DENIED = 28, Grpc.PERMISSION_DENIED, "etcdserver: permission denied"
    DELETE_TOO_LARGE = (
        29,
        Grpc.INVALID_ARGUMENT,
        (
            "kvnode: the delete does not fit the memory limit: delete smaller ranges, or raise the "
            "limit on all members"
        ),
    )
    NESTED_TOO_DEEP = 30, Grpc.INVALID_ARGUMENT, "kvnode: transaction is nested too deep"
    UNAVAILABLE = 31, Grpc.UNAVAILABLE, "kvnode: the member can't answer this request now"
    MEMBER_EXIST = 32, Grpc.FAILED_PRECONDITION, "etcdserver: member ID already exist"
    PEER_URL_EXIST = 33, Grpc.FAILED_PRECONDITION, "etcdserver: Peer URLs already exists"
    MEMBER_NOT_FOUND = 34, Grpc.NOT_FOUND, "etcdserver: member not found"
    MEMBER_NOT_LEARNER = (
        35,
        Grpc.FAILED_PRECONDITION,
        "etcdserver: can only promote a learner member",
    )
    LEARNER_NOT_READY = (
        36,
        Grpc.FAILED_PRECONDITION,
        "etcdserver: can only promote a learner member which is in sync with leader",
    )
    TOO_MANY_LEARNERS = (
        37,
        Grpc.FAILED_PRECONDITION,
        "etcdserver: too many learner members in cluster",
    )
    MEMBER_BAD_URLS = 38, Grpc.INVALID_ARGUMENT, "etcdserver: given member URLs are invalid"
    UNHEALTHY = 39, Grpc.UNAVAILABLE, "etcdserver: unhealthy cluster"
    NOT_ENOUGH_STARTED = (
        40,
        Grpc.FAILED_PRECONDITION,
        "etcdserver: re-configuration failed due to not enough started members",
    )
    NOT_LEADER = 41, Grpc.FAILED_PRECONDITION, "etcdserver: not leader"
    LEADER_CHANGED = 42, Grpc.UNAVAILABLE, "etcdserver: leader changed"
    BAD_TRANSFEREE = 43, Grpc.FAILED_PRECONDITION, "etcdserver: bad leader transferee"
    TRANSFER_TIMEOUT = (
        44,
        Grpc.UNKNOWN,
        "etcdserver: request timed out, leader transfer took too long",
    )
    NOT_FOR_LEARNER = 45, Grpc.FAILED_PRECONDITION, "etcdserver: rpc not supported for learner"
    # CORRUPT's status would end clientv3's watches permanently, although other members can serve.
    QUARANTINED = 46, Grpc.UNAVAILABLE, "etcdserver: corrupt cluster"
    ROOT_USER_NOT_EXIST = 47, Grpc.FAILED_PRECONDITION, "etcdserver: root user does not exist"
    ROOT_ROLE_NOT_EXIST = (
        48,
        Grpc.FAILED_PRECONDITION,
        "etcdserver: root user does not have root role",
    )
    USER_ALREADY_EXIST = 49, Grpc.FAILED_PRECONDITION, "etcdserver: user name already exists"
    USER_EMPTY = 50, Grpc.INVALID_ARGUMENT, "etcdserver: user name is empty"
    USER_NOT_FOUND = 51, Grpc.FAILED_PRECONDITION, "etcdserver: user name not found"
    ROLE_ALREADY_EXIST = 52, Grpc.FAILED_PRECONDITION, "etcdserver: role name already exists"
    ROLE_NOT_FOUND = 53, Grpc.FAILED_PRECONDITION, "etcdserver: role name not found"
    ROLE_EMPTY = 54, Grpc.INVALID_ARGUMENT, "etcdserver: role name is empty"
    AUTH_FAILED = (
        55,
        Grpc.INVALID_ARGUMENT,
        "etcdserver: authentication failed, invalid user ID or password",
    )
    PERMISSION_NOT_GIVEN = 56, Grpc.INVALID_ARGUMENT, "etcdserver: permission not given"
    ROLE_NOT_GRANTED = 57, Grpc.FAILED_PRECONDITION, "etcdserver: role is not granted to the user"
    PERMISSION_NOT_GRANTED = (
        58,
        Grpc.FAILED_PRECONDITION,
        "etcdserver: permission is not granted to the role",
    )
    AUTH_NOT_ENABLED = 59, Grpc.FAILED_PRECONDITION, "etcdserver: authentication is not enabled"
    INVALID_AUTH_TOKEN = 60, Grpc.UNAUTHENTICATED, "etcdserver: invalid auth token"
    INVALID_AUTH_MGMT = 61, Grpc.INVALID_ARGUMENT, "etcdserver: invalid auth management"
    NO_PASSWORD_USER = (
        62,
        Grpc.UNKNOWN,
        "auth: authentication failed, password was given for no password user",
    )
    NAME_TOO_LONG = (
        63,
        Grpc.INVALID_ARGUMENT,
        "kvnode: a name of a user or role is longer than 500 bytes",
    )
    VERIFY_ONLY = 64, Grpc.UNKNOWN, "auth: token signing attempted with verify-only key"
    CANCELLED = 65, Grpc.CANCELLED, "context canceled"
    TOO_MUCH_WORK = (
        66,
        Grpc.INVALID_ARGUMENT,
        "kvnode: request reads or writes too much data: split it",
    )
    CONFLICT = 67, Grpc.ABORTED, "kvnode: the compared keys have changed: compare again"
    TIME_TOO_OLD = (
        68,
        Grpc.OUT_OF_RANGE,
        "kvnode: that time is before the oldest history: use a later time",
    )
    TIME_AMBIGUOUS = (
        69,
        Grpc.FAILED_PRECONDITION,
        "kvnode: that time is ambiguous, because the leader's clock was set back: use a revision",
    )
    TIME_NOT_ALLOWED = (
        70,
        Grpc.INVALID_ARGUMENT,
        "kvnode: time_ms is not allowed together with a revision, or in a transaction",
    )
    MESSAGE_TOO_LONG = (
        71,
        Grpc.INVALID_ARGUMENT,
        "kvnode: the message is longer than 1,024 bytes: shorten it",
    )
    # etcd's clients don't retry RESOURCE_EXHAUSTED, and it ends their watches for good.
    RATE_LIMITED = (
        72,
        Grpc.UNAVAILABLE,
        "kvnode: an operator has limited this client's rate, nothing was executed: try again",
    )
    NEEDS_UPGRADE = (
        73,
        Grpc.FAILED_PRECONDITION,
        "kvnode: this request needs a newer data format: finish the cluster's upgrade first",
    )
    # The member was removed, and has executed nothing. etcd's Go client repeats a write only after
    # this text, which is gRPC's own. Native clients get STOPPED, after which they retry.
    REMOVED = 74, Grpc.UNAVAILABLE, "there is no connection available"
    METADATA_TOO_LONG = (
        75,
        Grpc.INVALID_ARGUMENT,
        "kvnode: the metadata of a key is longer than 256 bytes: shorten it",
    )


STATUS = {code: code.status for code in Code}
_BY_STATUS = {row: code for code, row in STATUS.items()}
NEAREST = {
    Grpc.OK: Code.OK,
    Grpc.CANCELLED: Code.CANCELLED,
    Grpc.DEADLINE_EXCEEDED: Code.TIMEOUT,
    Grpc.UNAVAILABLE: Code.UNAVAILABLE,
    Grpc.UNIMPLEMENTED: Code.UNKNOWN_KIND,
    Grpc.RESOURCE_EXHAUSTED: Code.TOO_MANY_REQUESTS,
    Grpc.PERMISSION_DENIED: Code.PERMISSION_DENIED,
}
"""The code for an unknown text, by its gRPC status. Other statuses map to MALFORMED."""


def code_of(status: int, text: str) -> tuple[Code, str]:
    """Returns the code for a gRPC status and text, plus the text if the code does not imply it."""
    if (code := _BY_STATUS.get((Grpc(status), text))) is not None:
        return code, ""
    for (known, start), code in _BY_STATUS.items():
        if known == status and text.startswith(f"{start}: "):
            return code, text.removeprefix(f"{start}: ")
    return NEAREST.get(Grpc(status), Code.MALFORMED), text


RETRYABLE = frozenset(
    {
        Code.TIMEOUT,
        Code.NO_LEADER,
        Code.STOPPED,
        Code.AUTH_OLD_REVISION,
        Code.UNAVAILABLE,
        Code.NOT_LEADER,
        Code.QUARANTINED,
        Code.UNHEALTHY,
        Code.RATE_LIMITED,
    }
)
"""After these, the request may be sent again. A write must keep its session and sequence.

Every binding must know them. So REMOVED is not among them, because only gRPC clients get it.
"""
AMBIGUOUS = frozenset(
    {
        Code.TIMEOUT,
        Code.STOPPED,
        Code.UNAVAILABLE,
        Code.LEADER_CHANGED,
        Code.TRANSFER_TIMEOUT,
    }
)
"""After these, a write without a session may or may not have been executed."""

AUTH_WAS_ENABLED = "kvnode: authentication was enabled: log in"
"""The text of the UNAVAILABLE status that ends a gRPC watch stream after AuthEnable."""

USER_NOBODY = 0
"""The client did not log in."""
USER_OLD = 0x80000000
"""A flag on a user's number: the signed token predates the last change to users or roles."""
USER_UNRESOLVED = 0xF0000000
"""Numbers from here up are not users. Those below USER_UNKNOWN mark calls whose token this member
does not know yet."""
USER_UNKNOWN = 0xFFFFFFFD
"""A certificate or a signed token names a user who does not exist."""
USER_INVALID = 0xFFFFFFFE
"""The token is invalid or has expired."""
USER_NODE = 0xFFFFFFFF
"""The node itself, which may do everything."""
