"""Declarations of failed_reads.pyx."""

cdef int fail_read(int rc) noexcept with gil
