"""Sorts exactly like Go's sort.Sort, including the order of equal elements.

ranges.pyx uses it because etcd sorts a Range with sort.Sort. That is pattern-defeating quicksort
(Peters, arXiv 2106.05123). It is unstable but deterministic: every choice depends only on n and on
comparisons. To order ties as etcd does, this module makes the same choices. They have not changed
since Go 1.19; tests/data/go_sort.json holds the results of Go 1.26.

For a span of n elements, in this order:
- If n <= 12, use insertion sort, which is stable.
- After bit_length(size of the whole array) unbalanced splits, use heap sort.
- After an unbalanced split, swap three elements around the middle with ones drawn by xorshift64,
  seeded with n.
- The pivot is the median of the three quartiles. From n = 50, each quartile is first replaced by
  the median of itself and its neighbours. If this takes no exchange, the span looks ascending. If
  it takes all 12, the span looks descending and is reversed.
- If the span looks ascending after a balanced split that moved nothing, repair up to five adjacent
  pairs, and stop if that sorted it.
- If the pivot is not greater than the element left of the span, split off its equals.
- Otherwise split, recurse into the smaller part, and continue with the larger.
"""

from libc.stdint cimport uint64_t

cdef enum:
    INSERTION_MAX = 12
    NINTHER_MIN = 50
    REPAIR_MIN = 50
    REPAIRS_MAX = 5
    EXCHANGES_MAX = 12


ctypedef struct Sorter:
    void *ctx
    less_fn less
    swap_fn swap
    int exchanges             # while choosing a pivot


cdef inline bint lt(Sorter *s, size_t i, size_t j) noexcept nogil:
    return s.less(s.ctx, i, j)


cdef inline void swp(Sorter *s, size_t i, size_t j) noexcept nogil:
    s.swap(s.ctx, i, j)


cdef inline size_t bit_length(size_t n) noexcept nogil:
    cdef size_t bits = 0
    while n:
        bits += 1
        n >>= 1
    return bits


cdef void sink_left(Sorter *s, size_t first, size_t i) noexcept nogil:
    """Moves element i left past all greater ones, not beyond `first`."""
    while i > first and lt(s, i, i - 1):
        swp(s, i, i - 1)
        i -= 1


cdef void insertion_sort(Sorter *s, size_t a, size_t b) noexcept nogil:
    cdef size_t i
    for i in range(a + 1, b):
        sink_left(s, a, i)


cdef void sift_down(Sorter *s, size_t base, size_t root, size_t n) noexcept nogil:
    cdef size_t child = 2 * root + 1
    while child < n:
        if child + 1 < n and lt(s, base + child, base + child + 1):
            child += 1
        if not lt(s, base + root, base + child):
            return
        swp(s, base + root, base + child)
        root = child
        child = 2 * root + 1


cdef void heap_sort(Sorter *s, size_t a, size_t b) noexcept nogil:
    cdef size_t n = b - a, i
    for i in reversed(range((n + 1) // 2)):
        sift_down(s, a, i, n)
    for i in reversed(range(n)):
        swp(s, a, a + i)
        sift_down(s, a, 0, i)


cdef void scatter(Sorter *s, size_t a, size_t n) noexcept nogil:
    cdef uint64_t x = n
    cdef size_t mask = (<size_t>1 << bit_length(n)) - 1
    cdef size_t middle = a + (n // 4) * 2, k, other
    for k in range(3):
        x ^= x << 13
        x ^= x >> 7
        x ^= x << 17
        other = <size_t>x & mask
        if other >= n:
            other -= n
        swp(s, middle - 1 + k, a + other)


cdef size_t median(Sorter *s, size_t i, size_t j, size_t k) noexcept nogil:
    if lt(s, j, i):
        s.exchanges += 1
        i, j = j, i
    if lt(s, k, j):
        s.exchanges += 1
        j = k                 # the greatest is no longer needed
    if lt(s, j, i):
        s.exchanges += 1
        j = i
    return j


cdef size_t choose_pivot(Sorter *s, size_t a, size_t n) noexcept nogil:
    cdef size_t quarter = n // 4
    cdef size_t i = a + quarter, j = a + quarter * 2, k = a + quarter * 3
    s.exchanges = 0
    if n >= NINTHER_MIN:
        i = median(s, i - 1, i, i + 1)
        j = median(s, j - 1, j, j + 1)
        k = median(s, k - 1, k, k + 1)
    return median(s, i, j, k)


cdef bint repair(Sorter *s, size_t a, size_t b) noexcept nogil:
    """Fixes up to REPAIRS_MAX adjacent pairs. Returns whether the span is then sorted."""
    cdef size_t i = a + 1, j
    cdef int _
    for _ in range(REPAIRS_MAX):
        while i < b and not lt(s, i, i - 1):
            i += 1
        if i == b:
            return True
        if b - a < REPAIR_MIN:
            return False
        swp(s, i, i - 1)
        # Nothing left of the span is greater than anything in it, so stopping at `a` is safe.
        sink_left(s, a, i - 1)
        j = i + 1
        while j < b and lt(s, j, j - 1):
            swp(s, j, j - 1)
            j += 1
    return False


cdef size_t split_equal(Sorter *s, size_t a, size_t b, size_t pivot) noexcept nogil:
    """Moves the pivot's equals to the front. Returns where the greater elements start."""
    cdef size_t i = a + 1, j = b        # [i, j) is undecided
    swp(s, a, pivot)
    while True:
        while i < j and not lt(s, a, i):
            i += 1
        while i < j and lt(s, a, j - 1):
            j -= 1
        if i >= j:
            return i
        swp(s, i, j - 1)
        i += 1
        j -= 1


cdef size_t split(Sorter *s, size_t a, size_t b, size_t pivot, bint *moved) noexcept nogil:
    """Moves smaller elements before the pivot. Returns the pivot's new position."""
    cdef size_t i = a + 1, j = b
    swp(s, a, pivot)
    moved[0] = False
    while True:
        while i < j and lt(s, i, a):
            i += 1
        while i < j and not lt(s, j - 1, a):
            j -= 1
        if i >= j:
            break
        moved[0] = True
        swp(s, i, j - 1)
        i += 1
        j -= 1
    swp(s, j - 1, a)
    return j - 1


cdef void sort_span(Sorter *s, size_t a, size_t b, size_t bad_left) noexcept nogil:
    cdef bint balanced = True, moved = False, ascending
    cdef size_t n, pivot, middle
    while True:
        n = b - a
        if n <= INSERTION_MAX:
            insertion_sort(s, a, b)
            return
        if bad_left == 0:
            heap_sort(s, a, b)
            return
        if not balanced:
            scatter(s, a, n)
            bad_left -= 1
        pivot = choose_pivot(s, a, n)
        ascending = s.exchanges == 0
        if s.exchanges == EXCHANGES_MAX:
            for middle in range(n // 2):
                swp(s, a + middle, b - 1 - middle)
            pivot = b - 1 - (pivot - a)
            ascending = True
        if balanced and not moved and ascending and repair(s, a, b):
            return
        if a > 0 and not lt(s, a - 1, pivot):
            a = split_equal(s, a, b, pivot)
            continue
        middle = split(s, a, b, pivot, &moved)
        if middle - a < b - middle:
            balanced = middle - a >= n // 8
            sort_span(s, a, middle, bad_left)
            a = middle + 1
        else:
            balanced = b - middle >= n // 8
            sort_span(s, middle + 1, b, bad_left)
            b = middle


cdef void go_sort(void *ctx, size_t n, less_fn less, swap_fn swap) noexcept nogil:
    cdef Sorter s = Sorter(ctx, less, swap, 0)
    sort_span(&s, 0, n, bit_length(n))


# --- for the tests ------------------------------------------------------------------------------

cdef bint pair_less(void *ctx, size_t i, size_t j) noexcept with gil:
    return (<list>ctx)[i][0] < (<list>ctx)[j][0]


cdef void pair_swap(void *ctx, size_t i, size_t j) noexcept with gil:
    pairs = <list>ctx
    pairs[i], pairs[j] = pairs[j], pairs[i]


def order(list values not None, bint descending=False):
    """Returns the positions of `values` in the order that sort.Sort would leave them in."""
    pairs = [(-value if descending else value, i) for i, value in enumerate(values)]
    go_sort(<void *>pairs, len(pairs), pair_less, pair_swap)
    return [i for _, i in pairs]
