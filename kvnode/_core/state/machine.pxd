"""Declarations of machine.pyx."""

from libc.stdint cimport uint8_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.state.garbage_collection cimport GcProgress
from kvnode._core.state.hash_samples cimport HashSamples
from kvnode._core.state.outboxes cimport Outboxes
from kvnode._core.state.requests cimport RequestExecutor
from kvnode._core.storage.store cimport Store

# The part of a Machine that is used without the GIL.
ctypedef struct MachineState:
    RequestExecutor executor
    GcProgress gc_progress
    uint64_t applied_index
    uint64_t applied_term
    uint8_t format  # the newest entry format that it can apply
    uint64_t saved_stored  # budget.stored, as it was last written to TREE_META
    bint responding  # whether to encode results and update metrics
    kv_slice members  # the member table to store with the entries; empty if unchanged
    void *audited  # Machine.audited
    kv_buf outcome  # of the current group
    Outboxes outboxes
    uint64_t repeated  # groups answered from their stored outcome
    uint64_t started_ns  # when the current transaction started
    HashSamples samples

cdef class Machine:
    cdef Store store
    cdef MachineState state
    cdef bint dead
    cdef readonly uint64_t work_done_bytes  # by the last call of free_some
    cdef readonly list audited  # see `apply`
    cdef int require_alive(self) except -1
    cdef int fail(self, error, str doing) except -1
    cdef snapshot(self, str doing)
