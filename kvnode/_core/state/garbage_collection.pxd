"""Declarations of garbage_collection.pyx."""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf
from kvnode._core.txn.writer cimport KeyWriter

cdef enum:
    RECORD_BYTES = 64  # a record's size in the GC backlog, besides its key and value

cdef enum WindowPhase:
    WINDOW_COLLECTING = 0  # steps scan for obsolete records, and add them
    WINDOW_DELETING = 1  # steps delete them, until the window is empty

# The records that were found obsolete after the GC position, and are not deleted yet. It starts as
# zeros, and its owner frees `due`.
ctypedef struct DueWindow:
    kv_buf due  # a heap of DueRecord, with the oldest on top
    size_t bytes_max  # collecting ends when `due` has this size; 0 in the first window
    uint64_t end_main  # where the scan continues; it becomes the GC position once `due` is empty
    uint32_t end_sub
    WindowPhase phase

# How far this member has got. All but `window` is stored in TREE_META "compact".
ctypedef struct GcProgress:
    uint64_t cursor_main  # the first record to examine after a restart, or in a new window
    uint32_t cursor_sub
    uint64_t freed  # reads below this revision may miss records
    uint64_t pass_limit  # the revision at which the current pass ends
    DueWindow window

cdef bint gc_pending(const GcProgress *progress, uint64_t limit) noexcept nogil

cdef int64_t gc_step(
    KeyWriter *writer,
    GcProgress *progress,
    uint64_t limit,
    uint64_t records_max,
    uint64_t work_max,
    uint64_t *cleared_bytes,
) except -1 nogil
