"""Freeing: deletes the records that a compaction made invisible, one slice at a time.

machine.pyx runs each slice in its own write transaction, between batches. A pass scans TREE_REVS
from the cursor up to `limit`. That is the compact revision, or less while an older one is read.

    a record at r <= limit     its predecessor is deleted
    a tombstone at r < limit   is deleted too, with the key's entry if there is no newer version

A tombstone exactly at `limit` is kept, because a watch from that revision must see it. The next
pass therefore scans that revision again.

Invariants:
1. After a slice, reads at revisions >= x.freed find everything. x.freed never exceeds `limit`.
2. Freeing changes neither the state hash nor any response at a readable revision.
3. A pass takes time linear in the number of records, however many versions a key has.
4. Repeating a slice, after a crash for example, is harmless: missing records are skipped.

The applier decides when to run a slice, and tracks which revisions are still being read.
"""

from libc.stdint cimport uint8_t, uint32_t
from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_clear, kv_buf_trim, kv_put_bytes, kv_slice
from kvnode._core.mvcc.counts cimport counter_remove, counter_trim
from kvnode._core.mvcc.key_index cimport free_version
from kvnode._core.mvcc.records cimport (
    REC_KEY_BYTES, REC_TOMBSTONE, SCRATCH_KEEP, Record, check_memory, decode_record,
    decode_record_key, key_of_kv, must, record_key,
)
from kvnode._core.mvcc.writer cimport next_key, push_key
from kvnode._core.storage.store cimport TREE_REVS, Scan, scan_close, scan_next, scan_open

cdef enum:
    BYTES_PER_UNIT = 16384     # a large record counts as several


cdef bint freeing_pending(const Exec *x, uint64_t limit) noexcept nogil:
    if x.freed < limit or x.cursor_main < limit:
        return 1
    return x.cursor_main == limit and x.cursor_sub > 0


cdef int collect(Exec *x, uint64_t limit, uint64_t budget, kv_buf *found,
                 uint64_t *examined) except -1 nogil:
    """Advances the cursor and appends (Record, u32 key length, key) for each record to act on."""
    cdef uint8_t space[REC_KEY_BYTES]
    cdef kv_slice key = record_key(space, x.cursor_main, x.cursor_sub, 0)
    cdef Scan scan = scan_open(x.w.ops, x.w.txn, TREE_REVS, key)
    cdef uint64_t main, spent = 0
    cdef uint32_t sub, chunk
    cdef bint obsolete
    cdef Record rec
    while scan_next(&scan):
        must(decode_record_key(scan.key, &main, &sub, &chunk))
        if main > limit:
            break
        if chunk == 0:
            x.cursor_main = main
            x.cursor_sub = sub
            # Never pause at (limit, 0), because that position means "done".
            if spent >= budget and (main < limit or sub > 0):
                return must(scan_close(&scan))
            must(decode_record(scan.value, main, sub, &rec))
            examined[0] += RECORD_BYTES + (0 if rec.flags & REC_TOMBSTONE else rec.kv_bytes)
            obsolete = rec.flags & REC_TOMBSTONE != 0 and main < limit
            if obsolete or rec.prev_main:
                must(key_of_kv(rec.kv, &key))
                kv_put_bytes(found, &rec, sizeof(rec))
                push_key(found, key)
            # A freed tombstone may be the prev of a newer record, so reads must not reach it.
            x.freed = main + 1 if obsolete else main
        spent += 1 + scan.value.n // BYTES_PER_UNIT
    x.cursor_main = x.freed = limit
    x.cursor_sub = 0
    return must(scan_close(&scan))


cdef int64_t free_slice(Exec *x, uint64_t limit, uint64_t budget,
                        uint64_t *examined) except -1 nogil:
    cdef kv_buf *found = &x.w.keys
    cdef int64_t deleted = 0
    cdef size_t at = 0
    cdef bint removed
    cdef kv_slice key
    cdef Record rec
    if limit != x.pass_limit:
        # Tombstones exactly at the previous limit were kept, so scan that revision again.
        if x.cursor_main == x.pass_limit:
            x.cursor_sub = 0
        x.pass_limit = limit
    kv_buf_clear(found)
    collect(x, limit, budget, found, examined)
    check_memory(found.err)
    while at < found.n:
        memcpy(&rec, found.p + at, sizeof(rec))
        at += sizeof(rec)
        key = next_key(found, &at)
        deleted += free_version(x.w.ops, x.w.txn, key, &rec, limit, &removed)
        if removed:
            counter_remove(&x.w.counter, key)
    counter_trim(&x.w.counter, x.w.txn, x.freed)
    kv_buf_trim(found, SCRATCH_KEEP)
    return deleted
