"""Declarations of go_sort.pyx."""

# Both receive the caller's `ctx` and two positions in the array being sorted.
ctypedef bint (*less_fn)(void *ctx, size_t i, size_t j) noexcept nogil
ctypedef void (*swap_fn)(void *ctx, size_t i, size_t j) noexcept nogil

cdef void go_sort(void *ctx, size_t n, less_fn less, swap_fn swap) noexcept nogil
