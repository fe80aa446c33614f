"""The field numbers of kvnode/proto, for code that starts faster without the protobuf library.

    protos.LeaseGrantRequest.encode(TTL=60)
    protos.RangeRequest.numbers["serializable"]

Messages and fields are spelled as in the .proto files, and a test compares the two. Add a message
here when Python code needs it. The frequent requests have compiled encoders (`client/messages`),
and responses have compiled decoders (`client/results`).
"""

from kvnode.base.wire.protobuf_wire import MessageType

# --- rpc.proto: keys, watches and leases ----------------------------------------------------------

RangeRequest = MessageType(
    key=1,
    range_end=2,
    limit=3,
    revision=4,
    sort_order=5,
    sort_target=6,
    serializable=7,
    keys_only=8,
    count_only=9,
    min_mod_revision=10,
    max_mod_revision=11,
    min_create_revision=12,
    max_create_revision=13,
    stamps=1000,
    time_ms=1001,
)
RequestOp = MessageType(request_range=1, request_put=2, request_delete_range=3, request_txn=4)
ResponseOp = MessageType(response_range=1, response_put=2, response_delete_range=3, response_txn=4)
CompactionRequest = MessageType(revision=1, physical=2)
WatchRequest = MessageType(create_request=1, cancel_request=2, progress_request=3)
WatchCreateRequest = MessageType(
    key=1,
    range_end=2,
    start_revision=3,
    progress_notify=4,
    filters=5,
    prev_kv=6,
    watch_id=7,
    fragment=8,
    stamps=1000,
)
WatchCancelRequest = MessageType(watch_id=1)
LeaseGrantRequest = MessageType(TTL=1, ID=2)
LeaseGrantResponse = MessageType(header=1, ID=2, TTL=3, error=4)
LeaseRevokeRequest = MessageType(ID=1)
LeaseKeepAliveRequest = MessageType(ID=1)
LeaseTimeToLiveRequest = MessageType(ID=1, keys=2)

# --- rpc.proto: members and maintenance -----------------------------------------------------------

MemberListRequest = MessageType(linearizable=1)
MemberAddRequest = MessageType(peerURLs=1, isLearner=2)
MemberRemoveRequest = MessageType(ID=1)
MemberUpdateRequest = MessageType(ID=1, peerURLs=2)
MemberPromoteRequest = MessageType(ID=1)
StatusRequest = MessageType(history=1000)
HashKVRequest = MessageType(revision=1)
MoveLeaderRequest = MessageType(targetID=1)
AlarmRequest = MessageType(action=1, memberID=2, alarm=3)
DowngradeRequest = MessageType(action=1, version=2)

# --- rpc.proto: users and roles -------------------------------------------------------------------

AuthEnableRequest = MessageType()
AuthDisableRequest = MessageType()
AuthenticateRequest = MessageType(name=1, password=2)
AuthUserGetRequest = MessageType(name=1)
AuthUserAddRequest = MessageType(name=1, password=2, options=3, hashedPassword=4)
AuthUserDeleteRequest = MessageType(name=1)
AuthUserChangePasswordRequest = MessageType(name=1, password=2, hashedPassword=3)
AuthUserGrantRoleRequest = MessageType(user=1, role=2)
AuthUserRevokeRoleRequest = MessageType(name=1, role=2)
AuthRoleGetRequest = MessageType(role=1)
AuthRoleAddRequest = MessageType(name=1)
AuthRoleDeleteRequest = MessageType(role=1)
AuthRoleGrantPermissionRequest = MessageType(name=1, perm=2)
AuthRoleRevokePermissionRequest = MessageType(role=1, key=2, range_end=3)

# --- auth.proto -----------------------------------------------------------------------------------

User = MessageType(name=1, password=2, roles=3, options=4)
Role = MessageType(name=1, keyPermission=2)
UserAddOptions = MessageType(no_password=1)
Permission = MessageType(permType=1, key=2, range_end=3)

# --- kvnodepb.proto -------------------------------------------------------------------------------

Hello = MessageType(
    version_min=1,
    version_max=2,
    client_name=3,
    token=4,
    session=5,
    want_session=6,
    user=7,
    password=8,
)
HelloOk = MessageType(
    version=1,
    server_version=2,
    cluster_id=3,
    member_id=4,
    session=5,
    window=6,
    max_request_bytes=7,
    credit_bytes=8,
    max_txn_ops=9,
    heartbeat_ms=10,
    leader=11,
    max_batch_bytes=12,
    token=13,
)
PublishRequest = MessageType(puts=1, deletes=2, revision=3, guards=4, excluded=5, message=6)
Guard = MessageType(key=1, range_end=2, count=3, allow_new=4)
KeyPattern = MessageType(parts=1)
RevisionAtRequest = MessageType(time_ms=1, now=2)
RecordBackupRequest = MessageType(age_seconds=1)
UpgradeStatusRequest = MessageType(linearizable=1)
EndSessionsRequest = MessageType(user=1, all=2)
SessionClose = MessageType(session=1)
