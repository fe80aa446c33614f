"""Declarations of work_budget.pyx. Failures raise (see records.pxd).

The costs are part of the Raft log format. Changing one needs a new FORMAT (base/versions).
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.codec.kv_messages cimport DeleteReq, PutReq, RangeReq
from kvnode._core.mvcc.key_index cimport SHORT_KEY_MAX, IndexIter, entry_is_live
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode._core.txn.passes cimport Passes
from kvnode._core.txn.writer cimport KeyWriter

# One unit of work is one step through the index.
cdef enum:
    COST_VISIT = 16  # a key of a range, with the compacted tombstones or the gap before it
    COST_LOOKUP = 16  # finding one key
    COST_SCAN = 1024  # starting a scan, which may read a long key beside the range
    COST_READ = 16  # reading a record, besides its bytes
    COST_WRITE = 32  # writing a record, besides its bytes
    COST_HISTORY = 1024  # finding an older version of a key
    COST_STAMP = 64  # looking up and copying the longest author and message
    READ_BYTES_PER_UNIT = 128
    WRITE_BYTES_PER_UNIT = 32
    READS_PER_SORTED_VALUE = 32
    RECORD_OVERHEAD_BYTES = 64
    WRITELESS_PART = 8  # a request without writes gets this fraction of the budget

ctypedef struct Budget:
    uint64_t work_max  # per request; 0: no bounds, for the replay of etcd's WAL
    uint64_t work  # of the current request
    uint64_t largest  # the work of its most expensive operation
    Passes passes
    bint has_free_passes  # in the format of its entry
    bint shared  # by the items of a batch
    bint writeless  # the request can't write, so any reader may send it
    bint was_exhausted  # by the last charge; only for the checks of invariants
    uint64_t stored_max  # from the current group; 0: no quota
    uint64_t stored  # logical bytes put since the last compaction

ctypedef struct PutCost:
    uint64_t work
    uint64_t stored  # logical bytes

cdef inline uint64_t start_cost(kv_slice range_end) noexcept nogil:
    return COST_SCAN if range_end.n else COST_LOOKUP

cdef inline uint64_t read_cost(uint64_t size) noexcept nogil:
    return COST_READ + size // READ_BYTES_PER_UNIT

cdef inline uint64_t write_cost(uint64_t size) noexcept nogil:
    return COST_WRITE + size // WRITE_BYTES_PER_UNIT

cdef inline uint64_t step_cost(const IndexIter *index_iter, int64_t compacted) noexcept nogil:
    """A compacted tombstone is free, because another member may have removed it already."""
    if not entry_is_live(&index_iter.entry) and <int64_t>index_iter.entry.mod_main <= compacted:
        return 0
    return read_cost(index_iter.key.n) if index_iter.key.n > SHORT_KEY_MAX else COST_VISIT

cdef inline uint64_t work_limit(const Budget *budget) noexcept nogil:
    return budget.work_max // WRITELESS_PART if budget.writeless else budget.work_max

cdef inline bint is_readers_batch(const Budget *budget) noexcept nogil:
    return budget.writeless and budget.shared

cdef inline uint64_t scan_limit(const Budget *budget) noexcept nogil:
    """Returns the work at which any operation is sure to be refused, or 0 if it may be free."""
    if budget.work_max == 0 or not is_readers_batch(budget):
        return 0
    return work_limit(budget) + 1

cdef inline bint exhausted(const Budget *budget) noexcept nogil:
    cdef uint64_t free_work = max(budget.largest, budget.passes.free_work)
    return budget.work_max != 0 and budget.work - free_work > work_limit(budget)

cdef inline Passes *passes_for(Budget *budget, kv_slice range_end) noexcept nogil:
    """Returns where a plain compare, read or delete counts as a range pass, or else NULL."""
    if range_end.n == 0 or not budget.has_free_passes or budget.writeless or budget.work_max == 0:
        return NULL
    return &budget.passes

cdef void reset_work(Budget *budget, uint8_t format) noexcept nogil
cdef Code charge_work(Budget *budget, uint64_t work) noexcept nogil
cdef Code charge_fully(Budget *budget, uint64_t work) noexcept nogil
cdef Code charge_space(Budget *budget, uint64_t size) noexcept nogil
cdef Code admit_put(
    KeyWriter *writer, Budget *budget, const PutReq *request, uint64_t *stored
) except CODE_RAISED nogil

cdef int measure_put(KeyWriter *writer, const PutReq *request, PutCost *cost) except -1 nogil
cdef int64_t delete_cost(
    KeyWriter *writer, const DeleteReq *request, Passes *passes
) except -1 nogil
cdef int64_t range_cost(
    KeyWriter *writer, const RangeReq *request, Passes *passes, uint64_t work_max
) except -1 nogil
