"""Declarations of tombstone_gaps.pyx."""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice

# It starts as all zeros.
ctypedef struct Gaps:
    void *bounds  # a C++ map from each gap's low bound to its high one; NULL at first
    size_t bytes  # an estimate of the map's memory
    int doublings  # of the least work that is worth a gap
    int64_t compacted  # tombstones up to this revision belong into gaps

cdef inline uint64_t gap_work_min(const Gaps *gaps) noexcept nogil:
    """A jump takes as long as about 16 steps."""
    return <uint64_t>16 << gaps.doublings

cdef bint gaps_skip(const Gaps *gaps, kv_slice *start, kv_slice *stop) noexcept nogil
cdef void gaps_add(Gaps *gaps, kv_slice low, bint after, kv_slice high) noexcept nogil
cdef void gaps_remove(Gaps *gaps, kv_slice key) noexcept nogil
cdef void gaps_make_room(Gaps *gaps) noexcept nogil
cdef void gaps_clear(Gaps *gaps) noexcept nogil
