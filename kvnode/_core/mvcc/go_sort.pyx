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

The sort is a state machine, so that it can pause. One comparison may read two values of a megabyte.
"""

from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_buf_free, kv_put_bytes
from kvnode._core.shared.work cimport WORK_STEP, count_work, work_done

cdef enum:
    INSERTION_MAX = 12
    NINTHER_MIN = 50
    REPAIR_MIN = 50
    REPAIRS_MAX = 5
    EXCHANGES_MAX = 12
    COMPARISONS_PER_STEP = 8

cdef enum:
    NEW, CHOOSE, FIND_PAIR, SINK, RISE, SPLIT_LEFT, SPLIT_RIGHT, HEAP, DONE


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


# --- the phases. Each call makes only a few comparisons, and returns the next phase. ------------

cdef int next_span(Sorter *s) noexcept nogil:
    if s.later.n == 0:
        return DONE
    s.later.n -= sizeof(SortSpan)
    s.span = (<SortSpan *>(s.later.p + s.later.n))[0]
    return CHOOSE


cdef int choose(Sorter *s) noexcept nogil:
    cdef size_t k, a = s.span.a, b = s.span.b, n = b - a
    if n <= INSERTION_MAX:
        insertion_sort(s, a, b)
        return next_span(s)
    if s.span.bad_left == 0:
        s.i = (n + 1) // 2
        s.j = n
        return HEAP
    if not s.span.balanced:
        scatter(s, a, n)
        s.span.bad_left -= 1
    s.pivot = choose_pivot(s, a, n)
    if s.exchanges == EXCHANGES_MAX:
        for k in range(n // 2):
            swp(s, a + k, b - 1 - k)
        s.pivot = b - 1 - (s.pivot - a)
    if s.span.balanced and not s.span.moved and s.exchanges in (0, EXCHANGES_MAX):
        s.i = a + 1
        s.repairs = 0
        return FIND_PAIR
    return start_split(s)


cdef int heap(Sorter *s) noexcept nogil:
    """The heap has j elements, of which the first i have not been sifted yet."""
    if s.i:
        s.i -= 1
    else:
        s.j -= 1
        swp(s, s.span.a, s.span.a + s.j)
    sift_down(s, s.span.a, s.i, s.j)
    return HEAP if s.j else next_span(s)


cdef int find_pair(Sorter *s) noexcept nogil:
    """Looks for a pair to repair. The elements before i are in order."""
    if s.i == s.span.b:
        return next_span(s)
    if not lt(s, s.i, s.i - 1):
        s.i += 1
        return FIND_PAIR
    if s.span.b - s.span.a < REPAIR_MIN:
        return start_split(s)
    swp(s, s.i, s.i - 1)
    s.j = s.i - 1
    return SINK


cdef int sink(Sorter *s) noexcept nogil:
    """Moves the pair's smaller element, at j, left. Nothing left of the span is greater."""
    if s.j > s.span.a and lt(s, s.j, s.j - 1):
        swp(s, s.j, s.j - 1)
        s.j -= 1
        return SINK
    s.j = s.i + 1
    return RISE


cdef int rise(Sorter *s) noexcept nogil:
    """Moves the pair's greater element, at j - 1, right."""
    if s.j < s.span.b and lt(s, s.j, s.j - 1):
        swp(s, s.j, s.j - 1)
        s.j += 1
        return RISE
    s.repairs += 1
    return FIND_PAIR if s.repairs < REPAIRS_MAX else start_split(s)


cdef int start_split(Sorter *s) noexcept nogil:
    """Moves the pivot to the front. During the split, [i, j) is undecided."""
    s.splits_equals = s.span.a > 0 and not lt(s, s.span.a - 1, s.pivot)
    swp(s, s.span.a, s.pivot)
    s.i = s.span.a + 1
    s.j = s.span.b
    if not s.splits_equals:
        s.span.moved = False
    return SPLIT_LEFT


cdef inline bint belongs_left(Sorter *s, size_t k) noexcept nogil:
    return not lt(s, s.span.a, k) if s.splits_equals else lt(s, k, s.span.a)


cdef int split_left(Sorter *s) noexcept nogil:
    if s.i < s.j and belongs_left(s, s.i):
        s.i += 1
        return SPLIT_LEFT
    return SPLIT_RIGHT


cdef int split_right(Sorter *s) noexcept nogil:
    if s.i >= s.j:
        return end_split(s)
    s.j -= 1
    if not belongs_left(s, s.j):
        return SPLIT_RIGHT
    swp(s, s.i, s.j)
    s.i += 1
    s.span.moved |= not s.splits_equals
    return SPLIT_LEFT


cdef int end_split(Sorter *s) noexcept nogil:
    cdef SortSpan larger = s.span
    cdef size_t a = s.span.a, b = s.span.b, middle = s.j - 1
    if s.splits_equals:
        s.span.a = s.i
        return CHOOSE
    swp(s, middle, a)
    larger.balanced = min(middle - a, b - middle) >= (b - a) // 8
    if middle - a < b - middle:
        s.span.b = middle
        larger.a = middle + 1
    else:
        larger.b = middle
        s.span.a = middle + 1
    s.span.balanced = True
    s.span.moved = False
    kv_put_bytes(&s.later, &larger, sizeof(SortSpan))
    return CHOOSE


cdef inline int advance(Sorter *s) noexcept nogil:
    if s.phase == SPLIT_LEFT:
        return split_left(s)
    if s.phase == SPLIT_RIGHT:
        return split_right(s)
    if s.phase == FIND_PAIR:
        return find_pair(s)
    if s.phase == SINK:
        return sink(s)
    if s.phase == RISE:
        return rise(s)
    if s.phase == CHOOSE:
        return choose(s)
    return heap(s) if s.phase == HEAP else DONE


cdef bint go_sort(Sorter *s, void *ctx, size_t n, less_fn less, swap_fn swap,
                  uint64_t until) noexcept nogil:
    cdef int _
    s.ctx = ctx
    s.less = less
    s.swap = swap
    if s.phase == NEW:
        s.span = SortSpan(0, n, bit_length(n), True, False)
        s.phase = CHOOSE
    while True:
        for _ in range(COMPARISONS_PER_STEP):
            s.phase = advance(s)
            if s.phase == CHOOSE or s.phase == HEAP:      # these make dozens
                break
        count_work(WORK_STEP)
        if s.phase == DONE or work_done() >= until:
            return s.phase == DONE


# --- for the tests ------------------------------------------------------------------------------

cdef bint pair_less(void *ctx, size_t i, size_t j) noexcept with gil:
    return (<list>ctx)[i][0] < (<list>ctx)[j][0]


cdef void pair_swap(void *ctx, size_t i, size_t j) noexcept with gil:
    pairs = <list>ctx
    pairs[i], pairs[j] = pairs[j], pairs[i]


def order(list values not None, bint descending=False):
    """Returns the positions of `values` in the order that sort.Sort would leave them in."""
    pairs = [(-value if descending else value, i) for i, value in enumerate(values)]
    cdef Sorter s
    memset(&s, 0, sizeof(Sorter))
    while not go_sort(&s, <void *>pairs, len(pairs), pair_less, pair_swap, 0):
        pass
    kv_buf_free(&s.later)
    return [i for _, i in pairs]
