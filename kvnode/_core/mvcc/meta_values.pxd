"""Declarations of meta_values.pyx."""

from libc.stdint cimport int32_t, int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.storage.store cimport Status, StoreTxn

cdef enum:
    NEVER_COMPACTED = -1  # as a compact revision, like etcd's
    EPOCH_FIRST = 2  # the auth epoch of a new store: auth revision 1, authentication off
    ALARM_AUTOMATIC = 1  # flag: a node raised it, and clears it again

# One row of the value "alarms", exactly as stored.
ctypedef struct StoredAlarm:
    uint64_t member
    int32_t alarm
    uint32_t flags

# The value "compact". All fields but the first are the progress of garbage collection.
ctypedef struct StoredCompaction:
    int64_t revision
    uint64_t cursor_main
    uint64_t cursor_sub
    # The GC position is in the last revision of its pass, whose tombstones are examined but kept.
    bint at_limit
    uint64_t freed

# A snapshot's "rev", "compact" and "applied" values from TREE_META.
ctypedef struct StoreHeads:
    uint64_t revision
    uint64_t compacted
    uint64_t freed  # reads below this revision may miss records
    uint64_t freed_wholly  # all that a compaction at this revision discards is gone
    uint64_t applied_index
    uint64_t applied_term
    uint64_t auth_epoch  # auth revision << 1 | whether authentication is on

cdef Status read_number(StoreTxn txn, const char *name, uint64_t *number) noexcept nogil
cdef Status read_revision(StoreTxn txn, uint64_t *revision) noexcept nogil
cdef Status read_alarms(StoreTxn txn, kv_slice *rows) noexcept nogil

cdef Status read_unchecked(StoreTxn txn, kv_slice *key) noexcept nogil
cdef Status read_layout_format(StoreTxn txn, uint8_t *format) noexcept nogil
cdef Status read_compaction(
    StoreTxn txn, StoredCompaction *compaction, int64_t if_never
) noexcept nogil
cdef Status read_heads(StoreTxn txn, StoreHeads *heads) noexcept nogil

cdef Status write_value(StoreTxn txn, const char *name, const void *p, size_t n) noexcept nogil
cdef Status write_number(StoreTxn txn, const char *name, uint64_t number) noexcept nogil
cdef Status write_applied(StoreTxn txn, uint64_t index, uint64_t term) noexcept nogil
cdef Status write_revision(StoreTxn txn, uint64_t revision, uint64_t auth_epoch) noexcept nogil
cdef Status write_compaction(StoreTxn txn, const StoredCompaction *compaction) noexcept nogil

cdef bint is_local(kv_slice key) noexcept nogil
