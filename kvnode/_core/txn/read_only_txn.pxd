"""Declarations of read_only_txn.pyx."""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.bytes.buf cimport kv_arena, kv_buf, kv_slice
from kvnode._core.codec.kv_messages cimport Op, RespHeader, TxnReq
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.mvcc.ranges cimport RangeState
from kvnode._core.shared.codes cimport Code
from kvnode._core.storage.store cimport Status
from kvnode._core.txn.compares cimport CompareRun

# An operation of a chosen branch, or the whole Txn. The parts form a list in response order.
cdef struct TxnPart:
    Op op
    TxnPart *next
    TxnPart *parent
    bint last  # of its branch
    bint succeeded  # for a Txn
    uint64_t size  # of its response, in bytes
    int64_t keys  # for a Range: what the first pass found
    int64_t count
    bint more

# It starts as all zeros. It points into itself, so it must not be copied.
ctypedef struct ReadOnlyTxn:
    kv_arena arena  # the decoded request and the parts
    TxnReq request
    RespHeader head  # has the revision that the Txn reads
    int64_t compacted  # at the start
    int64_t lowest  # the lowest revision that it may read
    TxnPart whole
    TxnPart *part  # the current one
    size_t compares_done  # of the current part
    CompareRun compare
    RangeState range
    bint in_range  # `range` belongs to the current part
    bint measured  # the first pass is over, so whole.size is known
    size_t sort_bytes_max  # for a sorted Range; set it before each step
    Code code  # why the Txn is refused, or CODE_OK

cdef Status read_txn_init(
    ReadOnlyTxn *txn, RangeReader reader, kv_slice body, const RespHeader *head
) noexcept nogil
cdef Status read_txn_step(
    ReadOnlyTxn *txn, RangeReader reader, uint64_t work_max, size_t bytes_max, kv_buf *out
) noexcept nogil
cdef size_t read_txn_bytes(const ReadOnlyTxn *txn) noexcept nogil
cdef void read_txn_free(ReadOnlyTxn *txn) noexcept nogil
