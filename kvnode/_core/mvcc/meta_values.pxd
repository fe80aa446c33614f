"""Declarations of meta_values.pyx. Functions return REC_* (records.pxd)."""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.storage.store cimport kv_store

cdef enum:
    NEVER_COMPACTED = -1  # as a compact revision, like etcd's
    AT_LIMIT_BIT = 63  # a flag in cursor_sub: the cursor is in the last revision of its pass

# The value "compact", exactly as stored. The last three fields are the progress of freeing.
ctypedef struct StoredCompaction:
    int64_t revision
    uint64_t cursor_main
    uint64_t cursor_sub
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

# Reads a value of n_min to n_max numbers from TREE_META. Numbers that are not stored keep their
# previous value, so a missing key is no error.
cdef int read_numbers(
    const kv_store *ops, void *txn, const char *name, uint64_t *numbers, size_t n_min, size_t n_max
) noexcept nogil
# Before the first compaction, the revision is `if_never` and the other fields are 0.
cdef int read_compaction(
    const kv_store *ops, void *txn, StoredCompaction *compaction, int64_t if_never
) noexcept nogil
cdef int read_heads(const kv_store *ops, void *txn, StoreHeads *heads) noexcept nogil
