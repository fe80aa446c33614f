"""Declarations of txn_executor.pyx. Failures raise (see records.pxd)."""

from libc.stdint cimport uint64_t

from kvnode._core.bytes.buf cimport kv_buf
from kvnode._core.codec.kv_messages cimport RangeReq, TxnReq
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode._core.txn.work_budget cimport Budget
from kvnode._core.txn.writer cimport KeyWriter

# The puts checked so far. They are not in the store yet, but later operations may visit them.
ctypedef struct PlannedPuts:
    uint64_t count
    uint64_t stored  # logical bytes
    uint64_t read_all  # the work of reading them all
    uint64_t read_one  # the work of reading the largest

# The machine has one TxnRun and reuses its buffers.
ctypedef struct TxnRun:
    KeyWriter *writer
    Budget *budget
    PlannedPuts puts
    const RangeReq *deferred  # a Range that is not charged yet, or NULL
    uint64_t deferred_work  # its work besides range_cost
    kv_buf path  # one byte per transaction, depth first: 1 = success branch
    size_t at  # the next byte of `path`
    kv_buf deletes  # pointers to the DeleteReqs checked so far
    kv_buf *out  # TxnResponse without its header; NULL if unwanted or dropped
    size_t out_at  # offset of the response in `out`
    kv_buf *outcome_body  # the part of the outcome after the revision
    bint partial  # the response cannot be rebuilt from the outcome

cdef Code txn_run(
    TxnRun *run, const TxnReq *request, kv_buf *out, kv_buf *outcome_body
) except CODE_RAISED nogil

cdef bint txn_has_put(const TxnReq *request) noexcept nogil
