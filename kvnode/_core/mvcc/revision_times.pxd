"""Declarations of revision_times.pyx. Times are Unix milliseconds, and 0 means unknown."""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.shared.codes cimport Code
from kvnode._core.storage.store cimport Status, StoreTxn

cdef enum:
    CLOCK_INTERVALS_MAX = 64

# A run of revisions whose times never decrease.
ctypedef struct ClockInterval:
    uint64_t first  # revision; 0 if it was merged from several intervals, and so has no order
    uint64_t low_ms
    uint64_t high_ms

# It starts as all zeros.
ctypedef struct ClockIntervalTable:
    ClockInterval intervals[CLOCK_INTERVALS_MAX]
    size_t count
    bint dirty  # it differs from the stored one

cdef uint64_t intervals_next(const ClockIntervalTable *table, uint64_t clock_ms) noexcept nogil
cdef void intervals_add(
    ClockIntervalTable *table, uint64_t revision, uint64_t time_ms, int64_t compacted
) noexcept nogil
cdef Status intervals_load(ClockIntervalTable *table, StoreTxn txn) noexcept nogil
cdef Status intervals_store(ClockIntervalTable *table, StoreTxn txn) noexcept nogil

ctypedef struct KnownTime:
    uint64_t revision
    uint64_t time_ms

cdef class RevisionFinder:
    cdef KnownTime *known
    cdef readonly uint64_t records_read

    cdef Code find(self, RangeReader reader, int64_t time_ms, int64_t *revision) noexcept nogil
    cdef Status search(
        self, RangeReader reader, uint64_t time_ms, uint64_t low, uint64_t high, int64_t *revision
    ) noexcept nogil
    cdef Status time_of(
        self, RangeReader reader, uint64_t revision, uint64_t *time_ms
    ) noexcept nogil
