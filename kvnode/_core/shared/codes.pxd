"""Request kinds, error codes and other constants that all compiled modules use.

`make data-rewrite` generates the marked section from base/codes.py.

A Code is what a client is told. CODE_RAISED is only for `except` clauses, so no caller sees it. Its
value also widens the enum's range, so that C++ allows any received byte to be cast to a Code.
"""

# constants: begin
cdef enum:
    KIND_PUT = 1  # etcdserverpb.PutRequest
    KIND_RANGE = 2  # etcdserverpb.RangeRequest
    KIND_DELETE_RANGE = 3  # etcdserverpb.DeleteRangeRequest
    KIND_TXN = 4  # etcdserverpb.TxnRequest
    KIND_COMPACT = 5  # etcdserverpb.CompactionRequest
    KIND_PUT_BATCH = 6  # kvnodepb.PutBatch
    KIND_PUBLISH = 7  # kvnodepb.PublishRequest
    KIND_TXN_BATCH = 8  # kvnodepb.TxnBatch
    KIND_SESSION_OPEN = 16  # kvnodepb.SessionOpen
    KIND_SESSION_CLOSE = 17  # kvnodepb.SessionClose
    KIND_ALARM = 18  # etcdserverpb.AlarmRequest
    KIND_LEASE_GRANT = 19  # etcdserverpb.LeaseGrantRequest
    KIND_LEASE_REVOKE = 20  # etcdserverpb.LeaseRevokeRequest
    KIND_LEASE_CHECKPOINT = 21  # etcdserverpb.LeaseCheckpointRequest
    KIND_AUTOMATIC_ALARM = 22  # etcdserverpb.AlarmRequest
    KIND_TOKENS = 23  # kvnodepb.TokenChanges
    KIND_END_SESSIONS = 24  # kvnodepb.EndSessionsRequest
    KIND_LEASE_PURGE = 25  # kvnodepb.LeasePurgeRequest
    KIND_STATUS = 32  # etcdserverpb.StatusRequest
    KIND_DEFRAG = 33  # etcdserverpb.DefragmentRequest
    KIND_LEASE_KEEP_ALIVE = 34  # etcdserverpb.LeaseKeepAliveRequest
    KIND_LEASE_TIME_TO_LIVE = 35  # etcdserverpb.LeaseTimeToLiveRequest
    KIND_LEASE_LEASES = 36  # etcdserverpb.LeaseLeasesRequest
    KIND_MEMBER_ADD = 37  # etcdserverpb.MemberAddRequest
    KIND_MEMBER_REMOVE = 38  # etcdserverpb.MemberRemoveRequest
    KIND_MEMBER_UPDATE = 39  # etcdserverpb.MemberUpdateRequest
    KIND_MEMBER_LIST = 40  # etcdserverpb.MemberListRequest
    KIND_MEMBER_PROMOTE = 41  # etcdserverpb.MemberPromoteRequest
    KIND_MOVE_LEADER = 42  # etcdserverpb.MoveLeaderRequest
    KIND_HASH_KV = 43  # etcdserverpb.HashKVRequest
    KIND_AUTH_STATUS = 44  # etcdserverpb.AuthStatusRequest
    KIND_AUTHENTICATE = 45  # etcdserverpb.AuthenticateRequest
    KIND_USER_GET = 46  # etcdserverpb.AuthUserGetRequest
    KIND_USER_LIST = 47  # etcdserverpb.AuthUserListRequest
    KIND_ROLE_GET = 48  # etcdserverpb.AuthRoleGetRequest
    KIND_ROLE_LIST = 49  # etcdserverpb.AuthRoleListRequest
    KIND_AUTH_ENABLE = 50  # etcdserverpb.AuthEnableRequest
    KIND_AUTH_DISABLE = 51  # etcdserverpb.AuthDisableRequest
    KIND_USER_ADD = 52  # etcdserverpb.AuthUserAddRequest
    KIND_USER_DELETE = 53  # etcdserverpb.AuthUserDeleteRequest
    KIND_USER_CHANGE_PASSWORD = 54  # etcdserverpb.AuthUserChangePasswordRequest
    KIND_USER_GRANT_ROLE = 55  # etcdserverpb.AuthUserGrantRoleRequest
    KIND_USER_REVOKE_ROLE = 56  # etcdserverpb.AuthUserRevokeRoleRequest
    KIND_ROLE_ADD = 57  # etcdserverpb.AuthRoleAddRequest
    KIND_ROLE_DELETE = 58  # etcdserverpb.AuthRoleDeleteRequest
    KIND_ROLE_GRANT_PERMISSION = 59  # etcdserverpb.AuthRoleGrantPermissionRequest
    KIND_ROLE_REVOKE_PERMISSION = 60  # etcdserverpb.AuthRoleRevokePermissionRequest
    KIND_WATCH = 61  # etcdserverpb.WatchRequest
    KIND_RANGE_STREAM = 62  # etcdserverpb.RangeRequest
    KIND_SNAPSHOT = 63  # etcdserverpb.SnapshotRequest
    KIND_DOWNGRADE = 64  # etcdserverpb.DowngradeRequest
    KIND_RECORD_BACKUP = 65  # kvnodepb.RecordBackupRequest
    KIND_HASH = 66  # etcdserverpb.HashRequest
    KIND_REVISION_AT = 67  # kvnodepb.RevisionAtRequest
    KIND_UPGRADE_STATUS = 68  # kvnodepb.UpgradeStatusRequest
    KIND_UPGRADE_FINISH = 69  # kvnodepb.UpgradeFinishRequest
    KIND_LOAD_REPORT = 70  # kvnodepb.LoadRequest
    KIND_LOAD_LIMIT = 71  # kvnodepb.LimitRequest
    KIND_OWNED_LEASES = 72  # kvnodepb.OwnedLeasesRequest

cdef enum Code:
    CODE_OK = 0
    CODE_EMPTY_KEY = 1
    CODE_KEY_NOT_FOUND = 2
    CODE_VALUE_PROVIDED = 3
    CODE_LEASE_PROVIDED = 4
    CODE_TOO_MANY_OPS = 5
    CODE_DUPLICATE_KEY = 6
    CODE_INVALID_SORT = 7
    CODE_COMPACTED = 8
    CODE_FUTURE_REV = 9
    CODE_NO_SPACE = 10
    CODE_LEASE_NOT_FOUND = 11
    CODE_LEASE_EXIST = 12
    CODE_LEASE_TTL_TOO_LARGE = 13
    CODE_REQUEST_TOO_LARGE = 14
    CODE_TOO_MANY_REQUESTS = 15
    CODE_TIMEOUT = 16
    CODE_NO_LEADER = 17
    CODE_STOPPED = 18
    CODE_CORRUPT = 19
    CODE_MALFORMED = 20
    CODE_NOT_UPGRADED = 21
    CODE_UNKNOWN_KIND = 22
    CODE_UNKNOWN_FLAGS = 23
    CODE_OUTCOME_UNKNOWN = 24
    CODE_WINDOW_EXCEEDED = 25
    CODE_APPLIED = 26
    CODE_AUTH_OLD_REVISION = 27
    CODE_PERMISSION_DENIED = 28
    CODE_DELETE_TOO_LARGE = 29
    CODE_NESTED_TOO_DEEP = 30
    CODE_UNAVAILABLE = 31
    CODE_MEMBER_EXIST = 32
    CODE_PEER_URL_EXIST = 33
    CODE_MEMBER_NOT_FOUND = 34
    CODE_MEMBER_NOT_LEARNER = 35
    CODE_LEARNER_NOT_READY = 36
    CODE_TOO_MANY_LEARNERS = 37
    CODE_MEMBER_BAD_URLS = 38
    CODE_UNHEALTHY = 39
    CODE_NOT_ENOUGH_STARTED = 40
    CODE_NOT_LEADER = 41
    CODE_LEADER_CHANGED = 42
    CODE_BAD_TRANSFEREE = 43
    CODE_TRANSFER_TIMEOUT = 44
    CODE_NOT_FOR_LEARNER = 45
    CODE_QUARANTINED = 46
    CODE_ROOT_USER_NOT_EXIST = 47
    CODE_ROOT_ROLE_NOT_EXIST = 48
    CODE_USER_ALREADY_EXIST = 49
    CODE_USER_EMPTY = 50
    CODE_USER_NOT_FOUND = 51
    CODE_ROLE_ALREADY_EXIST = 52
    CODE_ROLE_NOT_FOUND = 53
    CODE_ROLE_EMPTY = 54
    CODE_AUTH_FAILED = 55
    CODE_PERMISSION_NOT_GIVEN = 56
    CODE_ROLE_NOT_GRANTED = 57
    CODE_PERMISSION_NOT_GRANTED = 58
    CODE_AUTH_NOT_ENABLED = 59
    CODE_INVALID_AUTH_TOKEN = 60
    CODE_INVALID_AUTH_MGMT = 61
    CODE_NO_PASSWORD_USER = 62
    CODE_NAME_TOO_LONG = 63
    CODE_VERIFY_ONLY = 64
    CODE_CANCELLED = 65
    CODE_TOO_MUCH_WORK = 66
    CODE_CONFLICT = 67
    CODE_TIME_TOO_OLD = 68
    CODE_TIME_AMBIGUOUS = 69
    CODE_TIME_NOT_ALLOWED = 70
    CODE_MESSAGE_TOO_LONG = 71
    CODE_RATE_LIMITED = 72
    CODE_NEEDS_UPGRADE = 73
    CODE_REMOVED = 74
    CODE_METADATA_TOO_LONG = 75
    CODE_RAISED = -256

cdef enum:
    CODE_COUNT = 76
# constants: end

# The result of reading the next item of an envelope or a batch.
cdef enum ItemStatus:
    ITEM_END
    ITEM_READ
    ITEM_MALFORMED
    ITEM_UNKNOWN_FLAGS
    ITEM_UNKNOWN_VERSION

cdef enum:
    # reserved user numbers (see base/codes)
    USER_NOBODY = 0
    USER_UNRESOLVED = 0xF0000000
    USER_UNKNOWN = 0xFFFFFFFD
    USER_INVALID = 0xFFFFFFFE
    USER_NODE = 0xFFFFFFFF

    # what a request requires of its user (Need in base/codes)
    NEED_NOTHING = 0
    NEED_USER = 1
    NEED_ROOT = 2
    NEED_KEYS = 3
    NEED_WATCH = 4
    NEED_TOKEN = 5
