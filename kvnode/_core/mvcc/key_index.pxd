"""Declarations of key_index.pyx: the index from keys to revisions.

Keys may have any length except 0.
"""

from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.codec.kv_messages cimport KeyValue
from kvnode._core.mvcc.key_metadata cimport NewMetadata
from kvnode._core.mvcc.records cimport REC_TOMBSTONE, Record, RecordHead, Stamp
from kvnode._core.mvcc.tombstone_gaps cimport Gaps
from kvnode._core.storage.store cimport ST_KEY_MAX, Status, StoreTxn

cdef enum:
    SIZE_CODE_MAX = 65535
    SHORT_KEY_MAX = 510  # longer keys are read from their records
    HIST_STRIDE = 64
    HIST_KEY_BYTES = 20

# An index entry. mod_main = 0 means that there is no entry.
ctypedef struct IndexEntry:
    uint64_t mod_main  # with mod_sub, the revision of the key's latest record
    uint64_t create
    uint64_t version  # 0 in a tombstone, as are create and lease
    uint64_t lease
    uint32_t mod_sub
    uint8_t is_tombstone
    uint8_t depth  # that record's number among the key's versions, modulo HIST_STRIDE
    uint16_t size_code  # length of the value + 1, or 0 if only the record has it

cdef inline uint16_t size_code(size_t n) noexcept nogil:
    return <uint16_t>(n + 1) if n < SIZE_CODE_MAX else 0

cdef size_t entry_kv_bytes(size_t key_n, const IndexEntry *entry) noexcept nogil

cdef inline bint entry_is_live(const IndexEntry *entry) noexcept nogil:
    return entry.mod_main != 0 and not entry.is_tombstone

cdef Status index_get(StoreTxn txn, kv_slice key, IndexEntry *entry) noexcept nogil

cdef Status index_write(
    StoreTxn txn, kv_slice key, const IndexEntry *entry, uint8_t format
) noexcept nogil

cdef const char *entry_mismatch(
    const IndexEntry *entry, const Record *record, const KeyValue *kv
) noexcept nogil

# --- versions of a key -------------------------------------------------------------------------

cdef inline RecordHead head_of_version(
    const IndexEntry *entry, const IndexEntry *previous, const Stamp *stamp
) noexcept nogil:
    """Returns the head of the record that `entry` points to."""
    return RecordHead(
        main=entry.mod_main,
        sub=entry.mod_sub,
        flags=REC_TOMBSTONE if entry.is_tombstone else 0,
        depth=entry.depth,
        prev_main=previous.mod_main,
        prev_sub=previous.mod_sub,
        stamp=stamp,
    )

cdef bint write_version(
    StoreTxn txn,
    KeyValue *kv,
    uint32_t sub,
    bint tombstone,
    const Stamp *stamp,
    uint8_t format,
    IndexEntry *old,
    uint32_t *crc,
    NewMetadata *metadata=*,
) except -1 nogil

cdef bint free_version(StoreTxn txn, kv_slice key, const Record *record) except -1 nogil

cdef uint64_t hash64(kv_slice key) noexcept nogil
cdef kv_slice hist_key(uint8_t *space, kv_slice key, uint64_t main, uint32_t sub) noexcept nogil
cdef bint decode_hist_key(kv_slice name, uint64_t *main, uint32_t *sub) noexcept nogil
cdef Status hist_put(StoreTxn txn, kv_slice key, uint64_t main, uint32_t sub) noexcept nogil

cdef Status index_at(
    StoreTxn txn,
    kv_slice key,
    const IndexEntry *entry,
    uint64_t at,
    uint64_t floor,
    uint64_t *main,
    uint32_t *sub,
    uint32_t *steps,
) noexcept nogil

# --- ordered iteration -------------------------------------------------------------------------

cdef enum IterMode:
    ITER_DONE
    ITER_SINGLE  # only `start` is wanted
    ITER_SEEK  # the next key is the first from `start` on
    ITER_RANGE  # the next key follows the current one

# Yields the keys of [start, end) in byte order, including tombstones. An empty `end` selects only
# `start`, and "\0" all keys from `start`. `start` must outlive the first iter_next, and `end` the
# iterator. `key` and `entry` are valid until the next iter_next. Do not write to the store, or copy
# the iterator, before iter_close.
ctypedef struct IndexIter:
    kv_slice key  # current
    IndexEntry entry
    StoreTxn txn
    void *cursor  # in TREE_KEYS
    kv_slice start
    kv_slice end  # empty: none
    IterMode mode
    void *tails  # a cursor in TREE_TAILS
    kv_buf path  # a stack of TrieSteps: the node references that lead to the current node
    uint8_t node_end[ST_KEY_MAX + 1]  # holds the bound at which `tails` stops
    Gaps *gaps  # with tombstone gaps, `end` is where the next one starts
    kv_slice range_end  # and this is the end of the whole range

cdef void iter_init(IndexIter *it, StoreTxn txn, kv_slice start, kv_slice end) noexcept nogil
cdef void iter_use_gaps(IndexIter *it, Gaps *gaps) noexcept nogil
cdef Status iter_next(IndexIter *it) noexcept nogil
cdef void iter_close(IndexIter *it) noexcept nogil
