"""Declarations of invariants.pyx."""

from libc.stdint cimport uint64_t

from kvnode._core.shared.work cimport count_work, work_done

cdef bint checks_invariants

cdef void invariant(bint holds, const char *name) noexcept nogil

cdef inline void restore_work(uint64_t before) noexcept nogil:
    """Sets work_done() back after a check has read the store. The unsigned sum wraps around."""
    count_work(before - work_done())
