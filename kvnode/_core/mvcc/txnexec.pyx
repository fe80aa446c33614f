"""Executes Txn requests with etcd 3.7's semantics.

requests.pyx calls it with a TxnReq that passed check_txn. A transaction runs in two steps, so that
it can only be refused before its first write:

1. `prepare` evaluates the compares, including nested ones, against the state before the
   transaction. That selects all branches. It also checks each operation that will run.
2. `run_branch` executes the selected branches in order. All writes share one revision. Ranges and
   deletes see earlier writes. The header of an operation's response holds only the revision at that
   point, and the header of a nested transaction is empty.

A compare must hold for every key in its range. If there is no key, zeros are compared, and a value
compare fails. Only the union member that matches the target is used.

Invariants:
1. `prepare` never writes, and `run_branch` never refuses.
2. Both visit the selected branches in the same depth-first order, which `path` relies on.
"""

from libc.stdint cimport int32_t, int64_t
from libc.string cimport memset

from kvnode._core.bytes.buf cimport (
    kv_buf_clear, kv_put_bytes, kv_put_u8, kv_put_varint, kv_slice, kv_slice_cmp,
)
from kvnode._core.codec.etcdpb cimport (
    COMPARE_EQUAL, COMPARE_GREATER, COMPARE_LESS, COMPARE_NOT_EQUAL, OP_DELETE_RANGE, OP_PUT,
    OP_RANGE, OP_TXN, TARGET_CREATE, TARGET_LEASE, TARGET_MOD, TARGET_VALUE, TARGET_VERSION,
    UNION_VALUE, Compare, DeleteReq, Op, PutReq, RangeReq, RespHeader, op_close, op_open, txn_begin,
)
from kvnode._core.mvcc.keyindex cimport IndexIter, Meta, iter_close, iter_init, iter_next, meta_live
from kvnode._core.mvcc.records cimport check_memory, exists
from kvnode._core.mvcc.writer cimport put_prepare, read_range, read_value, write_delete, write_put
from kvnode._core.shared.codes cimport (
    CODE_COMPACTED, CODE_FUTURE_REV, CODE_KEY_NOT_FOUND, CODE_OK, KIND_DELETE_RANGE, KIND_PUT,
    KIND_RANGE, KIND_TXN,
)


cdef bint ops_have_put(const Op *ops, size_t n) noexcept nogil:
    cdef size_t i
    for i in range(n):
        if ops[i].kind == OP_PUT or (ops[i].kind == OP_TXN and txn_has_put(ops[i].body.txn_req)):
            return 1
    return 0


cdef bint txn_has_put(const TxnReq *r) noexcept nogil:
    return ops_have_put(r.success, r.success_n) or ops_have_put(r.failure, r.failure_n)


# --- compares -------------------------------------------------------------------------------------

cdef inline bint satisfies(int32_t result, int sign) noexcept nogil:
    if result == COMPARE_EQUAL:
        return sign == 0
    if result == COMPARE_NOT_EQUAL:
        return sign != 0
    if result == COMPARE_GREATER:
        return sign > 0
    if result == COMPARE_LESS:
        return sign < 0
    return 1


cdef bint compare_meta(const Compare *c, const Meta *m) noexcept nogil:
    """Compares any target except the value. For a missing key, `m` is all zeros."""
    cdef int64_t ours = 0, theirs = 0
    if c.target == TARGET_VERSION:
        ours = <int64_t>m.version
    elif c.target == TARGET_CREATE:
        ours = <int64_t>m.create
    elif c.target == TARGET_MOD:
        ours = <int64_t>m.mod_main
    elif c.target == TARGET_LEASE:
        ours = <int64_t>m.lease
    else:
        return satisfies(c.result, 0)
    if c.union_case == c.target + 4:        # UNION_* has the same order as TARGET_*
        theirs = c.number
    return satisfies(c.result, (ours > theirs) - (ours < theirs))


cdef bint compare_key(Writer *w, const Compare *c, const Meta *m) except -1 nogil:
    cdef kv_slice ours, theirs = kv_slice(NULL, 0)
    if c.target != TARGET_VALUE:
        return compare_meta(c, m)
    read_value(w, m, &ours)
    if c.union_case == UNION_VALUE:
        theirs = c.value
    return satisfies(c.result, kv_slice_cmp(ours, theirs))


cdef bint compare_range(Writer *w, const Compare *c) except -1 nogil:
    cdef bint holds = True, any_key = False
    cdef IndexIter it
    iter_init(&it, w.ops, w.txn, c.key, c.range_end)
    while holds and exists(iter_next(&it)):
        if meta_live(&it.meta):
            any_key = True
            holds = compare_key(w, c, &it.meta)
    iter_close(&it)
    if any_key:
        return holds
    memset(&it.meta, 0, sizeof(Meta))
    return c.target != TARGET_VALUE and compare_meta(c, &it.meta)


cdef bint compares_hold(Writer *w, const TxnReq *r) except -1 nogil:
    cdef size_t i
    for i in range(r.compare_n):
        if not compare_range(w, &r.compare[i]):
            return False
    return True


# --- checks ---------------------------------------------------------------------------------------

cdef bint deleted_before(const TxnRun *t, kv_slice key) noexcept nogil:
    """Returns whether an earlier delete in the transaction covers `key`."""
    cdef const DeleteReq *d
    cdef size_t i, n = t.deletes.n // sizeof(void *)
    for i in range(n):
        d = (<const DeleteReq **>t.deletes.p)[i]
        if d.range_end.n == 0:
            if kv_slice_cmp(key, d.key) == 0:
                return 1
        elif kv_slice_cmp(key, d.key) >= 0:
            if d.range_end.n == 1 and d.range_end.p[0] == 0:
                return 1
            if kv_slice_cmp(key, d.range_end) < 0:
                return 1
    return 0


cdef int check_put_op(TxnRun *t, const PutReq *r) except -1 nogil:
    cdef int code = put_prepare(t.w, r)
    if code == CODE_OK and (r.ignore_value or r.ignore_lease) and deleted_before(t, r.key):
        return CODE_KEY_NOT_FOUND
    return code


cdef inline int check_range_op(const Writer *w, const RangeReq *r) noexcept nogil:
    if r.revision > w.revision:
        return CODE_FUTURE_REV
    if r.revision != 0 and r.revision < w.compacted:
        return CODE_COMPACTED
    return CODE_OK


cdef int prepare(TxnRun *t, const TxnReq *r) except -1 nogil:
    """Appends the selected branches to t.path and checks their operations. Returns CODE_*."""
    cdef bint taken = compares_hold(t.w, r)
    cdef const Op *ops = r.success if taken else r.failure
    cdef size_t i, n = r.success_n if taken else r.failure_n
    cdef int code = CODE_OK
    kv_put_u8(&t.path, taken)
    for i in range(n):
        if ops[i].kind == OP_PUT:
            code = check_put_op(t, ops[i].body.put_req)
        elif ops[i].kind == OP_RANGE:
            code = check_range_op(t.w, ops[i].body.range_req)
        elif ops[i].kind == OP_DELETE_RANGE:
            kv_put_bytes(&t.deletes, &ops[i].body.delete_req, sizeof(void *))
        elif ops[i].kind == OP_TXN:
            code = prepare(t, ops[i].body.txn_req)
        if code != CODE_OK:
            break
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
    cdef size_t mark = 0
    t.at += 1
    if t.out != NULL:
        txn_begin(t.out, h, taken)
    kv_put_varint(t.tail, taken)
    kv_put_varint(t.tail, n)
    for i in range(n):
        if t.out != NULL:
            mark = op_open(t.out, ops[i].kind)
        run_op(t, &ops[i])
        if t.out != NULL:
            op_close(t.out, ops[i].kind, mark)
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
    cdef int code = prepare(t, r)
    check_memory(t.path.err or t.deletes.err)
    if code == CODE_OK:
        run_branch(t, r, NULL)
    return code
