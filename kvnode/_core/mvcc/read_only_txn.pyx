"""Executes a Txn without writes in slices, on a gateway's snapshots. Caller: gateway/long_reads.

Protobuf puts the size of each nested response in front of it, so there are two passes. The first
evaluates the compares, lists the operations of the chosen branches, and measures each Range. The
second writes the response from front to back, so the caller can send each slice and forget it.

Invariants:
1. All slices read the same revision, so the response is the one that txn_executor.pyx would give.
2. Only the first pass refuses a Txn, unless freeing overtakes the second.
3. Memory depends on the request and on one sorted Range, but not on the size of the response.
"""

from libc.string cimport memset

from kvnode._core.bytes.buf cimport (
    kv_arena_alloc, kv_arena_free, kv_buf_free, kv_put_u8, kv_put_varint, kv_varint_size,
)
from kvnode._core.bytes.protobuf_fields cimport WIRE_DELIMITED, int_field_size
from kvnode._core.codec.field_numbers cimport TAG_TXN_RESPONSE_RESPONSES
from kvnode._core.codec.kv_messages cimport (
    OP_RANGE, OP_TXN, decode_txn, header_size, put_header, range_finish, txn_begin,
)
from kvnode._core.mvcc.compares cimport CompareView, check_range_op, compare_step
from kvnode._core.mvcc.ranges cimport RANGE_MORE, range_free, range_init, range_step, read_numbers
from kvnode._core.mvcc.records cimport REC_NOMEM, REC_NONE, REC_OK
from kvnode._core.mvcc.revision_set cimport revisions_bytes
from kvnode._core.shared.work cimport WORK_REQUEST, count_work, work_done

cdef extern from *:
    """
    static size_t kv_arena_bytes(const kv_arena *a) {
      size_t n = 0;
      for (const kv_block *b = a->head; b; b = b->next) n += b->cap;
      return n;
    }
    """
    size_t kv_arena_bytes(const kv_arena *a) noexcept nogil


cdef void find_lowest(ReadOnlyTxn *t, const Op *ops, size_t n) noexcept nogil:
    """Lowers t.lowest to the oldest readable revision that these operations name."""
    cdef size_t i
    for i in range(n):
        if ops[i].kind == OP_TXN:
            find_lowest(t, ops[i].body.txn_req.success, ops[i].body.txn_req.success_n)
            find_lowest(t, ops[i].body.txn_req.failure, ops[i].body.txn_req.failure_n)
        elif ops[i].body.range_req.revision >= max(t.compacted, 1):
            t.lowest = min(t.lowest, ops[i].body.range_req.revision)


cdef int read_txn_init(ReadOnlyTxn *t, RangeReader reader, kv_slice body,
                       const RespHeader *head) noexcept nogil:
    # reader.heads does not tell "never compacted" from "compacted at 0", but etcd's Txn does.
    cdef int64_t[4] compact = [-1, 0, 0, 0]
    cdef int rc = read_numbers(&reader.store.ops, reader.txn, "compact", <uint64_t *>compact, 4, 4)
    if decode_txn(body.p, body.n, &t.request, &t.arena):
        return REC_NOMEM
    t.compacted = compact[0]
    t.head = head[0]
    t.head.revision = t.lowest = reader.heads.revision
    t.whole.op.kind = OP_TXN
    t.whole.op.body.txn_req = &t.request
    t.part = &t.whole
    find_lowest(t, &t.whole.op, 1)
    return rc


cdef size_t read_txn_bytes(const ReadOnlyTxn *t) noexcept nogil:
    return kv_arena_bytes(&t.arena) + revisions_bytes(&t.range.stamped)


cdef void read_txn_free(ReadOnlyTxn *t) noexcept nogil:
    kv_arena_free(&t.arena)
    kv_buf_free(&t.compare.at)
    range_free(&t.range)


cdef inline uint64_t field_size(uint64_t message_bytes) noexcept nogil:
    return 1 + kv_varint_size(message_bytes) + message_bytes


cdef RespHeader header_of(const ReadOnlyTxn *t, const TxnPart *part) noexcept nogil:
    if part.parent == NULL:
        return t.head
    return RespHeader(0, 0, t.head.revision if part.op.kind == OP_RANGE else 0, 0)


cdef int step_range(ReadOnlyTxn *t, RangeReader reader, uint64_t work_max, size_t bytes_max,
                    kv_buf *out) noexcept nogil:
    """Starts or continues the current Range. The second pass stops after its last key."""
    if not t.in_range:
        range_free(&t.range)
        range_init(&t.range, t.part.op.body.range_req, t.head.revision, t.compacted, NULL, NULL)
        t.range.sizing = not t.measured
        t.range.stop_hard = t.measured
        t.range.stop_at = t.part.keys
    t.range.items_bytes_max = t.sort_bytes_max
    cdef int rc = range_step(&t.range, &reader.store.ops, reader.txn, reader.heads.freed, work_max,
                             bytes_max, out)
    if rc == RANGE_MORE and t.range.stopped:
        range_finish(out, t.part.op.body.range_req, t.part.more, t.part.count)
        rc = REC_OK
    t.in_range = rc == RANGE_MORE
    return rc


# --- the first pass. Each function returns REC_OK when it has finished the current part. ----------

cdef void complete(ReadOnlyTxn *t, TxnPart *part) noexcept nogil:
    """Finishes the size of a part, and of each enclosing Txn that ends with it."""
    cdef RespHeader head = header_of(t, part)
    part.size += field_size(header_size(&head)) + int_field_size(part.succeeded)
    if part.parent != NULL:
        part.parent.size += field_size(field_size(part.size))
        if part.last:
            complete(t, part.parent)


cdef int choose_branch(ReadOnlyTxn *t, bint succeeded) noexcept nogil:
    """Inserts the operations of a branch after the current part."""
    cdef const TxnReq *r = t.part.op.body.txn_req
    cdef size_t i, n = r.success_n if succeeded else r.failure_n
    t.part.succeeded = succeeded
    t.compares_done = 0
    if n == 0:
        complete(t, t.part)
        return REC_OK
    cdef TxnPart *parts = <TxnPart *>kv_arena_alloc(&t.arena, n * sizeof(TxnPart))
    if parts == NULL:
        return REC_NOMEM
    memset(parts, 0, n * sizeof(TxnPart))
    for i in range(n):
        parts[i].op = r.success[i] if succeeded else r.failure[i]
        parts[i].parent = t.part
        parts[i].last = i + 1 == n
        parts[i].next = t.part.next if parts[i].last else &parts[i + 1]
    t.part.next = parts
    return REC_OK


cdef int decide(ReadOnlyTxn *t, RangeReader reader, uint64_t work_max) noexcept nogil:
    """Works on the next compare, and chooses a branch once the result is known."""
    cdef const TxnReq *r = t.part.op.body.txn_req
    cdef CompareView view = CompareView(ops=&reader.store.ops, txn=reader.txn, revision=t.head.revision, floor=reader.heads.freed, uncounted=0, scratch=&reader.scratch, gaps=NULL)
    if t.compares_done == r.compare_n:
        return choose_branch(t, True)
    if view.floor > view.revision:
        return REC_NONE
    cdef int rc = compare_step(&t.compare, &view, &r.compare[t.compares_done], work_max)
    if rc != REC_OK:
        return rc
    t.compares_done += 1
    return RANGE_MORE if t.compare.holds else choose_branch(t, False)


cdef int measure(ReadOnlyTxn *t, RangeReader reader, uint64_t work_max, kv_buf *out) noexcept nogil:
    t.code = check_range_op(t.part.op.body.range_req, t.head.revision, t.compacted)
    if t.code:
        return REC_OK
    cdef int rc = step_range(t, reader, work_max, 0, out)
    if rc == REC_OK:
        t.part.size = t.range.size
        t.part.keys = t.range.emitted
        t.part.count = t.range.count
        t.part.more = t.range.more
        complete(t, t.part)
    return rc


# --- the second pass ------------------------------------------------------------------------------

cdef void open_part(ReadOnlyTxn *t, kv_buf *out) noexcept nogil:
    """Appends what precedes the keys or the operations of the current part."""
    cdef RespHeader head = header_of(t, t.part)
    if t.part.parent != NULL:
        kv_put_u8(out, TAG_TXN_RESPONSE_RESPONSES)
        kv_put_varint(out, field_size(t.part.size))
        kv_put_u8(out, t.part.op.kind << 3 | WIRE_DELIMITED)
        kv_put_varint(out, t.part.size)
    if t.part.op.kind == OP_TXN:
        txn_begin(out, &head, t.part.succeeded)
    else:
        put_header(out, &head)


cdef int emit(ReadOnlyTxn *t, RangeReader reader, uint64_t work_max, size_t bytes_max,
              kv_buf *out) noexcept nogil:
    if not t.in_range:
        open_part(t, out)
    if t.part.keys:
        return step_range(t, reader, work_max, bytes_max, out)
    if t.part.op.kind == OP_RANGE:
        range_finish(out, t.part.op.body.range_req, t.part.more, t.part.count)
    return REC_OK


cdef int read_txn_step(ReadOnlyTxn *t, RangeReader reader, uint64_t work_max, size_t bytes_max,
                       kv_buf *out) noexcept nogil:
    cdef size_t out_max = out.n + bytes_max
    cdef int rc
    cdef uint64_t until = work_done() + work_max
    while t.part != NULL and not t.code:
        if work_done() >= until or out.n >= out_max:
            return RANGE_MORE
        if t.measured:
            rc = emit(t, reader, until - work_done(), out_max - out.n, out)
        elif t.part.op.kind == OP_TXN:
            rc = decide(t, reader, until - work_done())
        else:
            rc = measure(t, reader, until - work_done(), out)
        count_work(WORK_REQUEST)
        if out.err:
            return REC_NOMEM
        if rc == REC_OK:
            t.part = t.part.next
        elif rc != RANGE_MORE:
            return rc
    t.measured = True
    t.part = &t.whole
    return REC_OK
