"""The results of a client's calls: small typed objects, with keys and values as bytes.

Each of etcd's responses has a class, whose `decode` reads the wire format.
The order and the annotations of the fields define that format: see `result_base`.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import Any, Literal, NoReturn, SupportsIndex, overload

from kvnode.base.codes import Kind
from kvnode.base.text.times import from_ms
from kvnode.base.wire import protos
from kvnode.client.messages import Data, as_bytes
from kvnode.client.misuse import WithoutTruth
from kvnode.client.result_base import Result as Result

Unsigned = int
"""An integer from 0 to 2**64 - 1."""
_ONLY_COUNTED = "a read with count_only=True has no keys: use keys_only=True"


class Header(Result):
    """Identifies the member that responded, and the store's revision at that time."""

    cluster_id: Unsigned
    """The cluster's ID."""
    member_id: Unsigned
    """The ID of the member that responded."""
    revision: int
    """The store's revision when the request was executed."""
    raft_term: Unsigned
    """The member's Raft term."""


class Response(Result):
    """A result with a header."""

    header: Header
    """Which member responded, and at which revision."""

    @property
    def revision(self) -> int:
        """The store's revision. For a write, this is the revision that it created."""
        return self.header.revision


# --- keys -----------------------------------------------------------------------------------------


class Stamp(Result):
    """Revision metadata: the timestamp, author and message of a revision.

    `time_ms` is Unix time by the leader's clock.
    `kind` says what `author` is. An ADDRESS is not verified, and a lease's EXPIRY has no author.
    """

    time_ms: int
    author: str
    kind: Literal["UNKNOWN", "USER", "CERTIFICATE", "ADDRESS", "EXPIRY"]
    message: str
    """The message that the writer attached, or ""."""

    @property
    def time(self) -> datetime:
        """The time in UTC."""
        return from_ms(self.time_ms)


class KeyValue(Result, numbers=protos.KeyValue.numbers):
    """A key at one revision. `lease` is 0 if it has no lease.

    `stamp` is None unless it was requested, and also on etcd and for migrated data.
    """

    key: bytes
    """The key."""
    create_revision: int
    """The revision that created the key."""
    mod_revision: int
    """The revision of the key's last change."""
    version: int
    """The number of writes to the key since its creation. A new key has version 1."""
    value: bytes
    """The value. It is empty after a read with `keys_only=True`."""
    lease: int
    stamp: Stamp | None
    metadata: bytes
    """What `publish` has stored beside the value. It is empty unless it was requested, and after a
    read with `keys_only=True`."""

    def __init__(self, *, metadata: bytes = b"", **fields: Any) -> None:
        super().__init__(metadata=metadata, **fields)


class RangeResult(Response, numbers={"revision_at": protos.RangeResponse.numbers["revision"]}):
    """`count` is the number of keys in the range. `more` is set if the limit cut `kvs` short.

    After a point-in-time read, `revision_at` is the revision that was read. Otherwise it is 0.
    `bool`, `len`, `for`, `in`, indexes and slices refer to `kvs`. `in` looks for a key, as bytes or
    str.
    """

    kvs: list[KeyValue]
    more: bool
    count: int
    revision_at: int

    def __len__(self) -> int:
        return len(self.kvs)

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.kvs)

    @overload
    def __getitem__(self, index: SupportsIndex) -> KeyValue: ...
    @overload
    def __getitem__(self, index: slice) -> list[KeyValue]: ...
    def __getitem__(self, index: SupportsIndex | slice) -> KeyValue | list[KeyValue]:
        if isinstance(index, Data):
            raise TypeError("a range is indexed by position: read one key with `client.get`")
        return self.kvs[index]

    def __contains__(self, key: Data | KeyValue) -> bool:
        if isinstance(key, KeyValue):
            return key in iter(self)
        return as_bytes(key) in (kv.key for kv in self)


class CountResult(RangeResult, numbers=RangeResult._message_type.numbers):
    """The result of `count_only`. `bool` and `len` refer to `count`, because `kvs` is empty."""

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[KeyValue]:
        raise TypeError(_ONLY_COUNTED)

    def __getitem__(self, index: SupportsIndex | slice) -> NoReturn:
        raise TypeError(_ONLY_COUNTED)


class RevisionAtResult(Response):
    """`revision_at` is the last revision at or before the requested time.

    The other fields are those of `StoreIdentity`, if the request has asked for `now`.
    """

    revision_at: int
    now_ms: int
    store_id: Unsigned
    store_id_from_upgrade: bool
    backups: list[bytes]
    """The names of the store's last backups, if the request has asked for them."""


class StoreIdentity(Result):
    """The identity of the store that responded, and its newest revision.

    `cluster_id` is derived from flags, so several stores can share it. `store_id` is random, and
    new after each restore or recovery. It is 0 on etcd and in data format 2. `from_upgrade` is True
    if the store ID was assigned during an upgrade or a live migration. Until then, the store had
    only its cluster ID. `now_ms` is Unix time by the member's clock just before the read, or 0 on
    etcd.
    """

    cluster_id: Unsigned
    store_id: Unsigned
    from_upgrade: bool
    revision: int
    """The store's newest revision."""
    now_ms: int

    @property
    def is_etcd(self) -> bool:
        """Whether the server lacks kvnode's own requests."""
        return not self.now_ms


class PutResult(Response):
    """`prev_kv` is the key before the put, if it existed and was requested."""

    prev_kv: KeyValue | None


class DeleteResult(Response):
    """`deleted` is the number of deleted keys. `prev_kvs` lists them if requested."""

    deleted: int
    prev_kvs: list[KeyValue]

    def __bool__(self) -> bool:
        """Whether a key was deleted."""
        return self.deleted > 0


class TxnResult(Response):
    """`succeeded` is set if all conditions held. Each executed operation has a response."""

    succeeded: bool
    responses: list[OperationResult]
    """The results of the operations in the executed branch, in their order."""

    def __bool__(self) -> bool:
        """Whether all conditions held."""
        return self.succeeded


OperationResult = RangeResult | PutResult | DeleteResult | TxnResult
"""The result of one operation in a transaction."""


class CompactResult(Response):
    """History was compacted."""


class Refusal(Result):
    """An item of a batch that was not executed: its index and a `Code`."""

    index: int
    """The item's position in the batch, counted from 0."""
    code: int
    """Why it was refused, as the number of a `Code`."""


class BatchResult(Response):
    """`applied` items were executed, at the revisions `first_revision` to `last_revision`."""

    refused: list[Refusal]
    """The items that were not executed."""
    first_revision: int
    last_revision: int
    applied: Unsigned

    def __bool__(self) -> bool:
        """Whether no item was refused."""
        return not self.refused


class TxnBatchResult(WithoutTruth, BatchResult):
    """The result of `txn_batch`. A transaction whose conditions failed counts as applied."""

    _instead_of_truth = "it does not say whether the conditions held; test `refused`, or use txn()"


class RangePart(Result):
    """A part of a streamed range. Only the last part has the `count`."""

    range: RangeResult


# --- watches --------------------------------------------------------------------------------------


class Event(Result):
    """A change. For a DELETE, `kv` holds only the key and the revision of the deletion."""

    type: Literal["PUT", "DELETE"]
    """Whether the key was written or deleted."""
    kv: KeyValue
    prev_kv: KeyValue | None
    """The key before the change, if it existed and the watch has `prev_kv=True`."""


class WatchHead(Response):
    """One message of a watch stream, without its events."""

    watch_id: int
    created: bool
    canceled: bool
    compact_revision: int
    cancel_reason: str
    fragment: bool


class WatchResult(WatchHead, numbers={"events": protos.WatchResponse.numbers["events"]}):
    """One message of a watch stream."""

    events: list[Event]


# --- leases ---------------------------------------------------------------------------------------


class GrantResult(Response):
    """A new lease, granted for `ttl` seconds."""

    id: int
    """The lease's ID."""
    ttl: int
    error: str
    """An unused field of etcd's response. A failed grant raises an exception."""

    def __int__(self) -> int:
        return self.id


class RevokeResult(Response):
    """The lease has ended and its keys are deleted."""


class KeepAliveResult(Response):
    """The lease lasts for `ttl` seconds from now. `ttl` is 0 if the lease doesn't exist."""

    id: int
    """The lease's ID."""
    ttl: int

    def __bool__(self) -> bool:
        """Whether the lease was renewed."""
        return self.ttl > 0


class TimeToLiveResult(Response):
    """`ttl` is the seconds left, or -1 if the lease is gone. `keys` is filled if requested."""

    id: int
    """The lease's ID."""
    ttl: int
    granted_ttl: int
    """The TTL that the lease was granted with, in seconds."""
    keys: list[bytes]

    def __bool__(self) -> bool:
        """Whether the lease exists."""
        return self.ttl >= 0


class LeaseStatus(Result):
    """The ID of a lease."""

    id: int
    """The lease's ID."""

    def __int__(self) -> int:
        return self.id


class LeasesResult(Response):
    """All leases."""

    leases: list[LeaseStatus]
    """One item for each lease."""

    def __bool__(self) -> bool:
        """Whether there is a lease."""
        return bool(self.leases)


# --- members --------------------------------------------------------------------------------------


class MemberInfo(Result, numbers={"zmq_urls": protos.Member.numbers["zmqURLs"]}):
    """A member. `name` is empty until it has started. `zmq_urls` are its native endpoints."""

    id: Unsigned
    """The member's ID."""
    name: str
    peer_urls: list[str]
    """The URLs at which other members reach it."""
    client_urls: list[str]
    """The URLs at which it serves etcd's API."""
    is_learner: bool
    """Whether it is a learner, which does not vote."""
    zmq_urls: list[str]


class MembersResult(Response):
    """All members. For a membership change, these are the members after it."""

    members: list[MemberInfo]
    """The voting members and the learners."""


class MemberAddResult(Response):
    """The new member, and all members."""

    member: MemberInfo
    """The new member, with the ID that the cluster assigned to it."""
    members: list[MemberInfo]
    """All members, including the new one."""


class Alarm(Result):
    """An alarm of a member."""

    member_id: Unsigned
    """The ID of the member that the alarm is about."""
    alarm: Literal["NONE", "NOSPACE", "CORRUPT"]
    """NOSPACE means that the quota or the disk is full. CORRUPT means that data is corrupt."""


class AlarmResult(Response):
    """The active alarms, or the alarms that were changed."""

    alarms: list[Alarm]
    """One item for each member and type of alarm."""

    def __bool__(self) -> bool:
        """Whether there is an alarm."""
        return bool(self.alarms)


class DowngradeInfo(Result):
    """The state of a cluster downgrade."""

    enabled: bool
    """Whether a downgrade is in progress."""
    target_version: str
    """The version to which the cluster is being downgraded."""

    def __bool__(self) -> bool:
        """Whether a downgrade is in progress."""
        return self.enabled


class StatusResult(
    Response,
    numbers={
        "oldest_revision": protos.StatusResponse.numbers["oldest_revision"],
        "oldest_time_ms": protos.StatusResponse.numbers["oldest_time_ms"],
    },
):
    """The status of the member that responded. Sizes are in bytes.

    `oldest_revision` and the Unix time `oldest_time_ms` say where the history begins. They are 0
    without `history=True`, and on etcd.
    """

    version: str
    """The version of etcd that the member reports."""
    db_size: int
    """The size of the database, including free pages."""
    leader: Unsigned
    """The leader's member ID, or 0 if this member knows no leader."""
    raft_index: Unsigned
    """The index of the last Raft log entry that the member knows to be committed."""
    raft_term: Unsigned
    """The member's current Raft term."""
    raft_applied_index: Unsigned
    """The index of the last Raft log entry that the member has applied."""
    errors: list[str]
    """Messages about problems, such as active alarms or a missing leader."""
    db_size_in_use: int
    """The size of the database without its free pages."""
    is_learner: bool
    """Whether the member is a learner, which does not vote."""
    storage_version: str
    """The version of etcd's storage schema that the member reports."""
    db_size_quota: int
    """The storage quota."""
    downgrade_info: DowngradeInfo | None
    """The state of a downgrade, or None if the server does not report it."""
    oldest_revision: int
    oldest_time_ms: int


class DefragmentResult(Response):
    """The member's storage was defragmented."""


class MoveLeaderResult(Response):
    """The leadership was transferred."""


class EndSessionsResult(Response):
    """The number of sessions that were ended."""

    ended: int
    """The number of sessions."""

    def __bool__(self) -> bool:
        """Whether a session was ended."""
        return self.ended > 0


class HashResult(Response):
    """A hash of the member's whole storage."""

    hash: int
    """The hash, as a 32-bit number."""


class HashKVResult(Response):
    """A hash of the history from `compact_revision` to `hash_revision`."""

    hash: int
    """The hash, as a 32-bit number. Compare two hashes only if both revisions are equal."""
    compact_revision: int
    hash_revision: int


class MemberVersion(Result):
    """What a member reported when it last ran. `version` is empty if it has never started."""

    id: Unsigned
    name: str
    version: str
    newest_format: Unsigned


class UpgradeStatusResult(Response):
    """The format that the cluster writes, and the version of each member."""

    format_in_force: Unsigned
    members: list[MemberVersion]


class UpgradeFinishResult(Response):
    """The format that the cluster writes from now on."""

    format_in_force: Unsigned


class DowngradeResult(Response):
    """`version` is the cluster's version."""

    version: str


class SnapshotPart(Response):
    """A part of a snapshot. `remaining_bytes` is the number of bytes after it."""

    remaining_bytes: Unsigned
    blob: bytes
    """The next bytes of the snapshot file."""
    version: str
    """The version of etcd's storage schema that the snapshot has."""


# --- users ----------------------------------------------------------------------------------------


class AuthResult(Response):
    """Users, roles or the authentication setting were changed."""


class AuthStatusResult(Response):
    """`enabled` is set if requests need a user. `auth_revision` increases with each change."""

    enabled: bool
    auth_revision: Unsigned

    def __bool__(self) -> bool:
        """Whether authentication is on."""
        return self.enabled


class AuthenticateResult(Response):
    """A token."""

    token: str
    """The authentication token, which a client accepts as its `token` argument."""


class UserResult(Response):
    """A user's roles."""

    roles: list[str]
    """The names of the roles."""


class UsersResult(Response):
    """All users' names."""

    users: list[str]
    """The names of the users."""

    def __bool__(self) -> bool:
        """Whether there is a user."""
        return bool(self.users)


class Permission(Result):
    """A role's access to a key, or to the range [key, range_end)."""

    type: Literal["READ", "WRITE", "READWRITE"]
    """The access that is granted."""
    key: bytes
    """The key, or the first key of the range."""
    range_end: bytes
    """The exclusive end of the range. It is empty for a single key."""


class RoleResult(Response):
    """A role's permissions."""

    permissions: list[Permission]
    """One item for each key or range that the role may access."""


class RolesResult(Response):
    """All roles' names."""

    roles: list[str]
    """The names of the roles."""

    def __bool__(self) -> bool:
        """Whether there is a role."""
        return bool(self.roles)


RESULTS: dict[int, type[Response]] = {
    Kind.PUT: PutResult, Kind.RANGE: RangeResult, Kind.DELETE_RANGE: DeleteResult,
    Kind.TXN: TxnResult, Kind.COMPACT: CompactResult, Kind.PUT_BATCH: BatchResult,
    Kind.PUBLISH: BatchResult, Kind.TXN_BATCH: BatchResult, Kind.WATCH: WatchResult,
    Kind.LEASE_GRANT: GrantResult, Kind.LEASE_REVOKE: RevokeResult,
    Kind.LEASE_KEEP_ALIVE: KeepAliveResult, Kind.LEASE_TIME_TO_LIVE: TimeToLiveResult,
    Kind.LEASE_LEASES: LeasesResult, Kind.MEMBER_ADD: MemberAddResult,
    Kind.MEMBER_REMOVE: MembersResult, Kind.MEMBER_UPDATE: MembersResult,
    Kind.MEMBER_LIST: MembersResult, Kind.MEMBER_PROMOTE: MembersResult,
    Kind.MOVE_LEADER: MoveLeaderResult, Kind.STATUS: StatusResult, Kind.DEFRAG: DefragmentResult,
    Kind.ALARM: AlarmResult, Kind.DOWNGRADE: DowngradeResult, Kind.HASH: HashResult,
    Kind.HASH_KV: HashKVResult, Kind.SNAPSHOT: SnapshotPart, Kind.AUTH_STATUS: AuthStatusResult,
    Kind.AUTHENTICATE: AuthenticateResult, Kind.USER_GET: UserResult, Kind.USER_LIST: UsersResult,
    Kind.ROLE_GET: RoleResult, Kind.ROLE_LIST: RolesResult, Kind.END_SESSIONS: EndSessionsResult,
    Kind.REVISION_AT: RevisionAtResult, Kind.UPGRADE_STATUS: UpgradeStatusResult,
    Kind.UPGRADE_FINISH: UpgradeFinishResult,
    **{kind: AuthResult for kind in Kind if kind.request.changes_auth},
}  # fmt: skip
"""The result class for each kind of request."""


def decode(kind: int, response: bytes) -> Any:
    """Decodes the response to a request of this kind. Errors: DecodeError."""
    return RESULTS[kind].decode(response)
