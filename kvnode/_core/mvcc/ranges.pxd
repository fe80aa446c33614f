"""Declarations of ranges.pyx."""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf
from kvnode._core.codec.kv_messages cimport SORT_BY_KEY, SORT_DESCEND, RangeReq, RespHeader
from kvnode._core.mvcc.counts cimport BlockSpan
from kvnode._core.mvcc.go_sort cimport Sorter
from kvnode._core.mvcc.revision_set cimport Revisions
from kvnode._core.mvcc.tombstone_gaps cimport Gaps
from kvnode._core.shared.codes cimport Code
from kvnode._core.storage.store cimport Status, StoreTxn

cdef enum RangePhase:
    PHASE_DONE = 0
    PHASE_STREAM = 1  # emits keys in key order while scanning
    PHASE_COUNT = 2
    PHASE_COLLECT = 3  # collects items to sort
    PHASE_SORT = 4
    PHASE_EMIT = 5  # emits the sorted items

# The request's sort target says which member is in use.
ctypedef union RangeItemDetail:
    uint64_t prefix[2]  # SORT_BY_VALUE: the value's first 16 bytes, big-endian, padded with zeros
    uint64_t kv_bytes  # other targets: the size of the KeyValue message, or 0 if it is unknown

# One collected key of a sorted Range.
ctypedef struct RangeItem:
    uint64_t main
    uint32_t sub
    uint32_t value_bytes  # only for SORT_BY_VALUE
    int64_t number  # what the sort compares: version, create or mod revision
    RangeItemDetail detail

# A Range in progress. The request's slices must remain valid until range_free.
ctypedef struct RangeState:
    const RangeReq *req
    int64_t revision  # the revision being read
    int64_t head_revision  # for the response header: the current revision at the start
    RangePhase phase
    int64_t limit  # the most keys to return; 0: all
    int64_t collect_max  # the most keys to collect for sorting; 0: all
    int64_t count  # the keys found in the range so far, regardless of limit and filters
    int64_t emitted  # the keys appended so far, or measured while `sizing`
    bint more  # the limit has left out a key
    kv_buf at  # the key at which the next step starts
    BlockSpan span  # the next blocks to skip
    bint span_sought  # blocks to skip were sought for the rest of the range, which is only counted
    uint64_t unseen  # entries passed since the last skip that had no key at `revision`
    kv_buf scratch  # a chunked value by which the keys are sorted
    kv_buf second_scratch  # the other value of a comparison, or output that is only measured
    Revisions stamped  # those whose stamps are in the current message
    RangeItem *items
    size_t items_n
    size_t items_cap
    size_t items_at  # the next item to emit
    size_t items_bytes_max  # 0 = unbounded; beyond it range_step returns STATUS_NO_MEMORY
    # A response that is not buffered takes two passes (reads/long_reads). The first measures a
    # message, and the second emits exactly the keys that the first has measured.
    bint sizing  # add the size of the output to `size` instead of appending it
    uint64_t size  # in bytes
    int64_t stop_at  # pause when `emitted` reaches this; 0: never, unless `stop_hard` is set
    bint stop_hard  # second pass: pause at `stop_at` even if there is no further key to emit
    bint stopped  # the last pause was due to `stop_at`, not to the step's budget
    Sorter sorter
    Gaps *gaps  # NULL in a gateway

# A saved position in a Range, so that the same part can first be measured and then emitted.
ctypedef struct RangePosition:
    kv_buf at
    size_t items_at
    RangePhase phase
    int64_t count
    int64_t emitted

cdef inline bint needs_sorting(const RangeReq *request) noexcept nogil:
    return request.sort_target != SORT_BY_KEY or request.sort_order == SORT_DESCEND

cdef inline bint has_filters(const RangeReq *request) noexcept nogil:
    """This also decides what a Txn costs (txn/work_budget), so a new filter needs a new format."""
    return (
        request.min_mod_revision != 0
        or request.max_mod_revision != 0
        or request.min_create_revision != 0
        or request.max_create_revision != 0
    )

cdef Code range_init(
    RangeState *state,
    const RangeReq *req,
    int64_t current,
    int64_t compacted,
    const RespHeader *header,
    kv_buf *out,
) noexcept nogil

cdef Status range_step(
    RangeState *state, StoreTxn txn, int64_t floor, uint64_t work_max, size_t bytes_max, kv_buf *out
) noexcept nogil
cdef void range_free(RangeState *state) noexcept nogil
cdef Status range_save(RangeState *state, RangePosition *saved) noexcept nogil
cdef Status range_back(RangeState *state, const RangePosition *saved) noexcept nogil

cdef Status range_execute(
    StoreTxn txn,
    const RangeReq *req,
    int64_t current,
    int64_t compacted,
    int64_t floor,
    const RespHeader *header,
    Gaps *gaps,
    size_t bytes_max,
    kv_buf *out,
    Code *code,
) noexcept nogil
