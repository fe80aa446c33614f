"""The part of the applier's fast path that consensus uses. See fastpath.pyx."""

from libc.stdint cimport uint8_t

cdef bint is_single_write(const uint8_t *batch, size_t n) noexcept
