# distutils: language = c++
"""Estimates the memory for a write's deletes and its response. See write_estimates.pyx."""

from libc.stdint cimport uint64_t

from kvnode._core.bytes.buf cimport kv_arena, kv_slice
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.shared.codes cimport Code
from kvnode._core.storage.store cimport STATUS_RAISED, Status
from kvnode.server.gateway.memory.accounts cimport WriteEstimate
from kvnode.server.gateway.watches.watch_index cimport InterestIndex

cdef inline bint estimate_has_started(WriteEstimate *estimate) noexcept nogil:
    return estimate.batch_at != 0 or not estimate.scans.empty()

cdef Status estimate_step(
    WriteEstimate *estimate,
    RangeReader reader,
    InterestIndex watched,
    int kind,
    kv_slice body,
    uint64_t bytes_max,
    kv_arena *arena,
    Code *code,
) except STATUS_RAISED
