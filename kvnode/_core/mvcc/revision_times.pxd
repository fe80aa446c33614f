"""Declarations of revision_times.pyx. Times are Unix milliseconds, and 0 means unknown."""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.storage.store cimport kv_store

cdef enum:
    ERAS_MAX = 64

# A run of revisions whose times never decrease.
ctypedef struct Era:
    uint64_t first  # revision; 0 if it was merged from several eras, and so has no order
    uint64_t low_ms
    uint64_t high_ms

# It starts as all zeros.
ctypedef struct EraTable:
    Era eras[ERAS_MAX]
    size_t count
    bint dirty  # it differs from the stored one

# Returns the time for the next revision, given the leader's clock.
cdef uint64_t eras_next(const EraTable *table, uint64_t clock_ms) noexcept nogil
# Notes the time of a new revision. Eras that end below `compacted` may be forgotten.
cdef void eras_add(
    EraTable *table, uint64_t revision, uint64_t time_ms, int64_t compacted
) noexcept nogil
# Both return REC_* (records.pxd).
cdef int eras_load(EraTable *table, const kv_store *ops, void *txn) noexcept nogil
cdef int eras_store(EraTable *table, const kv_store *ops, void *txn) noexcept nogil

ctypedef struct KnownTime:
    uint64_t revision
    uint64_t time_ms

cdef class RevisionFinder:
    cdef KnownTime *known
    cdef readonly uint64_t records_read

    # Sets *revision to the last one at or before a time, in the reader's snapshot. Returns CODE_*.
    cdef int find(self, RangeReader reader, int64_t time_ms, int64_t *revision) noexcept nogil
    cdef int search(
        self, RangeReader reader, uint64_t time_ms, uint64_t low, uint64_t high, int64_t *revision
    ) noexcept nogil
    cdef int time_of(self, RangeReader reader, uint64_t revision, uint64_t *time_ms) noexcept nogil
