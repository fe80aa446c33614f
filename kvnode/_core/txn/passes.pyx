"""Counts how often a request has passed over each key, because three range passes are free.

Free work is left out of the request's budget (work_budget.pyx). With three free passes, a Txn can
compare, read and clear a prefix of any size, but can't scan it a hundred times. The bounds of the
ranges divide the keys into key intervals (`Segment`), which have one count each. For example, after
scans of [a, d) and [b, c):

    from a: 1 pass    from b: 2 passes    from c: 1 pass    from d: none

Invariants:
1. The counts depend only on the request and on live keys, so they are the same on every member.
2. A scan adds at most two intervals. Starting a scan is charged even if its keys are free, so the
   budget ends a request at about 16,000 intervals.
"""

from libc.stdint cimport uint8_t
from libc.string cimport memcpy, memmove

from kvnode._core.bytes.buf cimport kv_buf_free, kv_buf_grow, kv_put_bytes, kv_slice_cmp
from kvnode._core.mvcc.invariants cimport checks_invariants, invariant
from kvnode._core.mvcc.key_index cimport SHORT_KEY_MAX

from kvnode.base.limits import FREE_PASSES

cdef size_t free_passes = FREE_PASSES

# It ends where the next one starts. The start is a copy, because a batch reuses its items' memory.
ctypedef struct Segment:
    size_t start_at  # in Passes.starts
    size_t start_bytes
    size_t passes


cdef inline Segment *segment_at(const Passes *passes, size_t index) noexcept nogil:
    return <Segment *>passes.segments.p + index


cdef inline size_t segment_count(const Passes *passes) noexcept nogil:
    return passes.segments.n // sizeof(Segment)


cdef inline kv_slice start_of(const Passes *passes, size_t index) noexcept nogil:
    cdef const Segment *segment = segment_at(passes, index)
    return kv_slice(passes.starts.p + segment.start_at, segment.start_bytes)


cdef inline size_t passes_before(const Passes *passes, size_t index) noexcept nogil:
    """Returns the count of the keys that directly precede an interval."""
    return segment_at(passes, index - 1).passes if index else 0


cdef size_t first_after(const Passes *passes, kv_slice key) noexcept nogil:
    """Returns the index of the first interval that starts after `key`, or else their number."""
    cdef size_t middle
    cdef size_t low = 0
    cdef size_t high = segment_count(passes)
    while low < high:
        middle = (low + high) // 2
        if kv_slice_cmp(start_of(passes, middle), key) <= 0:
            low = middle + 1
        else:
            high = middle
    return low


cdef size_t split_at(Passes *passes, kv_slice key) noexcept nogil:
    """Makes an interval start at `key`, and returns its index."""
    cdef size_t index = first_after(passes, key)
    if index and kv_slice_cmp(start_of(passes, index - 1), key) == 0:
        return index - 1
    cdef size_t later_bytes = passes.segments.n - index * sizeof(Segment)
    cdef Segment segment = Segment(
        start_at=passes.starts.n, start_bytes=key.n, passes=passes_before(passes, index)
    )
    kv_put_bytes(&passes.starts, key.p, key.n)
    if not passes.starts.err and kv_buf_grow(&passes.segments, sizeof(Segment)) != NULL:
        memmove(segment_at(passes, index + 1), segment_at(passes, index), later_bytes)
        segment_at(passes, index)[0] = segment
    return index


cdef void passes_clear(Passes *passes) noexcept nogil:
    """Forgets all passes, and frees their memory."""
    passes.free_work = 0
    kv_buf_free(&passes.segments)
    kv_buf_free(&passes.starts)


cdef void pass_visit(Passes *passes, kv_slice key, uint64_t work) noexcept nogil:
    """Notes a key that a scan has visited. `passes` is NULL for a scan that is no pass."""
    if passes != NULL and passes_before(passes, first_after(passes, key)) < free_passes:
        passes.free_work += work


cdef void pass_end(Passes *passes, kv_slice start, kv_slice range_end) noexcept nogil:
    """Counts a pass over a range, after pass_visit has noted its keys. `passes` may be NULL."""
    cdef size_t index
    cdef bint has_end = range_end.n != 1 or range_end.p[0] != 0
    if passes == NULL or (has_end and kv_slice_cmp(start, range_end) >= 0):
        return
    cdef size_t count_before = segment_count(passes)
    cdef size_t first = split_at(passes, start)
    cdef size_t end = split_at(passes, range_end) if has_end else segment_count(passes)
    for index in range(first, end):
        segment_at(passes, index).passes += 1
    if checks_invariants:
        invariant(segment_count(passes) <= count_before + 2, "passes 2")


cdef void pass_end_early(
    Passes *passes, kv_slice start, kv_slice range_end, kv_slice last
) noexcept nogil:
    """Replaces pass_end if the scan has stopped at the key `last`.

    The keys after it keep their count.
    """
    cdef uint8_t successor[SHORT_KEY_MAX + 1]
    # Copies of long keys could take gigabytes. So after such a key, the whole range counts.
    if last.n <= SHORT_KEY_MAX:
        memcpy(successor, last.p, last.n)
        successor[last.n] = 0
        range_end = kv_slice(&successor[0], last.n + 1)
    pass_end(passes, start, range_end)
