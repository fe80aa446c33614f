"""Executes Txn requests with etcd 3.7's semantics.

The request must have passed check_txn. A transaction runs in two phases, so that it can only be
refused before its first write:

1. `prepare` evaluates the compares, including nested ones, against the state before the
   transaction. That selects all branches. It also checks each operation that will run, and
   charges it to the budget.
2. `run_branch` executes the selected branches in order. All writes share one revision. Ranges and
   deletes see earlier writes. The header of an operation's response holds only the revision at that
   point, and the header of a nested transaction is empty.

The budget (work_budget.pyx) exempts a request's most expensive operation. Measuring the cost of a
Range visits all its keys, even if it has a limit of 1. So the first Range with a limit or
count_only is measured last (`deferred`), and only if the other operations alone exceed the bound.

Besides the response, a Txn writes to `outcome_body` its part of the outcome that answers a retry
(state/requests.pyx). An outcome stores no values, so it is `partial` if the response has any.

Invariants:
1. `prepare` never writes, and `run_branch` never refuses.
2. Both visit the selected branches in the same depth-first order, which `path` relies on.
3. The Range in `deferred` is measured before it could change whether the Txn is refused. Its range
   pass counts from then on.
"""

from libc.stdint cimport int64_t
from libc.string cimport memset

from kvnode._core.bytes.buf cimport (
    kv_buf_clear,
    kv_put_bytes,
    kv_put_u8,
    kv_put_varint,
    kv_slice,
    kv_slice_cmp,
)
from kvnode._core.codec.kv_messages cimport (
    OP_DELETE_RANGE,
    OP_PUT,
    OP_RANGE,
    OP_TXN,
    SORT_BY_VALUE,
    DeleteReq,
    Op,
    PutReq,
    RangeReq,
    RespHeader,
    op_close,
    op_open,
    txn_begin,
)
from kvnode._core.mvcc.invariants cimport checks_invariants, invariant
from kvnode._core.mvcc.records cimport check_memory, must
from kvnode._core.shared.codes cimport (
    CODE_KEY_NOT_FOUND,
    CODE_OK,
    KIND_DELETE_RANGE,
    KIND_PUT,
    KIND_RANGE,
    KIND_TXN,
)
from kvnode._core.storage.store cimport STATUS_TOO_LARGE, Status
from kvnode._core.txn.compares cimport CompareRun, CompareView, check_range_op, compare_step
from kvnode._core.txn.passes cimport Passes, passes_failed
from kvnode._core.txn.work_budget cimport (
    COST_LOOKUP,
    PutCost,
    charge_fully,
    charge_space,
    charge_work,
    delete_cost,
    measure_put,
    passes_for,
    range_cost,
    read_cost,
    scan_limit,
    start_cost,
)
from kvnode._core.txn.writer cimport put_prepare, read_range, write_delete, write_put


cdef bint ops_have_put(const Op *ops, size_t n) noexcept nogil:
    cdef size_t i
    for i in range(n):
        if ops[i].kind == OP_PUT or (ops[i].kind == OP_TXN and txn_has_put(ops[i].body.txn_req)):
            return True
    return False


cdef bint txn_has_put(const TxnReq *request) noexcept nogil:
    """Returns whether any branch contains a put, including nested transactions."""
    if ops_have_put(request.success, request.success_n):
        return True
    return ops_have_put(request.failure, request.failure_n)


# --- checks ---------------------------------------------------------------------------------------

cdef inline bint must_measure_deferred(const TxnRun *run) noexcept nogil:
    return run.deferred != NULL and 0 < run.budget.work_max < run.budget.work


cdef Code charge(TxnRun *run, uint64_t work) except CODE_RAISED nogil:
    """Charges an operation, and then the Range in `deferred` if necessary.

    Measuring a Range visits all its keys. One operation is free, so that Range can't cause a
    refusal while all other operations together are within the bound.
    """
    cdef Passes *passes
    cdef Code code = charge_work(run.budget, work)
    if must_measure_deferred(run):
        passes = passes_for(run.budget, run.deferred.range_end)
        work = range_cost(run.writer, run.deferred, passes, work_max=0) + run.deferred_work
        code = charge_work(run.budget, work)
        run.deferred = NULL
    return code


cdef Code check_budget(TxnRun *run) except CODE_RAISED nogil:
    """Returns a Code that says whether the operations so far fit the budget. Adds none."""
    return charge(run, work=0)


cdef bint deleted_before(const TxnRun *run, kv_slice key) noexcept nogil:
    """Returns whether an earlier delete in the transaction covers `key`."""
    cdef const DeleteReq *request
    cdef size_t i
    cdef size_t n = run.deletes.n // sizeof(void *)
    for i in range(n):
        request = (<const DeleteReq **>run.deletes.p)[i]
        if request.range_end.n == 0:
            if kv_slice_cmp(key, request.key) == 0:
                return True
        elif kv_slice_cmp(key, request.key) >= 0:
            if request.range_end.n == 1 and request.range_end.p[0] == 0:
                return True
            if kv_slice_cmp(key, request.range_end) < 0:
                return True
    return False


cdef Code prepare_put(TxnRun *run, const PutReq *request) except CODE_RAISED nogil:
    cdef PutCost cost
    cdef Code code = put_prepare(run.writer, request)
    if code != CODE_OK:
        return code
    measure_put(run.writer, request, &cost)
    if request.ignore_value or request.ignore_lease:
        if deleted_before(run, request.key):
            return CODE_KEY_NOT_FOUND
        cost.work += run.deletes.n // sizeof(void *)
    run.puts.count += 1
    run.puts.stored += cost.stored
    run.puts.read_all += read_cost(cost.stored)
    run.puts.read_one = max(run.puts.read_one, read_cost(cost.stored))
    return charge(run, cost.work)


cdef Code prepare_range(TxnRun *run, const RangeReq *request) except CODE_RAISED nogil:
    cdef uint64_t work, work_max
    # The earlier puts of this Txn are not in the store yet, so range_cost misses them. Assume that
    # a range reads all of them, and that a single key is the largest.
    cdef uint64_t unwritten = run.puts.read_all if request.range_end.n else run.puts.read_one
    cdef Code code = check_range_op(request, run.writer.revision, run.writer.compacted)
    if code != CODE_OK:
        return code
    if request.sort_target == SORT_BY_VALUE or 0 < request.revision < run.writer.revision:
        # Sorting by value and reading an old revision are never free (work_budget.pyx).
        # Measuring stops at `work_max`, because the request is refused beyond it anyway.
        work_max = scan_limit(run.budget) or run.budget.work_max
        work = range_cost(run.writer, request, passes=NULL, work_max=work_max)
        charge_fully(run.budget, work + unwritten)
        return check_budget(run)
    cdef bint may_skip_keys = request.range_end.n != 0 and (request.count_only or request.limit > 0)
    # The Txns of a TxnBatch share one budget. They can't defer, because the next one would measure
    # the Range after this one's writes.
    if may_skip_keys and run.deferred == NULL and not run.budget.shared:
        run.deferred = request
        run.deferred_work = unwritten
        return check_budget(run)
    cdef Passes *passes = passes_for(run.budget, request.range_end)
    return charge(run, range_cost(run.writer, request, passes, scan_limit(run.budget)) + unwritten)


cdef Code prepare_delete(TxnRun *run, const DeleteReq *request) except CODE_RAISED nogil:
    kv_put_bytes(&run.deletes, &request, sizeof(void *))
    # A range may also visit the earlier puts of this Txn, which are not in the store yet.
    cdef uint64_t unwritten = run.puts.count if request.range_end.n else 0
    cdef Passes *passes = passes_for(run.budget, request.range_end)
    return charge(run, delete_cost(run.writer, request, passes) + unwritten)


cdef Code decide(TxnRun *run, const TxnReq *request, bint *taken) except CODE_RAISED nogil:
    """Sets *taken to whether all compares hold."""
    cdef KeyWriter *writer = run.writer
    cdef CompareView view = CompareView(
        txn=writer.txn,
        revision=writer.revision,
        floor=0,
        uncounted=writer.compacted,
        scratch=&writer.value,
        gaps=&writer.gaps,
    )
    cdef CompareRun compare
    cdef size_t i = 0
    cdef Status rc
    # Each Txn has a cost of its own, so that nested ones without compares are not free.
    cdef Code code = charge(run, COST_LOOKUP)
    memset(&compare, 0, sizeof(CompareRun))
    taken[0] = True
    while code == CODE_OK and taken[0] and i < request.compare_n:
        # With work_max=0, the compare never pauses, so one step gives its result.
        compare.passes = passes_for(run.budget, request.compare[i].range_end)
        rc = compare_step(&compare, &view, &request.compare[i], scan_limit(run.budget), work_max=0)
        if rc != STATUS_TOO_LARGE:  # `charge` refuses such a compare below
            must(rc)
        code = charge(run, start_cost(request.compare[i].range_end) + compare.work)
        taken[0] = compare.holds
        i += 1
    return code


cdef Code prepare(TxnRun *run, const TxnReq *request) except CODE_RAISED nogil:
    """Appends the selected branches to run.path and checks their operations."""
    cdef bint taken
    cdef Code code = decide(run, request, &taken)
    cdef const Op *ops = request.success if taken else request.failure
    cdef size_t i
    cdef size_t n = request.success_n if taken else request.failure_n
    # run_branch follows this choice. It must not compare again, after writes (invariant 2).
    kv_put_u8(&run.path, taken)
    for i in range(n):
        if code != CODE_OK:
            break
        if ops[i].kind == OP_PUT:
            code = prepare_put(run, ops[i].body.put_req)
        elif ops[i].kind == OP_RANGE:
            code = prepare_range(run, ops[i].body.range_req)
        elif ops[i].kind == OP_DELETE_RANGE:
            code = prepare_delete(run, ops[i].body.delete_req)
        elif ops[i].kind == OP_TXN:
            code = prepare(run, ops[i].body.txn_req)
    return code


# --- execution ------------------------------------------------------------------------------------

cdef int run_op(TxnRun *run, const Op *op) except -1 nogil:
    cdef RespHeader header = RespHeader(cluster_id=0, member_id=0, revision=0, raft_term=0)
    cdef int64_t deleted
    if op.kind == OP_PUT:
        kv_put_varint(run.outcome_body, KIND_PUT)
        write_put(run.writer, op.body.put_req, &header, run.out)
        run.partial |= op.body.put_req.prev_kv
    elif op.kind == OP_RANGE:
        kv_put_varint(run.outcome_body, KIND_RANGE)
        read_range(run.writer, op.body.range_req, &header, run.out)
        run.partial = True
    elif op.kind == OP_DELETE_RANGE:
        kv_put_varint(run.outcome_body, KIND_DELETE_RANGE)
        deleted = write_delete(run.writer, op.body.delete_req, &header, run.out)
        kv_put_varint(run.outcome_body, deleted)
        run.partial |= op.body.delete_req.prev_kv and deleted > 0
    elif op.kind == OP_TXN:
        kv_put_varint(run.outcome_body, KIND_TXN)
        run_branch(run, op.body.txn_req, &header)


cdef int run_branch(TxnRun *run, const TxnReq *request, const RespHeader *header) except -1 nogil:
    if checks_invariants:
        invariant(run.at < run.path.n, "txn_executor 2")
    cdef bint taken = run.path.p[run.at]
    cdef const Op *ops = request.success if taken else request.failure
    cdef size_t i
    cdef size_t n = request.success_n if taken else request.failure_n
    cdef size_t open_at = 0
    run.at += 1
    if run.out != NULL:
        txn_begin(run.out, header, taken)
    # The outcome (state/requests.pyx) is written even if no response is wanted.
    kv_put_varint(run.outcome_body, taken)
    kv_put_varint(run.outcome_body, n)
    for i in range(n):
        if run.out != NULL:
            open_at = op_open(run.out, ops[i].kind)
        run_op(run, &ops[i])
        if run.out != NULL:
            op_close(run.out, ops[i].kind, open_at)
            if run.out.n > run.writer.out_max:
                # The response is too large for this member, and the caller will drop it. The
                # remaining operations still run, as they do on every other member.
                run.out = NULL


cdef Code txn_run(
    TxnRun *run, const TxnReq *request, kv_buf *out, kv_buf *outcome_body
) except CODE_RAISED nogil:
    """Executes a transaction and returns CODE_OK, or refuses it without writing.

    The caller ends the request (writer_end) and checks `err` of both buffers.
    """
    kv_buf_clear(&run.path)
    kv_buf_clear(&run.deletes)
    run.at = 0
    run.out = out
    run.out_at = out.n if out != NULL else 0
    run.outcome_body = outcome_body
    run.partial = False
    run.deferred = NULL
    run.puts = PlannedPuts(count=0, stored=0, read_all=0, read_one=0)
    cdef Code code = prepare(run, request) or charge_space(run.budget, run.puts.stored)
    check_memory(run.path.err or run.deletes.err or passes_failed(&run.budget.passes))
    if checks_invariants:
        invariant(run.writer.sub == 0, "txn_executor 1")
        invariant(code != CODE_OK or not must_measure_deferred(run), "txn_executor 3")
    if code == CODE_OK:
        # The caller inserts the header, because the final revision is not known yet.
        run_branch(run, request, header=NULL)
        if checks_invariants:
            invariant(run.at == run.path.n, "txn_executor 2")
    return code
