"""Names for the protobuf fields that the core reads and writes by hand.

FIELD_* is a field's number, which readers take. TAG_* is the byte that starts the field, which
writers take: its number << 3 | its wire type. That is 0 for an integer, and 2 for bytes or a
message. A name consists of the message, without "Auth" and "Request", and the field. For example,
TAG_PUT_LEASE starts PutRequest.lease.

A decoder that only lists fields, as in `read_int(&fields, 3, &out.lease)`, needs no names.
test_field_numbers.py compares this file with the schemas in kvnode/proto.
"""

cdef enum:
    # authpb.Permission
    FIELD_PERMISSION_PERM_TYPE = 1
    FIELD_PERMISSION_KEY = 2
    FIELD_PERMISSION_RANGE_END = 3

    # authpb.Role
    FIELD_ROLE_NAME = 1
    FIELD_ROLE_KEY_PERMISSION = 2

    # authpb.User
    FIELD_USER_NAME = 1
    FIELD_USER_PASSWORD = 2
    FIELD_USER_ROLES = 3
    FIELD_USER_OPTIONS = 4

    # authpb.UserAddOptions
    FIELD_USER_ADD_OPTIONS_NO_PASSWORD = 1

    # etcdserverpb.AlarmResponse
    TAG_ALARM_RESPONSE_ALARMS = 2 << 3 | 2

    # etcdserverpb.AuthRoleAddRequest
    FIELD_ROLE_ADD_NAME = 1

    # etcdserverpb.AuthRoleDeleteRequest
    FIELD_ROLE_DELETE_ROLE = 1

    # etcdserverpb.AuthRoleGrantPermissionRequest
    FIELD_ROLE_GRANT_PERMISSION_NAME = 1
    FIELD_ROLE_GRANT_PERMISSION_PERM = 2

    # etcdserverpb.AuthRoleRevokePermissionRequest
    FIELD_ROLE_REVOKE_PERMISSION_ROLE = 1
    FIELD_ROLE_REVOKE_PERMISSION_KEY = 2
    FIELD_ROLE_REVOKE_PERMISSION_RANGE_END = 3

    # etcdserverpb.AuthUserAddRequest
    FIELD_USER_ADD_NAME = 1
    FIELD_USER_ADD_OPTIONS = 3
    FIELD_USER_ADD_HASHED_PASSWORD = 4

    # etcdserverpb.AuthUserChangePasswordRequest
    FIELD_USER_CHANGE_PASSWORD_NAME = 1
    FIELD_USER_CHANGE_PASSWORD_HASHED_PASSWORD = 3

    # etcdserverpb.AuthUserDeleteRequest
    FIELD_USER_DELETE_NAME = 1

    # etcdserverpb.AuthUserGrantRoleRequest
    FIELD_USER_GRANT_ROLE_USER = 1
    FIELD_USER_GRANT_ROLE_ROLE = 2

    # etcdserverpb.AuthUserRevokeRoleRequest
    FIELD_USER_REVOKE_ROLE_NAME = 1
    FIELD_USER_REVOKE_ROLE_ROLE = 2

    # etcdserverpb.CompactionRequest
    TAG_COMPACTION_REVISION = 1 << 3 | 0
    TAG_COMPACTION_PHYSICAL = 2 << 3 | 0

    # etcdserverpb.Compare
    TAG_COMPARE_RESULT = 1 << 3 | 0
    TAG_COMPARE_TARGET = 2 << 3 | 0
    TAG_COMPARE_KEY = 3 << 3 | 2
    TAG_COMPARE_MOD_REVISION = 6 << 3 | 0
    TAG_COMPARE_VALUE = 7 << 3 | 2

    # etcdserverpb.DeleteRangeRequest
    TAG_DELETE_RANGE_KEY = 1 << 3 | 2
    TAG_DELETE_RANGE_RANGE_END = 2 << 3 | 2
    TAG_DELETE_RANGE_PREV_KV = 3 << 3 | 0

    # etcdserverpb.DeleteRangeResponse
    FIELD_DELETE_RANGE_RESPONSE_DELETED = 2
    TAG_DELETE_RANGE_RESPONSE_DELETED = 2 << 3 | 0
    TAG_DELETE_RANGE_RESPONSE_PREV_KVS = 3 << 3 | 2

    # etcdserverpb.LeaseCheckpointRequest
    FIELD_LEASE_CHECKPOINT_CHECKPOINTS = 1
    TAG_LEASE_CHECKPOINT_CHECKPOINTS = 1 << 3 | 2

    # etcdserverpb.LeaseGrantRequest
    TAG_LEASE_GRANT_TTL = 1 << 3 | 0
    TAG_LEASE_GRANT_ID = 2 << 3 | 0

    # etcdserverpb.LeaseGrantResponse
    FIELD_LEASE_GRANT_RESPONSE_ID = 2
    FIELD_LEASE_GRANT_RESPONSE_TTL = 3
    TAG_LEASE_GRANT_RESPONSE_ID = 2 << 3 | 0
    TAG_LEASE_GRANT_RESPONSE_TTL = 3 << 3 | 0

    # etcdserverpb.LeaseLeasesResponse
    TAG_LEASE_LEASES_RESPONSE_LEASES = 2 << 3 | 2

    # etcdserverpb.LeaseRevokeRequest
    TAG_LEASE_REVOKE_ID = 1 << 3 | 0

    # etcdserverpb.LeaseTimeToLiveRequest
    TAG_LEASE_TIME_TO_LIVE_ID = 1 << 3 | 0
    TAG_LEASE_TIME_TO_LIVE_KEYS = 2 << 3 | 0

    # etcdserverpb.LeaseTimeToLiveResponse
    TAG_LEASE_TIME_TO_LIVE_RESPONSE_GRANTED_TTL = 4 << 3 | 0
    TAG_LEASE_TIME_TO_LIVE_RESPONSE_KEYS = 5 << 3 | 2

    # etcdserverpb.PutRequest
    TAG_PUT_KEY = 1 << 3 | 2
    TAG_PUT_VALUE = 2 << 3 | 2
    TAG_PUT_LEASE = 3 << 3 | 0
    TAG_PUT_PREV_KV = 4 << 3 | 0
    TAG_PUT_IGNORE_VALUE = 5 << 3 | 0
    TAG_PUT_IGNORE_LEASE = 6 << 3 | 0

    # etcdserverpb.PutResponse
    TAG_PUT_RESPONSE_PREV_KV = 2 << 3 | 2

    # etcdserverpb.RangeRequest
    TAG_RANGE_KEY = 1 << 3 | 2
    TAG_RANGE_RANGE_END = 2 << 3 | 2
    TAG_RANGE_LIMIT = 3 << 3 | 0
    TAG_RANGE_REVISION = 4 << 3 | 0
    TAG_RANGE_SORT_ORDER = 5 << 3 | 0
    TAG_RANGE_SORT_TARGET = 6 << 3 | 0
    TAG_RANGE_SERIALIZABLE = 7 << 3 | 0
    TAG_RANGE_KEYS_ONLY = 8 << 3 | 0
    TAG_RANGE_COUNT_ONLY = 9 << 3 | 0
    TAG_RANGE_MIN_MOD_REVISION = 10 << 3 | 0
    TAG_RANGE_MAX_MOD_REVISION = 11 << 3 | 0
    TAG_RANGE_MIN_CREATE_REVISION = 12 << 3 | 0
    TAG_RANGE_MAX_CREATE_REVISION = 13 << 3 | 0

    # etcdserverpb.RangeResponse
    FIELD_RANGE_RESPONSE_HEADER = 1
    FIELD_RANGE_RESPONSE_KVS = 2
    FIELD_RANGE_RESPONSE_MORE = 3
    FIELD_RANGE_RESPONSE_COUNT = 4
    TAG_RANGE_RESPONSE_HEADER = 1 << 3 | 2
    TAG_RANGE_RESPONSE_KVS = 2 << 3 | 2
    TAG_RANGE_RESPONSE_MORE = 3 << 3 | 0
    TAG_RANGE_RESPONSE_COUNT = 4 << 3 | 0

    # etcdserverpb.RangeStreamResponse
    TAG_RANGE_STREAM_RESPONSE_RANGE_RESPONSE = 1 << 3 | 2

    # etcdserverpb.ResponseHeader
    FIELD_RESPONSE_HEADER_REVISION = 3
    TAG_RESPONSE_HEADER_CLUSTER_ID = 1 << 3 | 0
    TAG_RESPONSE_HEADER_MEMBER_ID = 2 << 3 | 0
    TAG_RESPONSE_HEADER_REVISION = 3 << 3 | 0
    TAG_RESPONSE_HEADER_RAFT_TERM = 4 << 3 | 0

    # etcdserverpb.ResponseOp
    FIELD_RESPONSE_OP_RESPONSE_RANGE = 1

    # etcdserverpb.TxnRequest
    FIELD_TXN_COMPARE = 1
    FIELD_TXN_SUCCESS = 2
    FIELD_TXN_FAILURE = 3
    TAG_TXN_COMPARE = 1 << 3 | 2
    TAG_TXN_SUCCESS = 2 << 3 | 2
    TAG_TXN_FAILURE = 3 << 3 | 2

    # etcdserverpb.TxnResponse
    FIELD_TXN_RESPONSE_SUCCEEDED = 2
    FIELD_TXN_RESPONSE_RESPONSES = 3
    TAG_TXN_RESPONSE_SUCCEEDED = 2 << 3 | 0
    TAG_TXN_RESPONSE_RESPONSES = 3 << 3 | 2

    # etcdserverpb.WatchCreateRequest
    FIELD_WATCH_CREATE_KEY = 1
    FIELD_WATCH_CREATE_RANGE_END = 2
    FIELD_WATCH_CREATE_START_REVISION = 3
    FIELD_WATCH_CREATE_PROGRESS_NOTIFY = 4
    FIELD_WATCH_CREATE_FILTERS = 5
    FIELD_WATCH_CREATE_PREV_KV = 6
    FIELD_WATCH_CREATE_WATCH_ID = 7

    # etcdserverpb.WatchRequest
    FIELD_WATCH_CREATE_REQUEST = 1

    # etcdserverpb.WatchResponse
    FIELD_WATCH_RESPONSE_WATCH_ID = 2
    FIELD_WATCH_RESPONSE_CREATED = 3
    FIELD_WATCH_RESPONSE_CANCELED = 4
    FIELD_WATCH_RESPONSE_COMPACT_REVISION = 5
    FIELD_WATCH_RESPONSE_CANCEL_REASON = 6
    FIELD_WATCH_RESPONSE_EVENTS = 11
    TAG_WATCH_RESPONSE_WATCH_ID = 2 << 3 | 0
    TAG_WATCH_RESPONSE_CREATED = 3 << 3 | 0
    TAG_WATCH_RESPONSE_CANCELED = 4 << 3 | 0
    TAG_WATCH_RESPONSE_COMPACT_REVISION = 5 << 3 | 0
    TAG_WATCH_RESPONSE_CANCEL_REASON = 6 << 3 | 2
    TAG_WATCH_RESPONSE_FRAGMENT = 7 << 3 | 0
    TAG_WATCH_RESPONSE_EVENTS = 11 << 3 | 2

    # kvnodepb.BatchResponse
    TAG_BATCH_RESPONSE_REFUSED = 2 << 3 | 2
    TAG_BATCH_RESPONSE_FIRST_REVISION = 3 << 3 | 0
    TAG_BATCH_RESPONSE_LAST_REVISION = 4 << 3 | 0
    TAG_BATCH_RESPONSE_APPLIED = 5 << 3 | 0

    # kvnodepb.KeyPattern
    FIELD_KEY_PATTERN_PARTS = 1

    # kvnodepb.PutBatch
    FIELD_PUT_BATCH_PUTS = 1
    TAG_PUT_BATCH_PUTS = 1 << 3 | 2

    # kvnodepb.Token
    FIELD_TOKEN_SHA256 = 1
    FIELD_TOKEN_USER = 2
    FIELD_TOKEN_STAMP = 3
    FIELD_TOKEN_IDLE_MS = 4

    # kvnodepb.TokenChanges
    FIELD_TOKEN_CHANGES_GIVEN = 1
    FIELD_TOKEN_CHANGES_USED = 2

    # kvnodepb.TxnBatch
    FIELD_TXN_BATCH_TXNS = 1

    # mvccpb.Event
    FIELD_EVENT_TYPE = 1
    FIELD_EVENT_KV = 2
    FIELD_EVENT_PREV_KV = 3
    TAG_EVENT_TYPE = 1 << 3 | 0
    TAG_EVENT_KV = 2 << 3 | 2
    TAG_EVENT_PREV_KV = 3 << 3 | 2

    # mvccpb.KeyValue
    TAG_KEY_VALUE_KEY = 1 << 3 | 2
    TAG_KEY_VALUE_CREATE_REVISION = 2 << 3 | 0
    TAG_KEY_VALUE_MOD_REVISION = 3 << 3 | 0
    TAG_KEY_VALUE_VERSION = 4 << 3 | 0
    TAG_KEY_VALUE_VALUE = 5 << 3 | 2
    TAG_KEY_VALUE_LEASE = 6 << 3 | 0

    # mvccpb.Stamp
    TAG_STAMP_TIME_MS = 1 << 3 | 0
    TAG_STAMP_AUTHOR = 2 << 3 | 2
    TAG_STAMP_KIND = 3 << 3 | 0
    TAG_STAMP_MESSAGE = 4 << 3 | 2
