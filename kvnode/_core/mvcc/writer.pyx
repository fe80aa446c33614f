"""Executes single operations (Put, DeleteRange, Range) and maintains the state hash.

requests.pyx and txn_executor.pyx call it inside the apply loop's write transaction.

The state hash is a u64. Each record and event is folded in by its CRC:

    hash = rotl64(hash ^ crc, 23) * 0x9E3779B97F4A7C15

For a record, the CRC covers its content rather than its stored form: these 48 bytes, key, value.

    0  u64 main revision     12 u32 1 for a tombstone    24 u64 version      40 u32 key length
    8  u32 sub revision      16 u64 create revision      32 u64 lease        44 u32 value length

Stamps, compactions, sessions, alarms and so on are events. Their CRC covers a tag and three
numbers, all u64, followed by bytes that depend on the tag.

Invariants:
1. A record's prev points to the key's latest stored record, even to a compacted tombstone. So a
   read that started before a compaction can still follow the chain. The price is that prev and
   depth may differ between members, so the hash does not cover them.
2. The sub-revisions of a revision are 0, 1, 2... in the order of writing.
3. A write is never refused. Callers check first, so only the store can fail.
4. Every write keeps TREE_LEASE_KEYS consistent with the record's lease (leases.pyx).
5. All records of a revision have the same stamp. A request that writes nothing stores no author.
"""

from libc.string cimport memset

from kvnode._core.bytes.buf cimport (
    kv_buf_clear, kv_buf_free, kv_buf_trim, kv_store_u32, kv_store_u64,
)
from kvnode._core.bytes.crc cimport kv_crc32c, kv_crc_init
from kvnode._core.codec.kv_messages cimport (
    KeyValue, add_prev_kv, decode_kv, put_delete_response, put_put_response,
)
from kvnode._core.mvcc.eras cimport eras_add, eras_next
from kvnode._core.mvcc.gaps cimport gaps_clear, gaps_remove
from kvnode._core.mvcc.lease_keys cimport lease_attach, lease_detach
from kvnode._core.mvcc.counts cimport (
    Position, Tally, counter_add, counter_flush, counter_free, counter_init,
)
from kvnode._core.mvcc.key_index cimport (
    IndexIter, index_get, iter_close, iter_init, iter_next, iter_use_gaps, meta_live, write_version,
)
from kvnode._core.mvcc.ranges cimport range_execute
from kvnode._core.mvcc.records cimport (
    REC_CORRUPT, REC_TOMBSTONE, SCRATCH_KEEP, Record, check_memory, exists, id_key, must, raise_for,
    read_record,
)
from kvnode._core.mvcc.stamps cimport number_author, number_user
from kvnode._core.shared.codes cimport CODE_KEY_NOT_FOUND, CODE_LEASE_NOT_FOUND, CODE_OK
from kvnode._core.storage.store cimport TREE_LEASES

kv_crc_init()


cdef void writer_init(Writer *w, const kv_store *ops) noexcept nogil:
    memset(w, 0, sizeof(Writer))
    w.ops = ops
    w.revision = 1
    w.compacted = -1
    counter_init(&w.counter, ops)


cdef void writer_free(Writer *w) noexcept nogil:
    counter_free(&w.counter)
    gaps_clear(&w.gaps)
    kv_buf_free(&w.keys)
    kv_buf_free(&w.value)
    kv_buf_free(&w.prevs)


# --- state hash -----------------------------------------------------------------------------------

cdef void fold(uint64_t *state_hash, uint32_t crc) noexcept nogil:
    cdef uint64_t mixed = state_hash[0] ^ crc
    state_hash[0] = ((mixed << 23) | (mixed >> 41)) * <uint64_t>0x9E3779B97F4A7C15u


cdef void fold_event(uint64_t *state_hash, uint64_t tag, uint64_t a, uint64_t b, uint64_t c,
                     const uint8_t *tail, size_t n) noexcept nogil:
    cdef uint64_t[4] head = [tag, a, b, c]
    cdef uint32_t crc = kv_crc32c(0, head, sizeof(head))
    fold(state_hash, kv_crc32c(crc, tail, n) if n else crc)


cdef inline void fold_record(Writer *w, const KeyValue *kv, bint tombstone) noexcept nogil:
    cdef uint8_t head[48]
    cdef uint32_t crc
    kv_store_u64(head, <uint64_t>kv.mod_revision)
    kv_store_u32(head + 8, w.sub)
    kv_store_u32(head + 12, tombstone)
    kv_store_u64(head + 16, <uint64_t>kv.create_revision)
    kv_store_u64(head + 24, <uint64_t>kv.version)
    kv_store_u64(head + 32, <uint64_t>kv.lease)
    kv_store_u32(head + 40, <uint32_t>kv.key.n)
    kv_store_u32(head + 44, <uint32_t>kv.value.n)
    crc = kv_crc32c(0, head, 48)
    crc = kv_crc32c(crc, kv.key.p, kv.key.n)
    if kv.value.n:
        crc = kv_crc32c(crc, kv.value.p, kv.value.n)
    fold(&w.hash, crc)


# --- reading --------------------------------------------------------------------------------------

cdef void writer_scan(Writer *w, IndexIter *it, kv_slice start, kv_slice end) noexcept nogil:
    iter_init(it, w.ops, w.txn, start, end)
    iter_use_gaps(it, writer_gaps(w))


cdef int read_entry(Writer *w, const Meta *meta, kv_slice *message) except -1 nogil:
    """Reads a live key's KeyValue. It points into the store, or into w.value if chunked."""
    cdef Record rec
    must(read_record(w.ops, w.txn, meta.mod_main, meta.mod_sub, &rec, &w.value))
    if rec.flags & REC_TOMBSTONE or not meta_live(meta):
        raise_for(REC_CORRUPT)
    message[0] = rec.kv


cdef int read_value(Writer *w, const Meta *meta, kv_slice *value) except -1 nogil:
    cdef kv_slice message
    cdef KeyValue kv
    read_entry(w, meta, &message)
    if decode_kv(message.p, message.n, &kv) != CODE_OK:
        raise_for(REC_CORRUPT)
    value[0] = kv.value


cdef int read_range(Writer *w, const RangeReq *r, RespHeader *h, kv_buf *out) except -1 nogil:
    cdef int code
    if out != NULL:
        if r.range_end.n:
            counter_flush(&w.counter, w.txn)
        h.revision = writer_seen(w)
        must(range_execute(w.ops, w.txn, r, h.revision, w.compacted, max(w.compacted, 0), h,
                           writer_gaps(w), &w.value, out, &code))
        if code != CODE_OK:
            raise_for(REC_CORRUPT)          # the caller has checked the revision


cdef int find_lease(const kv_store *ops, void *txn, int64_t lease) noexcept nogil:
    cdef uint8_t space[8]
    cdef kv_slice value
    return ops.get(txn, TREE_LEASES, id_key(space, lease), &value)


# --- writing --------------------------------------------------------------------------------------

cdef int stamp_revision(Writer *w) except -1 nogil:
    """Makes the stamp of a new revision from the signature."""
    cdef const Signature *s = &w.signature
    cdef Stamp *stamp = &w.stamp
    if not (s.user and exists(number_user(&w.authors, w.ops, w.txn, s.user, &stamp.author))):
        stamp.author = 0
        if s.author.n:
            must(number_author(&w.authors, w.ops, w.txn, s.author.p[0],
                               kv_slice(s.author.p + 1, s.author.n - 1), &stamp.author))
    stamp.time_ms = eras_next(&w.eras, s.clock_ms)
    stamp.has_message = s.message.n != 0
    eras_add(&w.eras, w.revision + 1, stamp.time_ms, w.compacted)
    if stamp.time_ms or stamp.author or stamp.has_message:
        fold_event(&w.hash, EVENT_STAMP, stamp.time_ms, stamp.author, 0, s.message.p, s.message.n)


cdef bint write_key(Writer *w, KeyValue *kv, bint tombstone, Meta *old) except -1 nogil:
    """Calls write_version, then updates the counts, the lease's keys and the state hash."""
    cdef uint32_t crc
    if w.sub == 0:
        if tombstone and not (exists(index_get(w.ops, w.txn, kv.key, old)) and meta_live(old)):
            return False
        stamp_revision(w)
    if not write_version(w.ops, w.txn, kv, w.sub, tombstone, &w.stamp, old, &crc):
        return False
    if not meta_live(old):
        gaps_remove(&w.gaps, kv.key)
    if tombstone or not meta_live(old):
        counter_add(&w.counter, w.txn, kv.key, Position(kv.mod_revision, w.sub),
                    Tally(-1 if tombstone else 1, 1 if old.mod_main == 0 else 0))
    if old.lease:
        must(lease_detach(w.ops, w.txn, old.lease, old.mod_main, old.mod_sub))
    if kv.lease:
        must(lease_attach(w.ops, w.txn, kv.lease, kv.mod_revision, w.sub))
    fold_record(w, kv, tombstone)
    w.sub += 1
    return True


cdef int put_prepare(Writer *w, const PutReq *r) except -1 nogil:
    cdef Meta meta
    if r.lease and not exists(find_lease(w.ops, w.txn, r.lease)):
        return CODE_LEASE_NOT_FOUND
    if r.ignore_value or r.ignore_lease:
        if not exists(index_get(w.ops, w.txn, r.key, &meta)) or not meta_live(&meta):
            return CODE_KEY_NOT_FOUND
    return CODE_OK


cdef int keep_old(Writer *w, const PutReq *r, KeyValue *kv) except -1 nogil:
    """Fills in the key's current value or lease, for ignore_value and ignore_lease."""
    cdef kv_slice value
    cdef Meta meta
    must(index_get(w.ops, w.txn, r.key, &meta))
    kv_buf_clear(&w.value)
    read_value(w, &meta, &value)
    if r.ignore_lease:
        kv.lease = meta.lease
    if r.ignore_value:
        if w.value.n == 0:                  # the value is in the store, which is about to change
            kv_put_bytes(&w.value, value.p, value.n)
            check_memory(w.value.err)
            value.p = w.value.p
        kv.value = value


cdef int write_put(Writer *w, const PutReq *r, RespHeader *h, kv_buf *out) except -1 nogil:
    cdef KeyValue kv = KeyValue(key=r.key, create_revision=0, mod_revision=w.revision + 1, version=0, value=r.value, lease=r.lease)
    cdef kv_slice prev = kv_slice(NULL, 0)
    cdef Meta old
    if r.ignore_value or r.ignore_lease:
        keep_old(w, r, &kv)
    write_key(w, &kv, False, &old)
    w.puts += 1
    w.put_bytes += kv.key.n + kv.value.n
    if out != NULL:
        if r.prev_kv and meta_live(&old):
            read_entry(w, &old, &prev)
        h.revision = writer_seen(w)
        put_put_response(out, h, prev)


cdef bint delete_key(Writer *w, kv_slice key, Meta *old) except -1 nogil:
    """Writes a tombstone if the key is live, and returns whether it was."""
    cdef KeyValue kv = KeyValue(key=key, create_revision=0, mod_revision=w.revision + 1, version=0, value=kv_slice(NULL, 0), lease=0)
    cdef bint deleted = write_key(w, &kv, True, old)
    if deleted:
        w.deletes += 1
    return deleted


cdef int64_t delete_keys(Writer *w) except -1 nogil:
    cdef uint32_t before = w.sub
    cdef size_t at = 0
    cdef Meta old
    check_memory(w.keys.err)
    while at < w.keys.n:
        if not delete_key(w, next_key(&w.keys, &at), &old):
            raise_for(REC_CORRUPT)
    kv_buf_trim(&w.keys, SCRATCH_KEEP)
    return w.sub - before


cdef int add_prev(Writer *w, const Meta *meta) except -1 nogil:
    cdef kv_slice message
    read_entry(w, meta, &message)
    add_prev_kv(&w.prevs, message)
    check_memory(w.prevs.err)


cdef int64_t write_delete(Writer *w, const DeleteReq *r, RespHeader *h,
                          kv_buf *out) except -1 nogil:
    cdef bint with_prev = r.prev_kv and out != NULL
    cdef int64_t deleted
    cdef IndexIter it
    cdef Meta old
    if r.range_end.n == 0:
        deleted = 1 if delete_key(w, r.key, &old) else 0
        if deleted and with_prev:
            add_prev(w, &old)
    else:
        kv_buf_clear(&w.keys)
        writer_scan(w, &it, r.key, r.range_end)
        while exists(iter_next(&it)):
            if meta_live(&it.meta):
                push_key(&w.keys, it.key)
                if with_prev:
                    add_prev(w, &it.meta)
        iter_close(&it)
        deleted = delete_keys(w)
    if out != NULL:
        h.revision = writer_seen(w)
        put_delete_response(out, h, deleted, w.prevs.p, w.prevs.n)
    kv_buf_trim(&w.prevs, SCRATCH_KEEP)
    return deleted
