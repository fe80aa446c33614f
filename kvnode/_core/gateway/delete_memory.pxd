"""Estimates the memory that a request's deletes would take. See delete_memory.pyx."""

from libc.stdint cimport uint64_t

from kvnode._core.bytes.buf cimport kv_arena, kv_slice
from kvnode._core.mvcc.range_reader cimport RangeReader

# Returns the bytes for a valid write, by the reader's snapshot. It may stop counting above
# `bytes_max`. It resets the arena.
cdef uint64_t delete_memory(
    RangeReader reader, int kind, kv_slice body, uint64_t bytes_max, kv_arena *arena
) noexcept
