"""Bounds the work of a request in the log, and the bytes that it may store.

requests.pyx and txn_executor.pyx measure and charge each operation before the first write, so a
refused request has no effect. docs/design/bounds.md explains the design.

Invariants:
1. Costs count keys and logical bytes. They never depend on pages, on freeing, or on which member
   responds. So every member and every replay reaches the same verdict.
2. The most expensive operation of a request is free. One operation may cover a store of any size.
   Patterns, sorting by value, reading old revisions and a batch without writes are never free.
3. An exhausted budget stays exhausted until the request ends.
"""

from libc.stdint cimport INT64_MAX, uint32_t

from kvnode._core.codec.kv_messages cimport SORT_BY_KEY, SORT_BY_VALUE, SORT_DESCEND
from kvnode._core.mvcc.key_index cimport (
    Meta, index_at, index_get, iter_close, iter_next, meta_kv_bytes,
)
from kvnode._core.mvcc.ranges cimport has_filters
from kvnode._core.mvcc.records cimport Record, exists, must, read_head
from kvnode._core.mvcc.writer cimport put_prepare, writer_scan
from kvnode._core.shared.codes cimport CODE_NO_SPACE, CODE_OK, CODE_TOO_MUCH_WORK


cdef void reset_work(Budget *b) noexcept nogil:
    b.work = b.largest = 0
    b.shared = b.writeless = False


cdef int charge_work(Budget *b, uint64_t work) noexcept nogil:
    if not is_readers_batch(b):
        b.largest = max(b.largest, work)
    return charge_fully(b, work)


cdef int charge_fully(Budget *b, uint64_t work) noexcept nogil:
    b.work += work
    return CODE_TOO_MUCH_WORK if exhausted(b) else CODE_OK


cdef int charge_space(Budget *b, uint64_t size) noexcept nogil:
    if size == 0 or b.work_max == 0:
        return CODE_OK
    if b.stored_max and b.stored + size > b.stored_max:
        return CODE_NO_SPACE
    b.stored += size
    return CODE_OK


cdef int64_t size_at(Writer *w, kv_slice key, const Meta *meta, uint64_t revision) except -1 nogil:
    """Returns the size of the key's KeyValue message at `revision`, or 0 if it had none."""
    cdef uint64_t main
    cdef uint32_t sub, steps = 0
    cdef Record rec
    if not exists(index_at(w.ops, w.txn, key, meta, revision, max(w.compacted, 0), &main, &sub,
                           &steps)):
        return 0
    if meta.mod_main <= revision and meta.size_code:
        return meta_kv_bytes(key.n, meta)
    must(read_head(w.ops, w.txn, main, sub, &rec))
    return rec.kv_bytes


cdef int measure_put(Writer *w, const PutReq *r, PutCost *cost) except -1 nogil:
    cdef uint64_t old = 0
    cdef Meta meta
    cost.work = 0
    if r.ignore_value or r.ignore_lease or r.prev_kv:
        if exists(index_get(w.ops, w.txn, r.key, &meta)):
            old = size_at(w, r.key, &meta, w.revision)
        cost.work = read_cost(old)
    cdef uint64_t size = old if r.ignore_value else r.key.n + r.value.n
    cost.work += write_cost(size)
    cost.stored = RECORD_OVERHEAD_BYTES + size


cdef int admit_put(Writer *w, Budget *b, const PutReq *r, uint64_t *stored) except -1 nogil:
    cdef PutCost cost
    cdef int code = put_prepare(w, r)
    if code != CODE_OK:
        return code
    measure_put(w, r, &cost)
    stored[0] += cost.stored
    return charge_work(b, cost.work)


cdef int64_t delete_cost(Writer *w, const DeleteReq *r) except -1 nogil:
    cdef uint64_t work = start_cost(r.range_end)
    cdef IndexIter it
    writer_scan(w, &it, r.key, r.range_end)
    while exists(iter_next(&it)):
        work += step_cost(&it, w.compacted)
        if meta_live(&it.meta):
            work += write_cost(it.key.n)
            if r.prev_kv:
                work += read_cost(size_at(w, it.key, &it.meta, w.revision))
    iter_close(&it)
    return work


cdef int64_t records_read_max(const RangeReq *r) noexcept nogil:
    """Returns how many records a Range reads at most. They are those of its first keys."""
    if r.count_only:
        return 0
    if r.sort_target != SORT_BY_KEY or r.sort_order == SORT_DESCEND or has_filters(r):
        return INT64_MAX
    if r.keys_only and not r.stamps:
        return 0
    return r.limit if r.limit > 0 else INT64_MAX


cdef int64_t range_cost(Writer *w, const RangeReq *r, uint64_t work_max) except -1 nogil:
    cdef uint64_t size, work = start_cost(r.range_end)
    cdef uint64_t revision = r.revision if r.revision > 0 else w.revision
    cdef uint64_t reads = READS_PER_SORTED_VALUE if r.sort_target == SORT_BY_VALUE else 1
    cdef int64_t records_left = records_read_max(r)
    cdef IndexIter it
    writer_scan(w, &it, r.key, r.range_end)
    while (work_max == 0 or work <= work_max) and exists(iter_next(&it)):
        work += step_cost(&it, w.compacted)
        if it.meta.mod_main > revision:
            work += COST_HISTORY
        size = size_at(w, it.key, &it.meta, revision) if records_left else 0
        if size:
            records_left -= 1
            work += reads * read_cost(size) + (COST_STAMP if r.stamps else 0)
    iter_close(&it)
    return work
