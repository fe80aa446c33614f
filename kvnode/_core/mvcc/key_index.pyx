"""The key index: leads from a key to its latest revision, and back through its history.

The state machine and freeing change it. Range, Txn compares and the scrubber read it. The index is
stored in two trees, and nothing is cached.

TREE_KEYS: key -> entry. An entry is a packed Meta (key_index.pxd) of about 11 bytes, because every
flush rewrites most pages of this tree:

    u8 depth of the latest record | 0x40 for a tombstone | 0x80 with a lease
    varints: mod_main, mod_sub. A tombstone ends here.
    varints: mod_main - create, version, value_mark, and the lease if there is one

A key of up to 510 bytes is stored as it is. LMDB's limit is 511, so longer keys with the same first
510 bytes share a bucket. The bucket's key is that prefix plus 0x00, and its value is a list of
Metas, sorted by the full keys, which are read from the records. They are not packed, so that a
bucket can be bisected. A bucket sorts directly after the short key that equals its prefix, so
iterating yields all keys in byte order.

TREE_HIST: hash64(key) BE + main u64 BE + sub u32 BE (20 bytes) -> empty, for records of depth 0,
every 64th version of a key.

Example: "a" = "1" put at revision 2:  61 -> 01 02 00 00 01 02

Invariants:
1. A key has an entry from its first put until its last tombstone is freed.
2. An entry's (mod_main, mod_sub) is in TREE_REVS whenever a long key is looked up.
3. prev and depth continue across a tombstone, but restart if it was already freed. They may
   therefore differ between members, so no hash or response depends on them.
4. index_at reads at most HIST_STRIDE + HIST_AFTER + 1 records of the key, plus those of keys
   with an equal hash64.
"""

from libc.stdint cimport int64_t
from libc.string cimport memcmp, memcpy, memset

from kvnode._core.bytes.buf cimport (
    kv_buf, kv_buf_free, kv_buf_init, kv_get_u8, kv_get_varint, kv_load_be32, kv_load_be64,
    kv_put_bytes, kv_rd, kv_slice_cmp, kv_store_be32, kv_store_be64, kv_varint_write,
)
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.codec.kv_messages cimport kv_size
from kvnode._core.mvcc.records cimport (
    REC_CORRUPT, REC_NOMEM, REC_NONE, REC_OK, REC_TOMBSTONE, append_record, exists, key_of_kv, must,
    raise_for, read_head, read_record, record_chunks, record_key, required,
)
from kvnode._core.storage.store cimport (
    TREE_HIST, TREE_KEYS, TREE_REVS, Scan, scan_close, scan_next, scan_open,
)
from kvnode._core.storage.store_txn cimport ReadTxn, WriteTxn

cdef enum:
    ENTRY_TOMBSTONE = 0x40
    ENTRY_LEASE = 0x80
    ENTRY_BYTES_MAX = 49

    HIST_KEY_BYTES = 20
    HIST_AFTER = 8        # steps along prev before TREE_HIST is consulted

    ITER_DONE = 0
    ITER_SINGLE = 1
    ITER_RANGE = 2
    ITER_FROM = 3


cdef inline int meta_load(const uint8_t *p, Meta *m) noexcept nogil:
    memcpy(m, p, META_BYTES)
    if m.mod_main == 0 or (m.flags & ~META_TOMBSTONE) or m.depth >= HIST_STRIDE:
        return REC_CORRUPT
    return REC_OK


cdef inline int meta_decode(kv_slice value, Meta *m) noexcept nogil:
    cdef kv_rd r = kv_rd(value.p, value.p + value.n, False)
    cdef uint8_t head = kv_get_u8(&r)
    cdef uint64_t mark = 0
    memset(m, 0, sizeof(Meta))
    m.depth = head % HIST_STRIDE
    m.mod_main = kv_get_varint(&r)
    cdef uint64_t sub = kv_get_varint(&r)
    if head & ENTRY_TOMBSTONE:
        m.flags = META_TOMBSTONE
    else:
        m.create = m.mod_main - kv_get_varint(&r)
        m.version = kv_get_varint(&r)
        mark = kv_get_varint(&r)
    if head & ENTRY_LEASE:
        m.lease = kv_get_varint(&r)
    m.mod_sub = <uint32_t>sub
    m.value_mark = <uint16_t>mark
    if r.bad or r.p != r.end or m.mod_main == 0 or m.mod_sub != sub or m.value_mark != mark:
        return REC_CORRUPT
    return REC_OK


cdef kv_slice meta_encode(uint8_t *space, const Meta *m) noexcept nogil:
    """Builds an entry in `space` (ENTRY_BYTES_MAX)."""
    cdef uint8_t *p = kv_varint_write(kv_varint_write(space + 1, m.mod_main), m.mod_sub)
    space[0] = m.depth
    if m.flags & META_TOMBSTONE:
        space[0] |= ENTRY_TOMBSTONE
    else:
        p = kv_varint_write(p, m.mod_main - m.create)
        p = kv_varint_write(p, m.version)
        p = kv_varint_write(p, m.value_mark)
    if m.lease:
        space[0] |= ENTRY_LEASE
        p = kv_varint_write(p, m.lease)
    return kv_slice(space, p - space)


# --- buckets of long keys -----------------------------------------------------------------------

cdef inline kv_slice bucket_key(uint8_t *space, kv_slice key) noexcept nogil:
    memcpy(space, key.p, SHORT_KEY_MAX)
    space[SHORT_KEY_MAX] = 0
    return kv_slice(space, BUCKET_KEY_BYTES)


cdef int bucket_entry(const kv_store *ops, void *txn, const uint8_t *p, Meta *m,
                      kv_slice *key) noexcept nogil:
    """Loads the entry at `p`, and its full key from its record."""
    cdef Record rec
    cdef int rc = (meta_load(p, m) or read_head(ops, txn, m.mod_main, m.mod_sub, &rec)
                   or key_of_kv(rec.kv, key))
    return REC_CORRUPT if rc == REC_OK and key.n <= SHORT_KEY_MAX else required(rc)


cdef int bucket_find(const kv_store *ops, void *txn, kv_slice bucket, kv_slice key,
                     size_t *at) noexcept nogil:
    """Sets *at to the offset of the key's entry (REC_OK), or to where it belongs (REC_NONE)."""
    cdef size_t low = 0, high = bucket.n // META_BYTES, mid
    cdef kv_slice other
    cdef Meta m
    cdef int rc, order
    if bucket.n == 0 or bucket.n % META_BYTES:
        return REC_CORRUPT
    while low < high:
        mid = (low + high) // 2
        rc = bucket_entry(ops, txn, bucket.p + mid * META_BYTES, &m, &other)
        if rc != REC_OK:
            return rc
        order = kv_slice_cmp(other, key)
        if order == 0:
            at[0] = mid * META_BYTES
            return REC_OK
        if order < 0:
            low = mid + 1
        else:
            high = mid
    at[0] = low * META_BYTES
    return REC_NONE


cdef int bucket_get(const kv_store *ops, void *txn, kv_slice key, Meta *meta) noexcept nogil:
    cdef uint8_t space[BUCKET_KEY_BYTES]
    cdef kv_slice bucket
    cdef size_t at
    return (ops.get(txn, TREE_KEYS, bucket_key(space, key), &bucket)
            or bucket_find(ops, txn, bucket, key, &at) or meta_load(bucket.p + at, meta))


cdef int bucket_write(const kv_store *ops, void *txn, kv_slice key, const Meta *m) noexcept nogil:
    """Inserts or replaces the entry of a long key, or removes it if `m` is NULL."""
    cdef uint8_t space[BUCKET_KEY_BYTES]
    cdef kv_slice name = bucket_key(space, key), bucket = kv_slice(&space[0], 0)
    cdef kv_buf changed
    cdef size_t at = 0
    cdef int rc = ops.get(txn, TREE_KEYS, name, &bucket) or bucket_find(ops, txn, bucket, key, &at)
    if rc != REC_OK and rc != REC_NONE:
        return rc
    cdef size_t rest = at + META_BYTES if rc == REC_OK else at
    kv_buf_init(&changed)
    kv_put_bytes(&changed, bucket.p, at)
    if m != NULL:
        kv_put_bytes(&changed, m, META_BYTES)
    kv_put_bytes(&changed, bucket.p + rest, bucket.n - rest)
    if changed.err:
        rc = REC_NOMEM
    elif changed.n:
        rc = ops.put(txn, TREE_KEYS, name, kv_slice(changed.p, changed.n))
    else:
        rc = ops.delete(txn, TREE_KEYS, name)
    kv_buf_free(&changed)
    return rc


# --- entries ------------------------------------------------------------------------------------

cdef int index_get(const kv_store *ops, void *txn, kv_slice key, Meta *meta) noexcept nogil:
    cdef kv_slice value
    if key.n > SHORT_KEY_MAX:
        return bucket_get(ops, txn, key, meta)
    return ops.get(txn, TREE_KEYS, key, &value) or meta_decode(value, meta)


cdef int index_write(const kv_store *ops, void *txn, kv_slice key, const Meta *m) noexcept nogil:
    cdef uint8_t space[ENTRY_BYTES_MAX]
    if key.n > SHORT_KEY_MAX:
        return bucket_write(ops, txn, key, m)
    return ops.put(txn, TREE_KEYS, key, meta_encode(space, m))


cdef int index_remove(const kv_store *ops, void *txn, kv_slice key) noexcept nogil:
    if key.n > SHORT_KEY_MAX:
        return bucket_write(ops, txn, key, NULL)
    return ops.delete(txn, TREE_KEYS, key)


cdef size_t meta_kv_bytes(size_t key_n, const Meta *m) noexcept nogil:
    cdef KeyValue kv
    if m.value_mark == 0:
        return 0
    kv.key.n = key_n
    kv.create_revision = <int64_t>m.create
    kv.mod_revision = <int64_t>m.mod_main
    kv.version = <int64_t>m.version
    kv.value.n = m.value_mark - 1
    kv.lease = <int64_t>m.lease
    return kv_size(&kv)


cdef bint follow(const Meta *old, bint tombstone, Meta *new) except -1 nogil:
    """Turns *new from a first version into the successor of *old. False: nothing to delete."""
    if old.mod_main > new.mod_main or (old.mod_main == new.mod_main
                                       and old.mod_sub >= new.mod_sub):
        raise_for(REC_CORRUPT)              # a key's revisions only grow
    new.depth = (old.depth + 1) % HIST_STRIDE
    if tombstone:
        new.flags = META_TOMBSTONE
        new.create = new.version = new.lease = new.value_mark = 0
    elif meta_live(old):
        new.create = old.create
        new.version = old.version + 1
    return meta_live(old) or not tombstone


cdef bint index_upsert(const kv_store *ops, void *txn, const KeyValue *kv, uint32_t sub,
                       bint tombstone, Meta *old, Meta *new) except -1 nogil:
    """Updates the index for write_version."""
    memset(old, 0, sizeof(Meta))
    new[0] = Meta(mod_main=kv.mod_revision, create=kv.mod_revision, version=1, lease=kv.lease,
                  mod_sub=sub, flags=0, depth=1, value_mark=value_mark(kv.value.n))
    if kv.key.n == 0 and tombstone:
        return False
    exists(index_get(ops, txn, kv.key, old))
    if not follow(old, tombstone, new):
        return False
    must(index_write(ops, txn, kv.key, new))
    return True


# --- writing and freeing versions ---------------------------------------------------------------

cdef bint write_version(const kv_store *ops, void *txn, KeyValue *kv, uint32_t sub, bint tombstone,
                        Meta *old, uint32_t *crc) except -1 nogil:
    cdef Meta new
    if not index_upsert(ops, txn, kv, sub, tombstone, old, &new):
        return False
    kv.create_revision = new.create
    kv.version = new.version
    must(append_record(ops, txn, new.mod_main, sub, REC_TOMBSTONE if tombstone else 0, new.depth,
                       old.mod_main, old.mod_sub, kv, crc))
    if new.depth == 0:
        must(hist_put(ops, txn, kv.key, new.mod_main, sub))
    return True


cdef int delete_record(const kv_store *ops, void *txn, kv_slice key, uint64_t main,
                       uint32_t sub) except -1 nogil:
    """Deletes a record's chunks and its history entry, unless the record is already gone."""
    cdef uint8_t space[HIST_KEY_BYTES]
    cdef Record rec
    cdef uint32_t chunk
    if exists(read_head(ops, txn, main, sub, &rec)):
        for chunk in range(record_chunks(&rec)):
            must(ops.delete(txn, TREE_REVS, record_key(space, main, sub, chunk)))
        if rec.depth == 0:
            exists(ops.delete(txn, TREE_HIST, hist_key(space, key, main, sub)))


cdef int free_version(const kv_store *ops, void *txn, kv_slice key, const Record *rec,
                      uint64_t limit, bint *removed) except -1 nogil:
    cdef bint obsolete = rec.flags & REC_TOMBSTONE != 0 and rec.main < limit
    cdef Meta m
    removed[0] = False
    if rec.prev_main:
        delete_record(ops, txn, key, rec.prev_main, rec.prev_sub)
    if obsolete:
        # The entry must be removed before its record (invariant 2).
        if exists(index_get(ops, txn, key, &m)) and m.mod_main == rec.main and m.mod_sub == rec.sub:
            must(index_remove(ops, txn, key))
            removed[0] = True
        delete_record(ops, txn, key, rec.main, rec.sub)
    return (rec.prev_main != 0) + obsolete


# --- history ------------------------------------------------------------------------------------

cdef uint64_t hash64(kv_slice key) noexcept nogil:
    # FNV-1a with murmur3's finalizer. It is part of the disk format and must never change. A
    # collision only costs an extra step when reading an old revision.
    cdef uint64_t h = 0xCBF29CE484222325u
    cdef size_t i
    for i in range(key.n):
        h = (h ^ key.p[i]) * <uint64_t>0x100000001B3u
    h = (h ^ (h >> 33)) * <uint64_t>0xFF51AFD7ED558CCDu
    h = (h ^ (h >> 33)) * <uint64_t>0xC4CEB9FE1A85EC53u
    return h ^ (h >> 33)


cdef kv_slice hist_key(uint8_t *space, kv_slice key, uint64_t main, uint32_t sub) noexcept nogil:
    kv_store_be64(space, hash64(key))
    kv_store_be64(space + 8, main)
    kv_store_be32(space + 16, sub)
    return kv_slice(space, HIST_KEY_BYTES)


cdef int hist_put(const kv_store *ops, void *txn, kv_slice key, uint64_t main,
                  uint32_t sub) noexcept nogil:
    cdef uint8_t space[HIST_KEY_BYTES]
    return ops.put(txn, TREE_HIST, hist_key(space, key, main, sub), kv_slice(&space[0], 0))


cdef int hist_skip(const kv_store *ops, void *txn, kv_slice key, uint64_t at, uint64_t *main,
                   uint32_t *sub, uint32_t *steps) noexcept nogil:
    """Moves (*main, *sub) back to the key's first version after `at` in TREE_HIST, if any."""
    cdef uint8_t space[HIST_KEY_BYTES]
    cdef Scan scan = scan_open(ops, txn, TREE_HIST, hist_key(space, key, at + 1, 0))
    cdef kv_slice other
    cdef Record rec
    cdef int rc = REC_OK
    while rc == REC_OK and scan_next(&scan):
        if scan.key.n != HIST_KEY_BYTES:
            rc = REC_CORRUPT
            break
        if memcmp(scan.key.p, space, 8) != 0 or kv_load_be64(scan.key.p + 8) >= main[0]:
            break
        steps[0] += 1
        rc = (read_head(ops, txn, kv_load_be64(scan.key.p + 8), kv_load_be32(scan.key.p + 16), &rec)
              or key_of_kv(rec.kv, &other))
        if rc == REC_OK and kv_slice_cmp(other, key) == 0:
            main[0] = rec.main
            sub[0] = rec.sub
            break
    return scan_close(&scan) or required(rc)


cdef int index_at(const kv_store *ops, void *txn, kv_slice key, const Meta *meta, uint64_t at,
                  uint64_t floor, uint64_t *main, uint32_t *sub, uint32_t *steps) noexcept nogil:
    cdef Record rec
    cdef uint32_t hops = 0
    cdef int rc
    main[0] = meta.mod_main
    sub[0] = meta.mod_sub
    if meta.mod_main <= at:
        return REC_NONE if meta.flags & META_TOMBSTONE else REC_OK
    while main[0] > at:
        rc = hist_skip(ops, txn, key, at, main, sub, steps) if hops == HIST_AFTER else REC_OK
        rc = rc or read_head(ops, txn, main[0], sub[0], &rec)
        if rc != REC_OK:
            return required(rc)
        main[0] = rec.prev_main
        sub[0] = rec.prev_sub
        hops += 1
        steps[0] += 1
    if main[0] == 0:
        return REC_NONE
    steps[0] += 1
    rc = read_head(ops, txn, main[0], sub[0], &rec)
    if rc == REC_OK and rec.flags & REC_TOMBSTONE:
        return REC_NONE
    # Only a tombstone at or below the floor may have been freed.
    return required(rc) if main[0] > floor else rc


# --- iteration ----------------------------------------------------------------------------------

cdef void iter_init(IndexIter *it, const kv_store *ops, void *txn, kv_slice start,
                    kv_slice end) noexcept nogil:
    it.ops = ops
    it.txn = txn
    it.cursor = NULL
    it.key = it.start = start
    it.end = end
    it.bucket.n = 0
    if end.n == 0:
        it.mode = ITER_SINGLE
    elif end.n == 1 and end.p[0] == 0:
        it.mode = ITER_FROM
    else:
        it.mode = ITER_RANGE if kv_slice_cmp(start, end) < 0 else ITER_DONE


cdef void iter_close(IndexIter *it) noexcept nogil:
    if it.cursor != NULL:
        it.ops.cursor_close(it.cursor)


cdef int iter_seek(IndexIter *it, kv_slice *k, kv_slice *v) noexcept nogil:
    """Opens and positions the cursor. If `start` is inside a bucket, *v is the rest of it."""
    cdef uint8_t space[BUCKET_KEY_BYTES]
    cdef bint is_long = it.start.n > SHORT_KEY_MAX
    cdef kv_slice name = bucket_key(space, it.start) if is_long else it.start
    cdef size_t at
    cdef int rc = (it.ops.cursor_open(it.txn, TREE_KEYS, &it.cursor)
                   or it.ops.cursor_seek(it.cursor, name, k, v))
    if rc != REC_OK or not is_long or kv_slice_cmp(k[0], name) != 0:
        return rc
    rc = bucket_find(it.ops, it.txn, v[0], it.start, &at)
    if rc != REC_OK and rc != REC_NONE:
        return rc
    v.p += at
    v.n -= at
    return REC_OK if v.n else it.ops.cursor_next(it.cursor, k, v)


cdef int iter_next(IndexIter *it) noexcept nogil:
    cdef kv_slice v
    cdef int rc = REC_OK
    if it.mode == ITER_SINGLE:
        it.mode = ITER_DONE
        return index_get(it.ops, it.txn, it.start, &it.meta)
    if it.mode == ITER_DONE:
        return REC_NONE
    if it.bucket.n == 0:
        rc = it.ops.cursor_next(it.cursor, &it.key, &v) if it.cursor else iter_seek(it, &it.key, &v)
        if rc != REC_OK:
            return rc
        if it.key.n != BUCKET_KEY_BYTES:
            rc = meta_decode(v, &it.meta)
        elif v.n == 0 or v.n % META_BYTES:
            return REC_CORRUPT
        else:
            it.bucket = v
    if it.bucket.n:
        rc = bucket_entry(it.ops, it.txn, it.bucket.p, &it.meta, &it.key)
        it.bucket.p += META_BYTES
        it.bucket.n -= META_BYTES
    if rc == REC_OK and it.mode == ITER_RANGE and kv_slice_cmp(it.key, it.end) >= 0:
        return REC_NONE
    return rc


# --- for tests and benchmarks -------------------------------------------------------------------

cdef tuple as_tuple(const Meta *m):
    return (m.mod_main, m.mod_sub, m.create, m.version, m.lease,
            bool(m.flags & META_TOMBSTONE), m.depth)


def get(ReadTxn txn not None, bytes key not None):
    """Returns the key's entry (main, sub, create, version, lease, tombstone, depth), or None."""
    cdef Meta m
    return as_tuple(&m) if exists(index_get(txn.ops, txn.txn, slice_of(key), &m)) else None


def at(ReadTxn txn not None, bytes key not None, uint64_t revision, uint64_t floor=0):
    """Returns ((main, sub) or None, steps) for the key's record that is visible at `revision`."""
    cdef Meta m
    cdef uint64_t main
    cdef uint32_t sub, steps = 0
    rc = (index_get(txn.ops, txn.txn, slice_of(key), &m)
          or index_at(txn.ops, txn.txn, slice_of(key), &m, revision, floor, &main, &sub, &steps))
    return ((main, sub), steps) if exists(rc) else (None, steps)


def scan(ReadTxn txn not None, bytes start not None, bytes end not None):
    """Returns [(key, entry)] for a range; see IndexIter."""
    cdef IndexIter it
    cdef list out = []
    iter_init(&it, txn.ops, txn.txn, slice_of(start), slice_of(end))
    while exists(iter_next(&it)):
        out.append((bytes_of(it.key), as_tuple(&it.meta)))
    iter_close(&it)
    return out


def read(ReadTxn txn not None, uint64_t main, uint32_t sub=0):
    """Returns a record as (flags, depth, prev_main, prev_sub, KeyValue message), or None."""
    cdef Record rec
    cdef kv_buf buf
    kv_buf_init(&buf)
    try:
        if not exists(read_record(txn.ops, txn.txn, main, sub, &rec, &buf)):
            return None
        return rec.flags, rec.depth, rec.prev_main, rec.prev_sub, bytes_of(rec.kv)
    finally:
        kv_buf_free(&buf)


def write(WriteTxn txn not None, uint64_t main, uint32_t sub, bytes key not None, bytes value,
          uint64_t lease=0):
    """Puts `key`, or deletes it if `value` is None. Returns the new record's CRC, or None."""
    cdef KeyValue kv = KeyValue(slice_of(key), 0, main, 0, kv_slice(NULL, 0), 0)
    cdef uint32_t crc
    cdef Meta old
    if value is not None:
        kv.value = slice_of(value)
        kv.lease = lease
    return crc if write_version(txn.ops, txn.txn, &kv, sub, value is None, &old, &crc) else None


def write_all(WriteTxn txn not None, uint64_t main, list keys not None, bytes value not None):
    """Puts each key at its own revision, starting at `main`."""
    cdef KeyValue kv = KeyValue(kv_slice(NULL, 0), 0, main, 0, slice_of(value), 0)
    cdef Meta old
    cdef uint32_t crc
    for key in keys:
        kv.key = slice_of(key)
        write_version(txn.ops, txn.txn, &kv, 0, False, &old, &crc)
        kv.mod_revision += 1


def free(WriteTxn txn not None, uint64_t main, uint32_t sub, uint64_t compacted):
    """Calls free_version for the record (main, sub), if it exists. Returns *removed."""
    cdef bint removed = False
    cdef Record rec
    cdef kv_slice key
    if exists(read_head(txn.ops, txn.txn, main, sub, &rec) or key_of_kv(rec.kv, &key)):
        copy = bytes_of(key)
        free_version(txn.ops, txn.txn, slice_of(copy), &rec, compacted, &removed)
    return removed
