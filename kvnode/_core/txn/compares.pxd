"""Declarations of compares.pyx."""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf
from kvnode._core.codec.kv_messages cimport Compare, RangeReq
from kvnode._core.mvcc.tombstone_gaps cimport Gaps
from kvnode._core.shared.codes cimport Code
from kvnode._core.storage.store cimport Status, StoreTxn
from kvnode._core.txn.passes cimport Passes

# The state that a compare sees.
ctypedef struct CompareView:
    StoreTxn txn
    uint64_t revision
    uint64_t floor  # the GC horizon
    int64_t uncounted  # tombstones up to this revision cost no work
    kv_buf *scratch  # for chunked values
    Gaps *gaps  # NULL in a gateway

# A compare in progress. It starts as all zeros, and can be reused once it has finished.
ctypedef struct CompareRun:
    kv_buf at  # the key at which the next step starts; its owner frees it
    bint any_key  # a step has found a live key in the range
    bint holds  # the result
    uint64_t work  # of the last step (work_budget.pxd)
    Passes *passes  # where it counts as a range pass, or NULL; only for a compare that never pauses

cdef Status compare_step(
    CompareRun *run,
    const CompareView *view,
    const Compare *compare,
    uint64_t cost_max,
    uint64_t work_max,
) noexcept nogil

cdef Code check_range_op(const RangeReq *request, int64_t current, int64_t compacted) noexcept nogil
