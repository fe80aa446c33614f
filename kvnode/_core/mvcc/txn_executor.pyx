"""Executes Txn requests with etcd 3.7's semantics.

requests.pyx calls it with a TxnReq that passed check_txn. A transaction runs in two steps, so that
it can only be refused before its first write:

1. `prepare` evaluates the compares, including nested ones, against the state before the
   transaction. That selects all branches. It also checks each operation that will run, and
   charges it to the budget.
2. `run_branch` executes the selected branches in order. All writes share one revision. Ranges and
   deletes see earlier writes. The header of an operation's response holds only the revision at that
   point, and the header of a nested transaction is empty.

Invariants:
1. `prepare` never writes, and `run_branch` never refuses.
2. Both visit the selected branches in the same depth-first order, which `path` relies on.
3. Deferring a Range's cost changes no verdict.
"""

from libc.stdint cimport int64_t
from libc.string cimport memset

from kvnode._core.bytes.buf cimport (
    kv_buf_clear, kv_buf_free, kv_put_bytes, kv_put_u8, kv_put_varint, kv_slice, kv_slice_cmp,
)
from kvnode._core.codec.kv_messages cimport (
    OP_DELETE_RANGE, OP_PUT, OP_RANGE, OP_TXN, SORT_BY_VALUE, DeleteReq, Op, PutReq, RangeReq,
    RespHeader, op_close, op_open, txn_begin,
)
from kvnode._core.mvcc.budget cimport (
    COST_LOOKUP, PutCost, charge_fully, charge_space, charge_work, delete_cost, measure_put,
    range_cost, read_cost, scan_limit, start_cost,
)
from kvnode._core.mvcc.compares cimport CompareRun, CompareView, check_range_op, compare_step
from kvnode._core.mvcc.ranges cimport RANGE_MORE
from kvnode._core.mvcc.records cimport check_memory, must
from kvnode._core.mvcc.writer cimport put_prepare, read_range, write_delete, write_put, writer_gaps
from kvnode._core.shared.codes cimport (
    CODE_KEY_NOT_FOUND, CODE_OK, KIND_DELETE_RANGE, KIND_PUT, KIND_RANGE, KIND_TXN,
)


cdef bint ops_have_put(const Op *ops, size_t n) noexcept nogil:
    cdef size_t i
    for i in range(n):
        if ops[i].kind == OP_PUT or (ops[i].kind == OP_TXN and txn_has_put(ops[i].body.txn_req)):
            return True
    return False


cdef bint txn_has_put(const TxnReq *r) noexcept nogil:
    return ops_have_put(r.success, r.success_n) or ops_have_put(r.failure, r.failure_n)


# --- checks ---------------------------------------------------------------------------------------

cdef int charge(TxnRun *t, uint64_t work) except -1 nogil:
    """Charges an operation. Returns CODE_*, as if the deferred Range had been charged before it.

    Measuring a Range visits all its keys. One operation is free, so the deferred Range can't change
    the verdict while all other operations together are within the bound.
    """
    cdef int code = charge_work(t.budget, work)
    if t.deferred != NULL and 0 < t.budget.work_max < t.budget.work:
        code = charge_work(t.budget, range_cost(t.w, t.deferred, 0) + t.deferred_work)
        t.deferred = NULL
    return code


cdef bint deleted_before(const TxnRun *t, kv_slice key) noexcept nogil:
    """Returns whether an earlier delete in the transaction covers `key`."""
    cdef const DeleteReq *d
    cdef size_t i, n = t.deletes.n // sizeof(void *)
    for i in range(n):
        d = (<const DeleteReq **>t.deletes.p)[i]
        if d.range_end.n == 0:
            if kv_slice_cmp(key, d.key) == 0:
                return True
        elif kv_slice_cmp(key, d.key) >= 0:
            if d.range_end.n == 1 and d.range_end.p[0] == 0:
                return True
            if kv_slice_cmp(key, d.range_end) < 0:
                return True
    return False


cdef int prepare_put(TxnRun *t, const PutReq *r) except -1 nogil:
    cdef PutCost cost
    cdef int code = put_prepare(t.w, r)
    if code != CODE_OK:
        return code
    measure_put(t.w, r, &cost)
    if r.ignore_value or r.ignore_lease:
        if deleted_before(t, r.key):
            return CODE_KEY_NOT_FOUND
        cost.work += t.deletes.n // sizeof(void *)
    t.puts.count += 1
    t.puts.stored += cost.stored
    t.puts.read_all += read_cost(cost.stored)
    t.puts.read_one = max(t.puts.read_one, read_cost(cost.stored))
    return charge(t, cost.work)


cdef int prepare_range(TxnRun *t, const RangeReq *r) except -1 nogil:
    cdef uint64_t unwritten = t.puts.read_all if r.range_end.n else t.puts.read_one
    cdef int code = check_range_op(r, t.w.revision, t.w.compacted)
    if code != CODE_OK:
        return code
    if r.sort_target == SORT_BY_VALUE or 0 < r.revision < t.w.revision:
        charge_fully(t.budget,
                     range_cost(t.w, r, scan_limit(t.budget) or t.budget.work_max) + unwritten)
        return charge(t, 0)
    # A batch can't defer, because its next item would measure the Range after this one's writes.
    if r.range_end.n and (r.count_only or r.limit > 0) and not (t.deferred or t.budget.shared):
        t.deferred = r
        t.deferred_work = unwritten
        return charge(t, 0)
    return charge(t, range_cost(t.w, r, scan_limit(t.budget)) + unwritten)


cdef int prepare_delete(TxnRun *t, const DeleteReq *r) except -1 nogil:
    kv_put_bytes(&t.deletes, &r, sizeof(void *))
    return charge(t, delete_cost(t.w, r) + (t.puts.count if r.range_end.n else 0))


cdef int decide(TxnRun *t, const TxnReq *r, bint *taken) except -1 nogil:
    """Sets *taken to whether all compares hold. Returns CODE_*."""
    cdef Writer *w = t.w
    cdef CompareView view = CompareView(ops=w.ops, txn=w.txn, revision=w.revision, floor=0, uncounted=w.compacted, scratch=&w.value, gaps=writer_gaps(w))
    cdef CompareRun compare
    cdef size_t i = 0
    cdef int rc, code = charge(t, COST_LOOKUP)
    memset(&compare, 0, sizeof(CompareRun))
    taken[0] = True
    while code == CODE_OK and taken[0] and i < r.compare_n:
        rc = compare_step(&compare, &view, &r.compare[i], scan_limit(t.budget))
        if rc == RANGE_MORE:      # it needs too much work, so `charge` refuses it below
            kv_buf_free(&compare.at)
        else:
            must(rc)
        code = charge(t, start_cost(r.compare[i].range_end) + compare.work)
        taken[0] = compare.holds
        i += 1
    return code


cdef int prepare(TxnRun *t, const TxnReq *r) except -1 nogil:
    """Appends the selected branches to t.path and checks their operations. Returns CODE_*."""
    cdef bint taken
    cdef int code = decide(t, r, &taken)
    cdef const Op *ops = r.success if taken else r.failure
    cdef size_t i, n = r.success_n if taken else r.failure_n
    kv_put_u8(&t.path, taken)
    for i in range(n):
        if code != CODE_OK:
            break
        if ops[i].kind == OP_PUT:
            code = prepare_put(t, ops[i].body.put_req)
        elif ops[i].kind == OP_RANGE:
            code = prepare_range(t, ops[i].body.range_req)
        elif ops[i].kind == OP_DELETE_RANGE:
            code = prepare_delete(t, ops[i].body.delete_req)
        elif ops[i].kind == OP_TXN:
            code = prepare(t, ops[i].body.txn_req)
    return code


# --- execution ------------------------------------------------------------------------------------

cdef int run_op(TxnRun *t, const Op *op) except -1 nogil:
    cdef RespHeader h = RespHeader(0, 0, 0, 0)
    cdef int64_t deleted
    if op.kind == OP_PUT:
        kv_put_varint(t.tail, KIND_PUT)
        write_put(t.w, op.body.put_req, &h, t.out)
        t.partial |= op.body.put_req.prev_kv
    elif op.kind == OP_RANGE:
        kv_put_varint(t.tail, KIND_RANGE)
        read_range(t.w, op.body.range_req, &h, t.out)
        t.partial = True
    elif op.kind == OP_DELETE_RANGE:
        kv_put_varint(t.tail, KIND_DELETE_RANGE)
        deleted = write_delete(t.w, op.body.delete_req, &h, t.out)
        kv_put_varint(t.tail, deleted)
        t.partial |= op.body.delete_req.prev_kv and deleted > 0
    elif op.kind == OP_TXN:
        kv_put_varint(t.tail, KIND_TXN)
        run_branch(t, op.body.txn_req, &h)


cdef int run_branch(TxnRun *t, const TxnReq *r, const RespHeader *h) except -1 nogil:
    cdef bint taken = t.path.p[t.at]
    cdef const Op *ops = r.success if taken else r.failure
    cdef size_t i, n = r.success_n if taken else r.failure_n
    cdef size_t open_at = 0
    t.at += 1
    if t.out != NULL:
        txn_begin(t.out, h, taken)
    kv_put_varint(t.tail, taken)
    kv_put_varint(t.tail, n)
    for i in range(n):
        if t.out != NULL:
            open_at = op_open(t.out, ops[i].kind)
        run_op(t, &ops[i])
        if t.out != NULL:
            op_close(t.out, ops[i].kind, open_at)
            if too_large(t.out, t.out_at):
                t.out = NULL


cdef int txn_run(TxnRun *t, const TxnReq *r, kv_buf *out, kv_buf *tail) except -1 nogil:
    kv_buf_clear(&t.path)
    kv_buf_clear(&t.deletes)
    t.at = 0
    t.out = out
    t.out_at = out.n if out != NULL else 0
    t.tail = tail
    t.partial = False
    t.deferred = NULL
    t.puts = PlannedPuts(0, 0, 0, 0)
    cdef int code = prepare(t, r) or charge_space(t.budget, t.puts.stored)
    check_memory(t.path.err or t.deletes.err)
    if code == CODE_OK:
        run_branch(t, r, NULL)
    return code
