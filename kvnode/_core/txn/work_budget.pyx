"""Bounds the work of a request in the Raft log, and the bytes that it may store.

Every member executes the Raft log one request at a time, so a Txn that scans the store a hundred
times would stop all writes. A timeout can't end it, because members would disagree on the result.
So each request has a budget of work, and each operation has a cost that follows from the data
alone. The items of a PutBatch or a TxnBatch share one budget. The rules depend on the format of the
request's Raft log entry.

Sizes are in *logical bytes*: those of keys and values plus a fixed overhead, whatever they take on
disk.

Each operation is measured and charged before the first write, so a refused request has no effect.
docs/internals/bounds.md explains the design.

Invariants:
1. Costs count keys and logical bytes. They never depend on pages, on garbage collection, or on
   which member responds. So every member and every replay reaches the same decision.
2. A request's first three range passes over each key are free (passes.pyx), so they may cover a
   store of any size. Its most expensive operation is free instead if that is more, and always in
   format 2. Patterns, sorting by value, reading old revisions and a batch without writes are never
   free.
3. An exhausted budget stays exhausted until the request ends.
"""

from libc.stdint cimport INT64_MAX, uint32_t

from kvnode._core.codec.kv_messages cimport SORT_BY_VALUE
from kvnode._core.mvcc.invariants cimport checks_invariants, invariant
from kvnode._core.mvcc.key_index cimport (
    IndexEntry,
    entry_kv_bytes,
    index_at,
    index_get,
    iter_close,
    iter_next,
)
from kvnode._core.mvcc.ranges cimport has_filters, needs_sorting
from kvnode._core.mvcc.records cimport Record, exists, must, read_head
from kvnode._core.shared.codes cimport CODE_NO_SPACE, CODE_OK, CODE_TOO_MUCH_WORK
from kvnode._core.storage.store cimport Status
from kvnode._core.txn.passes cimport pass_end, pass_visit, passes_clear
from kvnode._core.txn.writer cimport put_prepare, writer_scan

from kvnode.base.versions import FORMAT_FREE_PASSES

cdef uint8_t format_free_passes = FORMAT_FREE_PASSES


cdef void reset_work(Budget *budget, uint8_t format) noexcept nogil:
    """Starts a request from an entry of this format."""
    budget.work = budget.largest = 0
    budget.shared = budget.writeless = budget.was_exhausted = False
    budget.has_free_passes = format >= format_free_passes
    passes_clear(&budget.passes)


cdef void check_charged(Budget *budget) noexcept nogil:
    cdef uint64_t free_work_max = 0 if is_readers_batch(budget) else budget.work
    invariant(max(budget.largest, budget.passes.free_work) <= free_work_max, "work_budget 2")
    invariant(budget.has_free_passes or budget.passes.free_work == 0, "work_budget 2")
    invariant(exhausted(budget) or not budget.was_exhausted, "work_budget 3")
    budget.was_exhausted = exhausted(budget)


cdef Code charge_work(Budget *budget, uint64_t work) noexcept nogil:
    """Charges an operation that is free if it stays the most expensive one (invariant 2).

    Returns CODE_OK or CODE_TOO_MUCH_WORK.
    """
    if not is_readers_batch(budget):
        budget.largest = max(budget.largest, work)
    return charge_fully(budget, work)


cdef Code charge_fully(Budget *budget, uint64_t work) noexcept nogil:
    """Like charge_work, for work that never counts as the most expensive operation.

    Such work takes far more than one pass over the keys, so it is never free.
    """
    budget.work += work
    if checks_invariants:
        check_charged(budget)
    return CODE_TOO_MUCH_WORK if exhausted(budget) else CODE_OK


cdef Code charge_space(Budget *budget, uint64_t size) noexcept nogil:
    """Counts logical bytes, or returns CODE_NO_SPACE.

    This must be the last check before the writes.
    """
    # A work_max of 0 switches off all bounds, for the replay of etcd's WAL.
    if size == 0 or budget.work_max == 0:
        return CODE_OK
    if budget.stored_max and budget.stored + size > budget.stored_max:
        return CODE_NO_SPACE
    budget.stored += size
    return CODE_OK


cdef int64_t size_at(
    KeyWriter *writer, kv_slice key, const IndexEntry *entry, uint64_t revision
) except -1 nogil:
    """Returns the size of the key's KeyValue message at `revision`, or 0 if it had none."""
    cdef uint64_t main
    cdef uint32_t sub
    cdef uint32_t steps = 0
    cdef Record record
    cdef uint64_t floor = max(writer.compacted, 0)
    cdef Status rc = index_at(writer.txn, key, entry, revision, floor, &main, &sub, &steps)
    if not exists(rc):
        return 0
    # With a nonzero size_code, the index entry has the length of the key's latest value.
    if entry.mod_main <= revision and entry.size_code:
        return entry_kv_bytes(key.n, entry)
    must(read_head(writer.txn, main, sub, &record))
    return record.kv_bytes


cdef int measure_put(KeyWriter *writer, const PutReq *request, PutCost *cost) except -1 nogil:
    """Measures a checked put against the current state, without executing it."""
    cdef uint64_t old = 0
    cdef IndexEntry entry
    cost.work = 0
    if request.ignore_value or request.ignore_lease or request.prev_kv:
        if exists(index_get(writer.txn, request.key, &entry)):
            old = size_at(writer, request.key, &entry, writer.revision)
        cost.work = read_cost(old)
    cdef uint64_t size = old if request.ignore_value else request.key.n + request.value.n
    cost.work += write_cost(size)
    cost.stored = RECORD_OVERHEAD_BYTES + size


cdef Code admit_put(
    KeyWriter *writer, Budget *budget, const PutReq *request, uint64_t *stored
) except CODE_RAISED nogil:
    """Checks a put against the state, charges its work, and adds its logical bytes to *stored."""
    cdef PutCost cost
    cdef Code code = put_prepare(writer, request)
    if code != CODE_OK:
        return code
    measure_put(writer, request, &cost)
    stored[0] += cost.stored
    return charge_work(budget, cost.work)


cdef int64_t delete_cost(
    KeyWriter *writer, const DeleteReq *request, Passes *passes
) except -1 nogil:
    """Measures a checked delete against the current state, without executing it.

    The result includes the free work that this adds to `passes`, and must be charged next.
    """
    cdef uint64_t key_work
    cdef uint64_t work = start_cost(request.range_end)
    cdef IndexIter index_iter
    writer_scan(writer, &index_iter, request.key, request.range_end)
    while exists(iter_next(&index_iter)):
        key_work = step_cost(&index_iter, writer.compacted)
        if entry_is_live(&index_iter.entry):
            key_work += write_cost(index_iter.key.n)
            if request.prev_kv:
                key_work += read_cost(
                    size_at(writer, index_iter.key, &index_iter.entry, writer.revision)
                )
        work += key_work
        pass_visit(passes, index_iter.key, key_work)
    iter_close(&index_iter)
    pass_end(passes, request.key, request.range_end)
    return work


cdef int64_t records_read_max(const RangeReq *request) noexcept nogil:
    """Returns how many records a Range reads at most. They are those of its first keys."""
    if request.count_only:
        return 0
    if needs_sorting(request) or has_filters(request):
        return INT64_MAX
    if request.keys_only and not request.stamps:
        return 0
    return request.limit if request.limit > 0 else INT64_MAX


cdef int64_t range_cost(
    KeyWriter *writer, const RangeReq *request, Passes *passes, uint64_t work_max
) except -1 nogil:
    """Like delete_cost, for a checked Range. It stops early above work_max, unless that is 0."""
    cdef uint64_t size, key_work
    cdef uint64_t work = start_cost(request.range_end)
    cdef uint64_t revision = request.revision if request.revision > 0 else writer.revision
    cdef uint64_t reads = READS_PER_SORTED_VALUE if request.sort_target == SORT_BY_VALUE else 1
    cdef int64_t records_left = records_read_max(request)
    cdef IndexIter index_iter
    writer_scan(writer, &index_iter, request.key, request.range_end)
    while (work_max == 0 or work <= work_max) and exists(iter_next(&index_iter)):
        key_work = step_cost(&index_iter, writer.compacted)
        # If the key has changed since that revision, the Range must search the key's history.
        if index_iter.entry.mod_main > revision:
            key_work += COST_HISTORY
        # Past the limit, keys are still counted, but their records are not read. The size is also 0
        # for a key that did not exist at that revision.
        size = size_at(writer, index_iter.key, &index_iter.entry, revision) if records_left else 0
        if size:
            records_left -= 1
            key_work += reads * read_cost(size)
            if request.stamps:
                key_work += COST_STAMP
        work += key_work
        pass_visit(passes, index_iter.key, key_work)
    iter_close(&index_iter)
    pass_end(passes, request.key, request.range_end)
    return work
