"""Reads the numbers in TREE_META that tell which state a snapshot has.

state/machine.pyx writes these values, and documents their layouts.
"""

from libc.stdint cimport uint8_t
from libc.string cimport memcpy, strlen

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.mvcc.records cimport REC_CORRUPT, REC_NONE, REC_OK
from kvnode._core.storage.store cimport TREE_META


cdef int read_numbers(
    const kv_store *ops, void *txn, const char *name, uint64_t *numbers, size_t n_min, size_t n_max
) noexcept nogil:
    cdef kv_slice value
    cdef int rc = ops.get(txn, TREE_META, kv_slice(<const uint8_t *>name, strlen(name)), &value)
    if rc != REC_OK:
        return REC_OK if rc == REC_NONE else rc
    if value.n % 8 or not n_min <= value.n // 8 <= n_max:
        return REC_CORRUPT
    memcpy(numbers, value.p, value.n)
    return REC_OK


cdef int read_compaction(
    const kv_store *ops, void *txn, StoredCompaction *compaction, int64_t if_never
) noexcept nogil:
    compaction[0] = StoredCompaction(revision=if_never, cursor_main=0, cursor_sub=0, freed=0)
    return read_numbers(ops, txn, "compact", <uint64_t *>compaction, n_min=4, n_max=4)


cdef int read_heads(const kv_store *ops, void *txn, StoreHeads *heads) noexcept nogil:
    # The initial values describe an empty store.
    cdef uint64_t[2] rev = [1, 2]  # the revision, and the auth epoch
    cdef StoredCompaction compaction = StoredCompaction(
        revision=0, cursor_main=0, cursor_sub=0, freed=0
    )
    cdef uint64_t[2] applied = [0, 0]
    cdef int rc = (
        read_numbers(ops, txn, "rev", rev, n_min=1, n_max=2)
        or read_compaction(ops, txn, &compaction, if_never=0)
        or read_numbers(ops, txn, "applied", applied, n_min=2, n_max=2)
    )
    cdef bint pass_ended = compaction.cursor_sub == <uint64_t>1 << AT_LIMIT_BIT
    cdef uint64_t freed_wholly = compaction.cursor_main
    if freed_wholly and not pass_ended:
        freed_wholly -= 1
    heads[0] = StoreHeads(
        revision=rev[0],
        compacted=compaction.revision,
        freed=compaction.freed,
        freed_wholly=freed_wholly,
        applied_index=applied[0],
        applied_term=applied[1],
        auth_epoch=rev[1],
    )
    return rc
