"""Declarations of go_sort.pyx."""

from libc.stdint cimport uint64_t

from kvnode._core.bytes.buf cimport kv_buf
from kvnode._core.storage.store cimport Status

# Both receive the caller's `ctx` and two positions in the array being sorted.
ctypedef bint (*less_fn)(void *ctx, size_t i, size_t j) noexcept nogil
ctypedef void (*swap_fn)(void *ctx, size_t i, size_t j) noexcept nogil

# The elements [a, b), which are still to be sorted.
ctypedef struct SortSpan:
    size_t a
    size_t b
    size_t bad_left  # unbalanced splits until heap sort takes over
    bint balanced  # the last split was balanced
    bint moved  # and it moved an element

# A sort in progress. It starts as all zeros.
ctypedef struct Sorter:
    void *ctx
    less_fn less
    swap_fn swap
    int phase  # one of the phases in go_sort.pyx
    SortSpan span  # the one that is being sorted
    kv_buf later  # a stack of SortSpans; the owner frees it and checks `err`
    size_t i  # each phase says what i and j are
    size_t j
    size_t pivot
    int exchanges  # while choosing the pivot
    int repairs  # pairs of neighbours in this subarray that were put in order
    bint splits_equals  # this split separates the elements that equal the pivot

cdef Status go_sort(
    Sorter *sorter, void *ctx, size_t n, less_fn less, swap_fn swap, uint64_t until
) noexcept nogil
