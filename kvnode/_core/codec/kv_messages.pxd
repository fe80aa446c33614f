"""Structs, decoders and encoders for etcd's KV messages. See kv_messages.pyx.

Lifetimes: every kv_slice of a decoded struct points into the body it was decoded from. Arrays and
nested structs live in the kv_arena (kv_arena_init once, kv_arena_reset per request or batch).
"""

from libc.stdint cimport int32_t, int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_arena, kv_buf, kv_slice
from kvnode._core.codec.field_numbers cimport (
    FIELD_COMPARE_CREATE_REVISION,
    FIELD_COMPARE_LEASE,
    FIELD_COMPARE_MOD_REVISION,
    FIELD_COMPARE_VALUE,
    FIELD_COMPARE_VERSION,
    FIELD_REQUEST_OP_REQUEST_DELETE_RANGE,
    FIELD_REQUEST_OP_REQUEST_PUT,
    FIELD_REQUEST_OP_REQUEST_RANGE,
    FIELD_REQUEST_OP_REQUEST_TXN,
)
from kvnode._core.shared.codes cimport Code, ItemStatus

cdef enum:
    # RequestOp's oneof: field number of the set member, the same numbers as in ResponseOp
    OP_NONE = 0
    OP_RANGE = FIELD_REQUEST_OP_REQUEST_RANGE
    OP_PUT = FIELD_REQUEST_OP_REQUEST_PUT
    OP_DELETE_RANGE = FIELD_REQUEST_OP_REQUEST_DELETE_RANGE
    OP_TXN = FIELD_REQUEST_OP_REQUEST_TXN

    SORT_NONE = 0
    SORT_ASCEND = 1
    SORT_DESCEND = 2

    SORT_BY_KEY = 0
    SORT_BY_VERSION = 1
    SORT_BY_CREATE = 2
    SORT_BY_MOD = 3
    SORT_BY_VALUE = 4

    COMPARE_EQUAL = 0
    COMPARE_GREATER = 1
    COMPARE_LESS = 2
    COMPARE_NOT_EQUAL = 3

    TARGET_VERSION = 0
    TARGET_CREATE = 1
    TARGET_MOD = 2
    TARGET_VALUE = 3
    TARGET_LEASE = 4

    # Compare's oneof target_union: field number of the set member, 0 = none set
    UNION_NONE = 0
    UNION_VERSION = FIELD_COMPARE_VERSION
    UNION_CREATE = FIELD_COMPARE_CREATE_REVISION
    UNION_MOD = FIELD_COMPARE_MOD_REVISION
    UNION_VALUE = FIELD_COMPARE_VALUE
    UNION_LEASE = FIELD_COMPARE_LEASE

cdef enum:
    METADATA_BYTES_MAX = 256  # as in base/limits

# --- decoded requests ---------------------------------------------------------------------------

cdef struct PutReq:
    kv_slice key
    kv_slice value
    int64_t lease
    bint prev_kv
    bint ignore_value
    bint ignore_lease
    kv_slice metadata  # kvnode's own, for a publication; p is NULL if the field is absent

cdef struct RangeReq:
    kv_slice key
    kv_slice range_end
    int64_t limit
    int64_t revision
    int32_t sort_order
    int32_t sort_target
    bint serializable
    bint keys_only
    bint count_only
    int64_t min_mod_revision
    int64_t max_mod_revision
    int64_t min_create_revision
    int64_t max_create_revision
    bint stamps  # kvnode's own: also return the time, author and message of each key's revision
    bint metadata  # kvnode's own: also return the metadata of each key
    int64_t time_ms  # kvnode's own: read the keys as they were at this Unix time; 0 = not set

cdef struct DeleteReq:
    kv_slice key
    kv_slice range_end
    bint prev_kv

cdef struct CompactReq:
    int64_t revision
    bint physical

cdef struct Compare:
    int32_t result  # COMPARE_*; unknown values are left to the state machine
    int32_t target  # TARGET_*
    int32_t union_case  # UNION_*: which value the client set, independent of target
    int64_t number  # when union_case is one of the int64 members
    kv_slice value  # when union_case is UNION_VALUE
    kv_slice key
    kv_slice range_end

cdef union OpBody:
    RangeReq *range_req
    PutReq *put_req
    DeleteReq *delete_req
    TxnReq *txn_req

cdef struct Op:
    int kind  # OP_*
    OpBody body  # the member that kind names

cdef struct TxnReq:
    Compare *compare
    size_t compare_n
    Op *success
    size_t success_n
    Op *failure
    size_t failure_n

cdef struct KeyValue:
    kv_slice key
    int64_t create_revision
    int64_t mod_revision
    int64_t version
    kv_slice value
    int64_t lease

cdef struct RespHeader:
    uint64_t cluster_id
    uint64_t member_id
    int64_t revision
    uint64_t raft_term

cdef Code decode_put(const uint8_t *p, size_t n, PutReq *out) noexcept nogil
cdef Code decode_range(const uint8_t *p, size_t n, RangeReq *out) noexcept nogil
cdef Code decode_delete_range(const uint8_t *p, size_t n, DeleteReq *out) noexcept nogil
cdef Code decode_compact(const uint8_t *p, size_t n, CompactReq *out) noexcept nogil
cdef Code decode_txn(const uint8_t *p, size_t n, TxnReq *out, kv_arena *arena) noexcept nogil
cdef Code decode_kv(const uint8_t *p, size_t n, KeyValue *out) noexcept nogil

# --- batches: kvnodepb.PutBatch and kvnodepb.TxnBatch (both: repeated message = 1) --------------

cdef struct BatchIter:
    const uint8_t *p
    const uint8_t *end

cdef void batch_iter(BatchIter *items, const uint8_t *p, size_t n) noexcept nogil
cdef ItemStatus next_in_batch(BatchIter *items, kv_slice *item) noexcept nogil

# --- encoders -----------------------------------------------------------------------------------

cdef size_t kv_size(const KeyValue *kv) noexcept nogil
cdef uint8_t *kv_write(uint8_t *dst, const KeyValue *kv) noexcept nogil

cdef size_t header_size(const RespHeader *header) noexcept nogil
cdef void put_header(kv_buf *buf, const RespHeader *header) noexcept nogil
cdef void insert_header(kv_buf *buf, size_t at, const RespHeader *header) noexcept nogil

cdef void put_put_response(kv_buf *buf, const RespHeader *header, kv_slice prev_kv) noexcept nogil

cdef void add_prev_kv(kv_buf *fields, kv_slice raw_kv) noexcept nogil
cdef void put_delete_response(
    kv_buf *buf,
    const RespHeader *header,
    int64_t deleted,
    const uint8_t *prev_fields,
    size_t prev_n,
) noexcept nogil

cdef void range_finish(
    kv_buf *buf, const RangeReq *request, bint more, int64_t count
) noexcept nogil
cdef size_t range_finish_size(const RangeReq *request, bint more, int64_t count) noexcept nogil

cdef void txn_begin(kv_buf *buf, const RespHeader *header, bint succeeded) noexcept nogil
cdef size_t op_open(kv_buf *buf, int kind) noexcept nogil
cdef void op_close(kv_buf *buf, int kind, size_t open_at) noexcept nogil

cdef void batch_refuse(kv_buf *buf, uint32_t index, Code code) noexcept nogil
cdef void batch_finish(
    kv_buf *buf, int64_t first_revision, int64_t last_revision, uint64_t applied
) noexcept nogil

# kvnodepb.SessionOpen, or SessionClose, which has only the session
cdef struct SessionReq:
    uint64_t session
    bint gateway
    kv_slice client_name

cdef Code decode_session(const uint8_t *p, size_t n, SessionReq *out) noexcept nogil

# etcdserverpb.AlarmRequest
cdef struct AlarmReq:
    int32_t action  # 0 GET, 1 ACTIVATE, 2 DEACTIVATE
    uint64_t member_id
    int32_t alarm  # 0 NONE, 1 NOSPACE, 2 CORRUPT

cdef Code decode_alarm(const uint8_t *p, size_t n, AlarmReq *out) noexcept nogil
cdef void alarm_add(kv_buf *buf, uint64_t member_id, int32_t alarm) noexcept nogil
