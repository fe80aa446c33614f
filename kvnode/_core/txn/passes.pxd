"""Declarations of passes.pyx."""

from libc.stdint cimport uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice

# The range passes of one request. It starts as all zeros.
ctypedef struct Passes:
    uint64_t free_work  # of the visits so far that belong to a free pass
    kv_buf segments  # Segment, in key order
    kv_buf starts  # the bytes of their first keys

# Returns whether an allocation has failed. `free_work` is then meaningless.
cdef inline bint passes_failed(const Passes *passes) noexcept nogil:
    return passes.segments.err or passes.starts.err

cdef void passes_clear(Passes *passes) noexcept nogil

cdef void pass_visit(Passes *passes, kv_slice key, uint64_t work) noexcept nogil
cdef void pass_end(Passes *passes, kv_slice start, kv_slice range_end) noexcept nogil
cdef void pass_end_early(
    Passes *passes, kv_slice start, kv_slice range_end, kv_slice last
) noexcept nogil
