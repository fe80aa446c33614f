"""Declarations of counts.pyx."""

from libc.stdint cimport int8_t, int64_t, uint16_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.storage.store cimport Status, StoreTxn, TreeScan

cdef enum SpanState:
    SPAN_NONE = 0  # no blocks are chosen
    SPAN_REWINDING = 1  # `live` still includes changes after the revision
    SPAN_READY = 2

# The position of a record.
ctypedef struct RecordPosition:
    uint64_t main
    uint32_t sub

ctypedef struct KeyCounts:
    int64_t live  # keys that are not deleted
    int64_t entries  # index entries, including tombstones

# The keys of [lower, upper). The last block has an empty `upper`.
ctypedef struct Block:
    kv_slice lower
    kv_slice upper
    KeyCounts tally

# The head of a change, exactly as stored. Its key follows.
ctypedef struct CountChange:
    uint64_t main
    uint32_t sub
    uint16_t key_bytes  # at most SHORT_KEY_MAX, because a longer key is stored shortened
    int8_t live  # this and `entries` are added to the counts of the key's block
    int8_t entries

# --- writing -----------------------------------------------------------------------------------

# Gathers the changes of a write transaction. It can't be used again after an abort.
ctypedef struct KeyCounter:
    kv_buf changes  # not stored yet
    kv_buf removed  # entries that garbage collection (GC) has removed, as changes
    RecordPosition last  # of the last change in `changes`
    int64_t unfolded  # what the changes since the last fold cost a reader; one change costs 1
    int64_t block_max  # in a small index, a block with more entries is split

cdef void counter_init(KeyCounter *counter) noexcept nogil
cdef void counter_free(KeyCounter *counter) noexcept nogil

cdef int counter_add(
    KeyCounter *counter, StoreTxn txn, kv_slice key, RecordPosition at, KeyCounts by
) except -1 nogil
cdef int counter_flush(KeyCounter *counter, StoreTxn txn) except -1 nogil

cdef void counter_remove(KeyCounter *counter, kv_slice key) noexcept nogil
cdef int counter_trim(KeyCounter *counter, StoreTxn txn, uint64_t freed) except -1 nogil

cdef int counter_build(KeyCounter *counter, StoreTxn txn, uint64_t revision) except -1 nogil

# --- reading -----------------------------------------------------------------------------------

# Whole blocks that a Range does not have to visit: `live` keys in [low, high). Zero it at first.
ctypedef struct BlockSpan:
    SpanState state
    kv_buf low
    kv_buf high
    int64_t live
    RecordPosition at  # the changes in (at, folded] are still to be taken back
    RecordPosition folded
    int64_t work_left  # in units of shared/work; after that, visiting the keys is cheaper

cdef Status span_choose(
    BlockSpan *span, StoreTxn txn, kv_slice key, kv_slice end, uint64_t revision, bint only_empty
) noexcept nogil
cdef Status span_rewind(BlockSpan *span, StoreTxn txn, uint64_t until) noexcept nogil
cdef void span_free(BlockSpan *span) noexcept nogil

# --- checking ----------------------------------------------------------------------------------

cdef Status block_find(StoreTxn txn, kv_slice key, Block *block) noexcept nogil
cdef Status block_recount(
    StoreTxn txn, const Block *block, KeyCounts *stored, KeyCounts *actual
) noexcept nogil

# Yields the stored changes after a position, in order. Do not write before changes_close.
ctypedef struct ChangeIter:
    CountChange change  # current
    kv_slice key
    RecordPosition after
    TreeScan scan
    kv_slice rest  # of the current chunk

cdef void changes_open(ChangeIter *it, StoreTxn txn, RecordPosition after) noexcept nogil
cdef Status changes_next(ChangeIter *it) noexcept nogil
cdef void changes_close(ChangeIter *it) noexcept nogil
