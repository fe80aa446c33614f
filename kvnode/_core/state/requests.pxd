"""Declarations of requests.pyx. Failures raise (see records.pxd)."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.auth.grants cimport Grants
from kvnode._core.bytes.buf cimport kv_arena, kv_buf
from kvnode._core.codec.envelope cimport EnvelopeRequest
from kvnode._core.codec.kv_messages cimport RespHeader
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode._core.state.sessions cimport SessionTable
from kvnode._core.storage.store cimport kv_store
from kvnode._core.txn.txn_executor cimport TxnRun
from kvnode._core.txn.work_budget cimport Budget
from kvnode._core.txn.writer cimport KeyWriter

cdef enum:
    OUTCOME_BYTES_MAX = 4096  # an outcome with a longer body is stored as partial
    ALARMS_MAX = 256

    ALARM_NONE = 0
    ALARM_NOSPACE = 1
    ALARM_CORRUPT = 2

# The state that requests act on. It points into itself, so it must not be copied.
ctypedef struct RequestExecutor:
    KeyWriter writer
    Budget budget
    TxnRun txn
    SessionTable sessions
    Grants grants  # also holds the state's auth epoch
    kv_arena arena  # the decoded request
    kv_buf outcome_body  # the part of the outcome after the revision
    bint partial  # the response cannot be rebuilt from the outcome
    kv_buf refused  # varints: index and code of each refused item of a batch
    kv_buf leases  # the LeaseEvents of the current call of apply
    kv_buf alarms  # StoredAlarm, sorted by (alarm, member)
    bint alarms_dirty  # `alarms` has changed, and must be stored with this transaction
    bint compact_dirty  # the same for the compact revision
    bint no_space  # a NOSPACE alarm is active
    bint corrupt  # a CORRUPT alarm is active for the whole cluster
    RespHeader head  # has the term of the current entry
    uint64_t index  # of the current entry
    uint8_t format  # of the current entry (base/versions)
    uint64_t clock_ms  # the leader's, from the current group

cdef void exec_init(RequestExecutor *executor, const kv_store *ops) noexcept nogil
cdef void exec_free(RequestExecutor *executor) noexcept nogil
cdef void compact_to(RequestExecutor *executor, int64_t revision) noexcept nogil
cdef void alarms_changed(RequestExecutor *executor) noexcept nogil

cdef Code exec_request(
    RequestExecutor *executor,
    const EnvelopeRequest *request,
    uint32_t user,
    bint internal,
    kv_buf *out,
    kv_buf *outcome,
) except CODE_RAISED nogil
