"""Sorts exactly like Go's sort.Sort, including the order of equal elements.

etcd sorts a Range with sort.Sort. That is pattern-defeating quicksort (Peters, arXiv 2106.05123).
It is unstable but deterministic: every choice depends only on n and on comparisons. To order ties
as etcd does, this module makes the same choices. They have not changed since Go 1.19;
tests/data/go_sort.json holds the results of Go 1.26.

For a subarray of n elements, in this order:
- If n <= 12, use insertion sort, which is stable.
- After bit_length(size of the whole array) unbalanced splits, use heap sort.
- After an unbalanced split, swap three elements around the middle with ones drawn by xorshift64,
  seeded with n.
- The pivot is the median of the three quartiles. From n = 50, each quartile is first replaced by
  the median of itself and its neighbours. If this takes no exchange, the subarray looks ascending.
  If it takes all 12, the subarray looks descending and is reversed.
- If the subarray looks ascending after a balanced split that moved nothing, repair up to five
  adjacent pairs, and stop if that sorted it.
- If the pivot is not greater than the element left of the subarray, split off its equals.
- Otherwise split, recurse into the smaller part, and continue with the larger.

The sort is a state machine, so that it can pause. One comparison may read two values of a megabyte.
"""

from kvnode._core.bytes.buf cimport kv_put_bytes
from kvnode._core.shared.work cimport WORK_STEP, count_work, work_clock_reached
from kvnode._core.storage.store cimport STATUS_OK, STATUS_PAUSED

cdef enum:
    INSERTION_MAX = 12
    NINTHER_MIN = 50
    REPAIR_MIN = 50
    REPAIRS_MAX = 5
    EXCHANGES_MAX = 12
    COMPARISONS_PER_STEP = 8

# The phases. Each one from CHOOSE to HEAP is run by the function of the same name.
cdef enum:
    NEW
    CHOOSE
    FIND_PAIR
    SINK
    RISE
    SPLIT_LEFT
    SPLIT_RIGHT
    HEAP
    DONE


cdef inline bint is_less(Sorter *sorter, size_t i, size_t j) noexcept nogil:
    return sorter.less(sorter.ctx, i, j)


cdef inline void exchange(Sorter *sorter, size_t i, size_t j) noexcept nogil:
    sorter.swap(sorter.ctx, i, j)


cdef inline size_t bit_length(size_t n) noexcept nogil:
    cdef size_t bits = 0
    while n:
        bits += 1
        n >>= 1
    return bits


cdef void sink_left(Sorter *sorter, size_t first, size_t i) noexcept nogil:
    """Moves element i left past all greater ones, not beyond `first`."""
    while i > first and is_less(sorter, i, i - 1):
        exchange(sorter, i, i - 1)
        i -= 1


cdef void insertion_sort(Sorter *sorter, size_t a, size_t b) noexcept nogil:
    cdef size_t i
    for i in range(a + 1, b):
        sink_left(sorter, a, i)


cdef void sift_down(Sorter *sorter, size_t base, size_t root, size_t n) noexcept nogil:
    cdef size_t child = 2 * root + 1
    while child < n:
        if child + 1 < n and is_less(sorter, base + child, base + child + 1):
            child += 1
        if not is_less(sorter, base + root, base + child):
            return
        exchange(sorter, base + root, base + child)
        root = child
        child = 2 * root + 1


cdef void scatter(Sorter *sorter, size_t a, size_t n) noexcept nogil:
    cdef uint64_t x = n
    cdef size_t mask = (<size_t>1 << bit_length(n)) - 1
    cdef size_t k, drawn
    cdef size_t middle = a + (n // 4) * 2
    for k in range(3):
        x ^= x << 13
        x ^= x >> 7
        x ^= x << 17
        drawn = <size_t>x & mask
        if drawn >= n:
            drawn -= n
        exchange(sorter, middle - 1 + k, a + drawn)


cdef size_t median(Sorter *sorter, size_t i, size_t j, size_t k) noexcept nogil:
    if is_less(sorter, j, i):
        sorter.exchanges += 1
        i, j = j, i
    if is_less(sorter, k, j):
        sorter.exchanges += 1
        j = k  # the greatest is no longer needed
    if is_less(sorter, j, i):
        sorter.exchanges += 1
        j = i
    return j


cdef size_t choose_pivot(Sorter *sorter, size_t a, size_t n) noexcept nogil:
    cdef size_t quarter = n // 4
    cdef size_t i = a + quarter
    cdef size_t j = a + quarter * 2
    cdef size_t k = a + quarter * 3
    sorter.exchanges = 0
    if n >= NINTHER_MIN:
        i = median(sorter, i - 1, i, i + 1)
        j = median(sorter, j - 1, j, j + 1)
        k = median(sorter, k - 1, k, k + 1)
    return median(sorter, i, j, k)


# --- the phases. Each call makes only a few comparisons, and returns the next phase. ------------

cdef int next_span(Sorter *sorter) noexcept nogil:
    if sorter.later.n == 0:
        return DONE
    sorter.later.n -= sizeof(SortSpan)
    sorter.span = (<SortSpan *>(sorter.later.p + sorter.later.n))[0]
    return CHOOSE


cdef int choose(Sorter *sorter) noexcept nogil:
    cdef size_t k
    cdef size_t a = sorter.span.a
    cdef size_t b = sorter.span.b
    cdef size_t n = b - a
    if n <= INSERTION_MAX:
        insertion_sort(sorter, a, b)
        return next_span(sorter)
    if sorter.span.bad_left == 0:
        # Too many splits were unbalanced, so heap sort takes over. `heap` explains i and j.
        sorter.i = (n + 1) // 2
        sorter.j = n
        return HEAP
    if not sorter.span.balanced:
        scatter(sorter, a, n)
        sorter.span.bad_left -= 1
    sorter.pivot = choose_pivot(sorter, a, n)
    if sorter.exchanges == EXCHANGES_MAX:
        # All samples were in descending order. Reverse the subarray, and follow the pivot.
        for k in range(n // 2):
            exchange(sorter, a + k, b - 1 - k)
        sorter.pivot = b - 1 - (sorter.pivot - a)
    if sorter.span.balanced and not sorter.span.moved and sorter.exchanges in (0, EXCHANGES_MAX):
        # The subarray may be sorted already, so try a few repairs before another split.
        sorter.i = a + 1
        sorter.repairs = 0
        return FIND_PAIR
    return start_split(sorter)


cdef int heap(Sorter *sorter) noexcept nogil:
    """The heap has j elements, of which the first i have not been sifted yet."""
    if sorter.i:
        sorter.i -= 1
    else:
        sorter.j -= 1
        exchange(sorter, sorter.span.a, sorter.span.a + sorter.j)
    sift_down(sorter, sorter.span.a, sorter.i, sorter.j)
    return HEAP if sorter.j else next_span(sorter)


cdef int find_pair(Sorter *sorter) noexcept nogil:
    """Looks for a pair to repair. The elements before i are in order."""
    if sorter.i == sorter.span.b:
        return next_span(sorter)
    if not is_less(sorter, sorter.i, sorter.i - 1):
        sorter.i += 1
        return FIND_PAIR
    if sorter.span.b - sorter.span.a < REPAIR_MIN:
        return start_split(sorter)
    exchange(sorter, sorter.i, sorter.i - 1)
    sorter.j = sorter.i - 1
    return SINK


cdef int sink(Sorter *sorter) noexcept nogil:
    """Moves the pair's smaller element, at j, left. Nothing left of the subarray is greater."""
    if sorter.j > sorter.span.a and is_less(sorter, sorter.j, sorter.j - 1):
        exchange(sorter, sorter.j, sorter.j - 1)
        sorter.j -= 1
        return SINK
    sorter.j = sorter.i + 1
    return RISE


cdef int rise(Sorter *sorter) noexcept nogil:
    """Moves the pair's greater element, at j - 1, right."""
    if sorter.j < sorter.span.b and is_less(sorter, sorter.j, sorter.j - 1):
        exchange(sorter, sorter.j, sorter.j - 1)
        sorter.j += 1
        return RISE
    sorter.repairs += 1
    return FIND_PAIR if sorter.repairs < REPAIRS_MAX else start_split(sorter)


cdef int start_split(Sorter *sorter) noexcept nogil:
    """Moves the pivot to the front. During the split, [i, j) is undecided."""
    # No element of the subarray is less than the one before the subarray. So if the pivot is not
    # greater than that one, it is the subarray's minimum, and only its equals can be split off.
    sorter.splits_equals = sorter.span.a > 0 and not is_less(
        sorter, sorter.span.a - 1, sorter.pivot
    )
    exchange(sorter, sorter.span.a, sorter.pivot)
    sorter.i = sorter.span.a + 1
    sorter.j = sorter.span.b
    if not sorter.splits_equals:
        sorter.span.moved = False
    return SPLIT_LEFT


cdef inline bint belongs_left(Sorter *sorter, size_t k) noexcept nogil:
    if sorter.splits_equals:
        return not is_less(sorter, sorter.span.a, k)
    return is_less(sorter, k, sorter.span.a)


cdef int split_left(Sorter *sorter) noexcept nogil:
    if sorter.i < sorter.j and belongs_left(sorter, sorter.i):
        sorter.i += 1
        return SPLIT_LEFT
    return SPLIT_RIGHT


cdef int split_right(Sorter *sorter) noexcept nogil:
    if sorter.i >= sorter.j:
        return end_split(sorter)
    sorter.j -= 1
    if not belongs_left(sorter, sorter.j):
        return SPLIT_RIGHT
    exchange(sorter, sorter.i, sorter.j)
    sorter.i += 1
    if not sorter.splits_equals:
        sorter.span.moved = True
    return SPLIT_LEFT


cdef int end_split(Sorter *sorter) noexcept nogil:
    cdef SortSpan larger = sorter.span
    cdef size_t a = sorter.span.a
    cdef size_t b = sorter.span.b
    cdef size_t middle = sorter.j - 1
    if sorter.splits_equals:
        # The elements before i all equal the pivot, so they are in their final positions.
        sorter.span.a = sorter.i
        return CHOOSE
    # The pivot moves to its final position. The smaller part is sorted next, like Go's recursive
    # call, which starts with fresh flags. The larger part waits on the stack.
    exchange(sorter, middle, a)
    larger.balanced = min(middle - a, b - middle) >= (b - a) // 8
    if middle - a < b - middle:
        sorter.span.b = middle
        larger.a = middle + 1
    else:
        larger.b = middle
        sorter.span.a = middle + 1
    sorter.span.balanced = True
    sorter.span.moved = False
    kv_put_bytes(&sorter.later, &larger, sizeof(SortSpan))
    return CHOOSE


cdef inline int advance(Sorter *sorter) noexcept nogil:
    if sorter.phase == SPLIT_LEFT:
        return split_left(sorter)
    if sorter.phase == SPLIT_RIGHT:
        return split_right(sorter)
    if sorter.phase == FIND_PAIR:
        return find_pair(sorter)
    if sorter.phase == SINK:
        return sink(sorter)
    if sorter.phase == RISE:
        return rise(sorter)
    if sorter.phase == CHOOSE:
        return choose(sorter)
    return heap(sorter) if sorter.phase == HEAP else DONE


cdef Status go_sort(
    Sorter *sorter, void *ctx, size_t n, less_fn less, swap_fn swap, uint64_t until
) noexcept nogil:
    """Sorts n elements until work_clock() reaches `until`. Returns STATUS_OK or STATUS_PAUSED."""
    cdef int _
    sorter.ctx = ctx
    sorter.less = less
    sorter.swap = swap
    if sorter.phase == NEW:
        sorter.span = SortSpan(a=0, b=n, bad_left=bit_length(n), balanced=True, moved=False)
        sorter.phase = CHOOSE
    while True:
        for _ in range(COMPARISONS_PER_STEP):
            sorter.phase = advance(sorter)
            if sorter.phase == CHOOSE or sorter.phase == HEAP:  # these make dozens of comparisons
                break
        count_work(WORK_STEP)
        if sorter.phase == DONE or work_clock_reached(until):
            return STATUS_OK if sorter.phase == DONE else STATUS_PAUSED
