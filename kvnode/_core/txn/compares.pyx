"""Evaluates the conditions of a Txn with etcd 3.7's semantics, at once or in steps.

A compare must hold for every key in its range. If there is no key, zeros are compared, and a value
compare fails. Only the union member that matches the target is used. The caller passes a
transaction of the store, and the revision to compare at. Keys that have changed since that revision
are read from their history, so pausing does not change the result.

A step has two limits. The applier passes `cost_max`, and refuses a Txn that exceeds it. All members
must agree on that, so the cost depends only on the data. A gateway passes `work_max`, and only
pauses there, so that limit may depend on real time.
"""

from libc.stdint cimport int32_t, uint32_t
from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_put_bytes, kv_slice, kv_slice_cmp
from kvnode._core.codec.kv_messages cimport (
    COMPARE_EQUAL,
    COMPARE_GREATER,
    COMPARE_LESS,
    COMPARE_NOT_EQUAL,
    TARGET_CREATE,
    TARGET_LEASE,
    TARGET_MOD,
    TARGET_VALUE,
    TARGET_VERSION,
    UNION_VALUE,
    UNION_VERSION,
    KeyValue,
    decode_kv,
)
from kvnode._core.mvcc.key_index cimport (
    IndexIter,
    entry_is_live,
    index_at,
    iter_close,
    iter_init,
    iter_next,
    iter_use_gaps,
)
from kvnode._core.mvcc.records cimport REC_TOMBSTONE, Record, read_record, required
from kvnode._core.shared.codes cimport CODE_COMPACTED, CODE_FUTURE_REV, CODE_OK
from kvnode._core.shared.work cimport work_clock_after, work_clock_reached
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_NOT_FOUND,
    STATUS_NO_MEMORY,
    STATUS_OK,
    STATUS_PAUSED,
    STATUS_TOO_LARGE,
)
from kvnode._core.txn.passes cimport pass_end, pass_end_early, pass_visit
from kvnode._core.txn.work_budget cimport COST_READ, read_cost, step_cost


cdef inline bint satisfies(int32_t result, int sign) noexcept nogil:
    if result == COMPARE_EQUAL:
        return sign == 0
    if result == COMPARE_NOT_EQUAL:
        return sign != 0
    if result == COMPARE_GREATER:
        return sign > 0
    if result == COMPARE_LESS:
        return sign < 0
    return True


cdef inline bint holds_for(const Compare *compare, const KeyValue *kv) noexcept nogil:
    # `ours` comes from the key, and `theirs` from the request. If the request has set another
    # member of its union than the target names, it is compared as 0 or empty, as in etcd.
    cdef int64_t ours = 0
    cdef int64_t theirs = 0
    cdef kv_slice value = kv_slice(NULL, 0)
    if compare.target == TARGET_VALUE:
        if compare.union_case == UNION_VALUE:
            value = compare.value
        return satisfies(compare.result, kv_slice_cmp(kv.value, value))
    if compare.target == TARGET_VERSION:
        ours = kv.version
    elif compare.target == TARGET_CREATE:
        ours = kv.create_revision
    elif compare.target == TARGET_MOD:
        ours = kv.mod_revision
    elif compare.target == TARGET_LEASE:
        ours = kv.lease
    else:
        # An unknown target counts as equal.
        return satisfies(compare.result, sign=0)
    if compare.union_case == UNION_VERSION + compare.target:  # both have the same order
        theirs = compare.number
    if ours == theirs:
        return satisfies(compare.result, sign=0)
    return satisfies(compare.result, sign=1 if ours > theirs else -1)


cdef inline Status load_key(
    const CompareView *view,
    const IndexIter *index_iter,
    bint with_value,
    KeyValue *kv,
    uint64_t *work,
) noexcept nogil:
    """Reads the iterator's key as the view sees it. Returns STATUS_NOT_FOUND if it sees none."""
    cdef uint64_t main
    cdef uint32_t sub
    cdef uint32_t steps = 0
    cdef Record record
    if index_iter.entry.mod_main <= view.revision and not with_value:
        # The key has not changed since the view, so its index entry has all but the value.
        kv[0] = KeyValue(
            key=index_iter.key,
            create_revision=index_iter.entry.create,
            mod_revision=index_iter.entry.mod_main,
            version=index_iter.entry.version,
            value=kv_slice(NULL, 0),
            lease=index_iter.entry.lease,
        )
        return STATUS_OK if entry_is_live(&index_iter.entry) else STATUS_NOT_FOUND
    # Otherwise read the record that was visible at the view's revision.
    cdef Status rc = index_at(
        view.txn, index_iter.key, &index_iter.entry, view.revision, view.floor, &main, &sub, &steps
    )
    rc = rc or required(read_record(view.txn, main, sub, &record, view.scratch))
    work[0] += steps * COST_READ  # 0 in the applier, which sees the latest revision
    if rc != STATUS_OK:
        return rc
    work[0] += read_cost(record.kv.n)
    if record.flags & REC_TOMBSTONE or decode_kv(record.kv.p, record.kv.n, kv) != CODE_OK:
        return STATUS_CORRUPT
    return STATUS_OK


cdef Status compare_step(
    CompareRun *run,
    const CompareView *view,
    const Compare *compare,
    uint64_t cost_max,
    uint64_t work_max,
) noexcept nogil:
    """Compares until it has spent `cost_max` (txn/work_budget) or `work_max` (shared/work).

    A limit of 0 means none. Only the cost is the same on all members. Returns STATUS_OK when
    run.holds is known, STATUS_TOO_LARGE at `cost_max`, STATUS_PAUSED at `work_max`, or a failure.
    """
    cdef kv_slice start = kv_slice(run.at.p, run.at.n)
    cdef IndexIter index_iter
    cdef KeyValue kv
    cdef uint64_t key_work
    cdef uint64_t until = work_clock_after(work_max)
    cdef Status rc = STATUS_OK
    if start.n == 0:
        # No earlier step has paused, so this is a new compare.
        start = compare.key
        run.any_key = False
    run.holds = True
    run.work = 0
    iter_init(&index_iter, view.txn, start, compare.range_end)
    iter_use_gaps(&index_iter, view.gaps)
    while run.holds:
        rc = iter_next(&index_iter)
        if rc != STATUS_OK:
            break
        if cost_max and run.work >= cost_max:
            rc = STATUS_TOO_LARGE
            break
        # Pause only after some work, so that every step makes progress.
        if run.work and work_clock_reached(until):
            rc = STATUS_PAUSED
            break
        key_work = step_cost(&index_iter, view.uncounted)
        rc = load_key(view, &index_iter, compare.target == TARGET_VALUE, &kv, &key_work)
        run.work += key_work
        pass_visit(run.passes, index_iter.key, key_work)
        if rc == STATUS_OK:
            run.any_key = True
            run.holds = holds_for(compare, &kv)
        elif rc != STATUS_NOT_FOUND:  # a key that the view does not see is skipped
            break
    # Count this scan of the range, because only the first few are free of charge (passes.pyx). A
    # compare that failed has covered only a part of its range.
    if run.holds:
        pass_end(run.passes, compare.key, compare.range_end)
    else:
        pass_end_early(run.passes, compare.key, compare.range_end, index_iter.key)
    kv_buf_clear(&run.at)
    if rc == STATUS_PAUSED:
        kv_put_bytes(&run.at, index_iter.key.p, index_iter.key.n)
    iter_close(&index_iter)
    if not run.any_key:
        # As in etcd, an empty range is compared as zeros, and fails any compare of values. After a
        # pause this result is provisional, and the next step replaces it.
        memset(&kv, 0, sizeof(KeyValue))
        run.holds = compare.target != TARGET_VALUE and holds_for(compare, &kv)
    if run.at.err:
        return STATUS_NO_MEMORY
    # Here STATUS_NOT_FOUND is the end of the range.
    return STATUS_OK if rc == STATUS_NOT_FOUND else rc


cdef Code check_range_op(
    const RangeReq *request, int64_t current, int64_t compacted
) noexcept nogil:
    """Checks the revision of a Range inside a Txn, and returns a Code."""
    if request.revision > current:
        return CODE_FUTURE_REV
    if request.revision != 0 and request.revision < compacted:
        return CODE_COMPACTED
    return CODE_OK
