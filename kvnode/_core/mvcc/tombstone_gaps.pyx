# distutils: language = c++
"""Remembers the ranges of the index in which the applier has nothing to find.

A key that is deleted and compacted stays in the index until garbage collection has removed it, and
then in a memtable until that is flushed. Members differ in their progress. But they must agree on
whether a request exceeds its budget of work, so the budget can't count such keys. A Txn could then
scan a million of them a hundred times at no charge.

So the first scan that passes a run of them notes it here as a tombstone gap, and later scans jump
over it (key_index.pyx). For example, with the live keys "a" and "z" around a million compacted
tombstones:

    after a scan        ["a\\0", "z")
    after a put of "m"  ["a\\0", "m")  ["m\\0", "z")

Invariants:
1. A gap has no key that is live, or was deleted after the compact revision.
2. Gaps neither overlap nor touch.
3. They are only in memory, and change neither a response nor what a request's budget counts.
4. Above BYTES_MAX they are forgotten, and later ones have to be twice as long.
"""

from cython.operator cimport dereference, predecrement
from libc.stdint cimport uint8_t
from libcpp.map cimport map as ordered_map
from libcpp.string cimport string

from kvnode._core.mvcc.invariants cimport checks_invariants, invariant
from kvnode._core.storage.store cimport is_below

cdef enum:
    BYTES_MAX = 16 << 20
    GAP_BYTES = 128  # besides its bounds
    DOUBLINGS_MAX = 6

ctypedef ordered_map[string, string] Bounds  # from each gap's low bound to its high one
ctypedef ordered_map[string, string].iterator Gap


cdef inline string copy_of(kv_slice key) noexcept nogil:
    return string(<const char *>key.p, key.n) if key.n else string()


cdef inline kv_slice low_of(Gap gap) noexcept nogil:
    return kv_slice(<const uint8_t *>dereference(gap).first.data(), dereference(gap).first.size())


cdef inline kv_slice high_of(Gap gap) noexcept nogil:
    return kv_slice(<const uint8_t *>dereference(gap).second.data(), dereference(gap).second.size())


cdef inline bint reaches(const string &high, const string &key) noexcept nogil:
    return high.empty() or high.compare(key) >= 0


cdef void check_neighbours(Bounds *bounds, const string &low, const string &high) noexcept nogil:
    """Checks invariant 2 for a gap that is about to be added."""
    cdef Gap gap = bounds.lower_bound(low)
    if gap != bounds.end():
        invariant(not reaches(high, dereference(gap).first), "tombstone_gaps 2")
    if gap != bounds.begin():
        invariant(not reaches(dereference(predecrement(gap)).second, low), "tombstone_gaps 2")


cdef void insert(Gaps *gaps, const string &low, string *high) noexcept nogil:
    """Adds a gap unless it is empty. It takes the bytes of *high."""
    if low.compare(high[0]) != 0:
        if checks_invariants:
            check_neighbours(<Bounds *>gaps.bounds, low, high[0])
        gaps.bytes += GAP_BYTES + low.size() + high.size()
        high.swap(dereference(<Bounds *>gaps.bounds)[low])


cdef Gap erase(Gaps *gaps, Gap gap) noexcept nogil:
    gaps.bytes -= GAP_BYTES + low_of(gap).n + high_of(gap).n
    return (<Bounds *>gaps.bounds).erase(gap)


cdef bint gaps_skip(const Gaps *gaps, kv_slice *start, kv_slice *stop) noexcept nogil:
    """Moves *start past the gap that contains it, if any, and sets *stop to the start of the next.

    *stop is empty if there is no next gap. Returns False if a gap covers all keys from *start on.
    Both slices are valid until their gaps change.
    """
    cdef Bounds *bounds = <Bounds *>gaps.bounds
    stop.n = 0
    if bounds == NULL:
        return True
    cdef Gap gap = bounds.upper_bound(copy_of(start[0]))
    if gap != bounds.end():
        stop[0] = low_of(gap)
    if gap != bounds.begin() and is_below(start[0], high_of(predecrement(gap))):
        start[0] = high_of(gap)
    return start.n != 0


cdef void gaps_add(Gaps *gaps, kv_slice low, bint after, kv_slice high) noexcept nogil:
    """Adds the keys from `low` up to `high` (empty: all).

    With `after`, `low` itself is left out.
    """
    # The open scan may point into the gaps, so they can't be cleared now. gaps_make_room does that
    # before the next scan.
    if gaps.bytes > BYTES_MAX:
        return
    if gaps.bounds == NULL:
        gaps.bounds = new Bounds()
    cdef Bounds *bounds = <Bounds *>gaps.bounds
    cdef string first = copy_of(low)
    cdef string end = copy_of(high)
    if after:
        first.push_back(0)  # the lowest key after `low`
    # Merge with every gap that overlaps or touches the new one (invariant 2). Only one of them can
    # start at or before `first`. An empty `end` is above all keys.
    cdef Gap gap = bounds.upper_bound(first)
    cdef Gap before = gap
    if gap != bounds.begin() and reaches(dereference(predecrement(before)).second, first):
        gap = before
        first = dereference(gap).first
    while gap != bounds.end() and reaches(end, dereference(gap).first):
        if not end.empty() and reaches(dereference(gap).second, end):
            end = dereference(gap).second
        gap = erase(gaps, gap)
    insert(gaps, first, &end)


cdef void gaps_remove(Gaps *gaps, kv_slice key) noexcept nogil:
    """Takes a key out of its gap, because it was put. No scan may be open."""
    cdef Bounds *bounds = <Bounds *>gaps.bounds
    if bounds == NULL:
        return
    cdef string middle = copy_of(key)
    # Only the last gap that starts at or before the key can contain it.
    cdef Gap gap = bounds.upper_bound(middle)
    if gap == bounds.begin() or not is_below(key, high_of(predecrement(gap))):
        return
    # Split [low, high) into [low, key) and [key + "\0", high), and drop a part that is empty. The
    # old bounds are not copied, because they may be far longer than the key.
    cdef string high = middle
    high.swap(dereference(gap).second)
    gaps.bytes += key.n - high.size()
    if middle.compare(dereference(gap).first) == 0:
        erase(gaps, gap)
    middle.push_back(0)
    insert(gaps, middle, &high)
    gaps_make_room(gaps)
    if checks_invariants:
        invariant(gaps.bytes <= BYTES_MAX, "tombstone_gaps 4")


cdef void gaps_make_room(Gaps *gaps) noexcept nogil:
    """Clears the gaps if they take too much memory. No scan may be open."""
    cdef int doublings = min(gaps.doublings + 1, DOUBLINGS_MAX)
    if gaps.bytes > BYTES_MAX:
        gaps_clear(gaps)
        gaps.doublings = doublings


cdef void gaps_clear(Gaps *gaps) noexcept nogil:
    """Forgets all gaps, and frees their memory. No scan may be open."""
    cdef Bounds *bounds = <Bounds *>gaps.bounds
    del bounds
    gaps.bounds = NULL
    gaps.bytes = gaps.doublings = 0
