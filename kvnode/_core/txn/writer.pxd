"""Declarations of writer.pyx. Failures raise (see records.pxd)."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_load_u32, kv_put_bytes, kv_put_u32, kv_slice
from kvnode._core.codec.kv_messages cimport DeleteReq, PutReq, RangeReq, RespHeader
from kvnode._core.mvcc.counts cimport KeyCounter, RecordPosition
from kvnode._core.mvcc.key_index cimport IndexEntry, IndexIter
from kvnode._core.mvcc.records cimport Stamp
from kvnode._core.mvcc.revision_times cimport ClockIntervalTable
from kvnode._core.mvcc.stamps cimport Authors
from kvnode._core.mvcc.tombstone_gaps cimport Gaps
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode._core.storage.store cimport Status, StoreTxn, kv_store

# What the stamp of the current request is made from.
ctypedef struct StampSource:
    uint64_t clock_ms  # the leader's; 0: unknown
    uint32_t user  # 0: none, so the author counts
    kv_slice author  # base/connections/authors; empty: unknown
    kv_slice message

ctypedef struct KeyWriter:
    StoreTxn txn
    uint8_t format  # the newest one known to be in force; it chooses only the layout on disk
    int64_t revision  # of the last completed request that wrote
    uint32_t sub  # records written by the current request
    uint64_t hash  # state hash
    int64_t compacted  # the compact revision, or NEVER_COMPACTED
    uint64_t puts  # for metrics, counted per transaction of the store
    uint64_t put_bytes  # keys and values of those puts
    uint64_t deletes  # keys
    uint64_t delete_operations  # as etcd counts them: each DeleteRange, and each key of a lease
    StampSource stamp_source  # of the current request
    Stamp stamp  # of the current revision
    bint has_metadata  # a record may have some, so a put has to look for it
    uint64_t inherited_bytes  # of metadata, which the current request has copied
    Authors authors
    ClockIntervalTable intervals
    KeyCounter counter
    Gaps gaps
    size_t out_max  # a response that takes `out` past this size is incomplete, and must be dropped
    kv_buf keys  # scratch: keys to delete
    kv_buf value  # scratch: the value kept by ignore_value, chunked records
    kv_buf prevs  # scratch: the prev_kv fields of a delete
    RecordPosition checked  # the last record that the checks of invariants have seen
    Stamp checked_stamp  # and its stamp

cdef void writer_init(KeyWriter *writer, const kv_store *ops) noexcept nogil
cdef void writer_free(KeyWriter *writer) noexcept nogil
cdef int writer_flush(KeyWriter *writer) except -1 nogil
cdef void writer_check_gaps(const KeyWriter *writer) noexcept nogil

cdef inline void writer_set_compacted(KeyWriter *writer, int64_t revision) noexcept nogil:
    writer.compacted = revision
    writer.gaps.compacted = revision

cdef void writer_scan(
    KeyWriter *writer, IndexIter *index_iter, kv_slice start, kv_slice end
) noexcept nogil

# Returns the revision that the current request reads at and reports.
cdef inline int64_t visible_revision(const KeyWriter *writer) noexcept nogil:
    return writer.revision + 1 if writer.sub else writer.revision

# Ends the current request. It uses up a revision only if it wrote.
cdef inline void writer_end(KeyWriter *writer) noexcept nogil:
    if writer.sub:
        writer.revision += 1
        writer.sub = 0

# A list of keys in a buffer: each is a u32 length followed by the bytes.
cdef inline void push_key(kv_buf *keys, kv_slice key) noexcept nogil:
    kv_put_u32(keys, <uint32_t>key.n)
    kv_put_bytes(keys, key.p, key.n)

cdef inline kv_slice next_key(const kv_buf *keys, size_t *at) noexcept nogil:
    cdef kv_slice key = kv_slice(keys.p + at[0] + 4, kv_load_u32(keys.p + at[0]))
    at[0] += 4 + key.n
    return key

cdef Code put_prepare(KeyWriter *writer, const PutReq *request) except CODE_RAISED nogil

cdef int write_put(
    KeyWriter *writer, const PutReq *request, RespHeader *header, kv_buf *out, bint sets_metadata=*
) except -1 nogil
cdef int64_t write_delete(
    KeyWriter *writer, const DeleteReq *request, RespHeader *header, kv_buf *out
) except -1 nogil
cdef int read_range(
    KeyWriter *writer, const RangeReq *request, RespHeader *header, kv_buf *out
) except -1 nogil

cdef int64_t delete_keys(KeyWriter *writer) except -1 nogil

cdef int read_value(KeyWriter *writer, const IndexEntry *entry, kv_slice *value) except -1 nogil

cdef Status find_lease(StoreTxn txn, int64_t lease) noexcept nogil
