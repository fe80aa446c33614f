"""Executes a Txn without writes in steps, on a gateway's read snapshots.

Such a Txn needs no log entry, but may read the whole store. So it runs in short steps, between
which the gateway serves other clients. Garbage collection (GC) goes on meanwhile.

Protobuf puts the size of each nested response in front of it, so there are two passes. The first
evaluates the compares, lists the operations of the chosen branches, and measures each Range. The
second writes the response from front to back, so the caller can send each chunk and forget it.
A *Txn part*, here part for short, is one operation in that list, or the whole Txn.

Invariants:
1. All steps read the same revision, so the response is the one that txn_executor.pyx would give.
2. Only the first pass refuses a Txn, unless GC overtakes the second.
3. Memory depends on the request and on one sorted Range, but not on the size of the response.
"""

from libc.string cimport memset

from kvnode._core.bytes.buf cimport (
    kv_arena_alloc,
    kv_arena_free,
    kv_buf_free,
    kv_put_u8,
    kv_put_varint,
    kv_varint_size,
)
from kvnode._core.bytes.protobuf_fields cimport WIRE_DELIMITED, int_field_size
from kvnode._core.codec.field_numbers cimport TAG_TXN_RESPONSE_RESPONSES
from kvnode._core.codec.kv_messages cimport (
    OP_RANGE,
    OP_TXN,
    decode_txn,
    header_size,
    put_header,
    range_finish,
    txn_begin,
)
from kvnode._core.mvcc.invariants cimport checks_invariants, invariant
from kvnode._core.mvcc.meta_values cimport NEVER_COMPACTED, StoredCompaction, read_compaction
from kvnode._core.mvcc.ranges cimport range_free, range_init, range_step
from kvnode._core.mvcc.revision_set cimport revisions_bytes
from kvnode._core.shared.codes cimport CODE_OK
from kvnode._core.shared.work cimport WORK_REQUEST, count_work, work_clock
from kvnode._core.storage.store cimport STATUS_NOT_FOUND, STATUS_NO_MEMORY, STATUS_OK, STATUS_PAUSED
from kvnode._core.txn.compares cimport CompareView, check_range_op, compare_step

cdef extern from *:
    """
    static size_t kv_arena_bytes(const kv_arena *a) {
      size_t n = 0;
      for (const kv_block *b = a->head; b; b = b->next) n += b->cap;
      return n;
    }
    """
    size_t kv_arena_bytes(const kv_arena *a) noexcept nogil


cdef void find_lowest(ReadOnlyTxn *txn, const Op *ops, size_t n) noexcept nogil:
    """Lowers txn.lowest to the oldest readable revision that these operations name.

    reads/long_reads reports it, so that GC keeps that revision's records while the Txn runs.
    """
    cdef size_t i
    for i in range(n):
        if ops[i].kind == OP_TXN:
            find_lowest(txn, ops[i].body.txn_req.success, ops[i].body.txn_req.success_n)
            find_lowest(txn, ops[i].body.txn_req.failure, ops[i].body.txn_req.failure_n)
        elif ops[i].body.range_req.revision >= max(txn.compacted, 1):
            txn.lowest = min(txn.lowest, ops[i].body.range_req.revision)


cdef Status read_txn_init(
    ReadOnlyTxn *txn, RangeReader reader, kv_slice body, const RespHeader *head
) noexcept nogil:
    """Starts a valid Txn without writes at the reader's revision. `body` must outlive it."""
    # reader.heads does not tell "never compacted" from "compacted at 0", but etcd's Txn does.
    cdef StoredCompaction compaction
    cdef Status rc = read_compaction(reader.txn, &compaction, if_never=NEVER_COMPACTED)
    # The gateway has validated the request already, so only an allocation can fail here.
    if decode_txn(body.p, body.n, &txn.request, &txn.arena):
        return STATUS_NO_MEMORY
    txn.compacted = compaction.revision
    txn.head = head[0]
    txn.head.revision = txn.lowest = reader.heads.revision
    txn.whole.op.kind = OP_TXN
    txn.whole.op.body.txn_req = &txn.request
    txn.part = &txn.whole
    find_lowest(txn, &txn.whole.op, 1)
    return rc


cdef size_t read_txn_bytes(const ReadOnlyTxn *txn) noexcept nogil:
    """Returns the memory of the decoded request and the parts."""
    return kv_arena_bytes(&txn.arena) + revisions_bytes(&txn.range.stamped)


cdef void read_txn_free(ReadOnlyTxn *txn) noexcept nogil:
    kv_arena_free(&txn.arena)
    kv_buf_free(&txn.compare.at)
    range_free(&txn.range)


cdef inline uint64_t field_size(uint64_t message_bytes) noexcept nogil:
    return 1 + kv_varint_size(message_bytes) + message_bytes


cdef RespHeader header_of(const ReadOnlyTxn *txn, const TxnPart *part) noexcept nogil:
    if part.parent == NULL:
        return txn.head
    # As in etcd, the header of a Range inside a Txn has only the revision, and that of a nested Txn
    # is empty.
    cdef int64_t revision = txn.head.revision if part.op.kind == OP_RANGE else 0
    return RespHeader(cluster_id=0, member_id=0, revision=revision, raft_term=0)


cdef Status step_range(
    ReadOnlyTxn *txn, RangeReader reader, uint64_t work_max, size_t bytes_max, kv_buf *out
) noexcept nogil:
    """Starts or continues the current Range. The second pass stops after its last key."""
    cdef Code code
    if not txn.in_range:
        range_free(&txn.range)
        code = range_init(
            &txn.range,
            txn.part.op.body.range_req,
            txn.head.revision,
            txn.compacted,
            header=NULL,
            out=NULL,
        )
        if checks_invariants:
            invariant(txn.range.head_revision == txn.head.revision, "read_only_txn 1")
            invariant(code == CODE_OK, "read_only_txn 2")  # `measure` has checked the revision
        # The first pass only measures, and its `keys` is still 0, which means "never stop". The
        # second stops after the keys that the first has found. With `stop_hard` it stops right
        # there, and does not search for a further key.
        txn.range.sizing = not txn.measured
        txn.range.stop_hard = txn.measured
        txn.range.stop_at = txn.part.keys
    txn.range.items_bytes_max = txn.sort_bytes_max
    cdef Status rc = range_step(
        &txn.range, reader.txn, reader.heads.freed, work_max, bytes_max, out
    )
    if rc == STATUS_PAUSED and txn.range.stopped:
        # The first pass has found `more` and `count`, so the rest of the range is not scanned.
        range_finish(out, txn.part.op.body.range_req, txn.part.more, txn.part.count)
        rc = STATUS_OK
    if checks_invariants and txn.measured and rc == STATUS_OK:
        invariant(txn.range.emitted == txn.part.keys, "read_only_txn 1")
    txn.in_range = rc == STATUS_PAUSED
    return rc


# --- the first pass. Each function returns STATUS_OK when it has finished the current part. -------

cdef void complete(ReadOnlyTxn *txn, TxnPart *part) noexcept nogil:
    """Finishes the size of a part, and of each enclosing Txn that ends with it."""
    cdef RespHeader head = header_of(txn, part)
    part.size += field_size(header_size(&head)) + int_field_size(part.succeeded)
    if part.parent != NULL:
        part.parent.size += field_size(field_size(part.size))
        if part.last:
            complete(txn, part.parent)


cdef Status choose_branch(ReadOnlyTxn *txn, bint succeeded) noexcept nogil:
    """Inserts the operations of a branch after the current part."""
    cdef const TxnReq *request = txn.part.op.body.txn_req
    cdef size_t i
    cdef size_t n = request.success_n if succeeded else request.failure_n
    txn.part.succeeded = succeeded
    txn.compares_done = 0
    if n == 0:
        complete(txn, txn.part)
        return STATUS_OK
    cdef TxnPart *parts = <TxnPart *>kv_arena_alloc(&txn.arena, n * sizeof(TxnPart))
    if parts == NULL:
        return STATUS_NO_MEMORY
    memset(parts, 0, n * sizeof(TxnPart))
    for i in range(n):
        parts[i].op = request.success[i] if succeeded else request.failure[i]
        parts[i].parent = txn.part
        parts[i].last = i + 1 == n
        # After the last operation, continue with whatever followed the enclosing Txn.
        parts[i].next = txn.part.next if parts[i].last else &parts[i + 1]
    txn.part.next = parts
    return STATUS_OK


cdef Status decide(ReadOnlyTxn *txn, RangeReader reader, uint64_t work_max) noexcept nogil:
    """Works on the next compare, and chooses a branch once the result is known."""
    cdef const TxnReq *request = txn.part.op.body.txn_req
    # `uncounted` and `cost_max` serve the applier's budget, which a gateway does not have: a
    # cost_max of 0 means no limit. Only the applier keeps `gaps`, the runs of compacted tombstones
    # that a scan can skip.
    cdef CompareView view = CompareView(
        txn=reader.txn,
        revision=txn.head.revision,
        floor=reader.heads.freed,
        uncounted=0,
        scratch=&reader.scratch,
        gaps=NULL,
    )
    if txn.compares_done == request.compare_n:
        return choose_branch(txn, succeeded=True)
    if view.floor > view.revision:
        # GC has passed the Txn's revision between two steps, so records may be missing.
        return STATUS_NOT_FOUND
    cdef Status rc = compare_step(
        &txn.compare, &view, &request.compare[txn.compares_done], cost_max=0, work_max=work_max
    )
    if rc != STATUS_OK:
        return rc
    txn.compares_done += 1
    # STATUS_PAUSED keeps this part current, so the next call goes on to the next compare.
    return STATUS_PAUSED if txn.compare.holds else choose_branch(txn, succeeded=False)


cdef Status measure(
    ReadOnlyTxn *txn, RangeReader reader, uint64_t work_max, kv_buf *out
) noexcept nogil:
    txn.code = check_range_op(txn.part.op.body.range_req, txn.head.revision, txn.compacted)
    if txn.code:
        return STATUS_OK
    cdef size_t out_before = out.n
    cdef Status rc = step_range(txn, reader, work_max, bytes_max=0, out=out)
    if checks_invariants:
        invariant(out.n == out_before, "read_only_txn 3")
    if rc == STATUS_OK:
        txn.part.size = txn.range.size
        txn.part.keys = txn.range.emitted
        txn.part.count = txn.range.count
        txn.part.more = txn.range.more
        complete(txn, txn.part)
    return rc


# --- the second pass ------------------------------------------------------------------------------

cdef void open_part(ReadOnlyTxn *txn, kv_buf *out) noexcept nogil:
    """Appends what precedes the keys or the operations of the current part."""
    cdef RespHeader head = header_of(txn, txn.part)
    if txn.part.parent != NULL:
        kv_put_u8(out, TAG_TXN_RESPONSE_RESPONSES)
        kv_put_varint(out, field_size(txn.part.size))
        # An operation's kind is also the number of its field in ResponseOp, so this is its tag.
        kv_put_u8(out, txn.part.op.kind << 3 | WIRE_DELIMITED)
        kv_put_varint(out, txn.part.size)
    if txn.part.op.kind == OP_TXN:
        txn_begin(out, &head, txn.part.succeeded)
    else:
        put_header(out, &head)


cdef Status emit(
    ReadOnlyTxn *txn, RangeReader reader, uint64_t work_max, size_t bytes_max, kv_buf *out
) noexcept nogil:
    if not txn.in_range:
        open_part(txn, out)
    if txn.part.keys:
        return step_range(txn, reader, work_max, bytes_max, out)
    if txn.part.op.kind == OP_RANGE:
        range_finish(out, txn.part.op.body.range_req, txn.part.more, txn.part.count)
    return STATUS_OK


cdef Status read_txn_step(
    ReadOnlyTxn *txn, RangeReader reader, uint64_t work_max, size_t bytes_max, kv_buf *out
) noexcept nogil:
    """Runs one step of the current pass, with the budgets and results of range_step.

    STATUS_OK ends the pass. After the first pass, check txn.code. The second appends the
    TxnResponse to `out`.
    """
    cdef size_t out_max = out.n + bytes_max
    cdef Status rc
    cdef uint64_t now = work_clock()
    cdef uint64_t until = now + work_max
    while txn.part != NULL and not txn.code:
        if now >= until or out.n >= out_max:
            return STATUS_PAUSED
        if txn.measured:
            rc = emit(txn, reader, until - now, out_max - out.n, out)
        elif txn.part.op.kind == OP_TXN:
            rc = decide(txn, reader, until - now)
        else:
            rc = measure(txn, reader, until - now, out)
        count_work(WORK_REQUEST)
        now = work_clock()
        if out.err:
            return STATUS_NO_MEMORY
        # STATUS_PAUSED means that the part is unfinished. The loop decides whether the step ends.
        if rc == STATUS_OK:
            txn.part = txn.part.next
        elif rc != STATUS_PAUSED:
            return rc
    # The pass has ended, or txn.code refuses the Txn. The second pass starts at the first part.
    txn.measured = True
    txn.part = &txn.whole
    return STATUS_OK
