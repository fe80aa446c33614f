"""Estimates the memory that the applier would need for a request's deletes.

A short request can delete millions of keys in one transaction. Once it is in the log, every member
executes it, and again after each restart. So under a memory limit, `proposer` asks here first.

The number of keys comes from the stored counts. The size of the keys, and of their values with
`prev_kv`, is the average of the first 10,000. A Txn counts with its larger branch, because the
compares may change.

Invariant: counting stops after WORK_MAX per request, and so does sampling. A range that was not
read adds nothing, so it never causes a refusal.
"""

from libc.stdint cimport UINT32_MAX, UINT64_MAX, int64_t, uint8_t
from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_arena_reset, kv_buf
from kvnode._core.bytes.protobuf_fields cimport Fields, fields_of, next_repeated
from kvnode._core.codec.field_numbers cimport FIELD_TXN_BATCH_TXNS
from kvnode._core.codec.kv_messages cimport (
    OP_DELETE_RANGE,
    OP_TXN,
    DeleteReq,
    Op,
    RangeReq,
    TxnReq,
    decode_delete_range,
    decode_txn,
)
from kvnode._core.codec.lease_messages cimport LeaseReq, decode_lease
from kvnode._core.mvcc.lease_keys cimport LEASE_KEY_BYTES, lease_entry
from kvnode._core.mvcc.ranges cimport RangeState, range_free, range_init, range_step
from kvnode._core.shared.codes cimport (
    CODE_OK,
    KIND_DELETE_RANGE,
    KIND_LEASE_REVOKE,
    KIND_TXN,
    KIND_TXN_BATCH,
)
from kvnode._core.shared.work cimport work_done
from kvnode._core.storage.store cimport (
    TREE_LEASE_KEYS,
    TreeScan,
    kv_store,
    scan_close,
    scan_next,
    scan_range,
)

# Deleting a key of 13, 40 or 250 bytes took 220, 390 or 1,700 bytes.
cdef enum:
    BYTES_PER_KEY = 160  # besides the copies
    KEY_COPIES = 7
    RESPONSE_COPIES = 3
    BYTES_PER_LEASE_KEY = 500
    WORK_MAX = 500_000  # in the units of shared/work
    SAMPLE_WORK = 10_000
    WORK_PER_RANGE = 50

cdef struct DeleteEstimator:
    const kv_store *ops
    void *txn
    int64_t revision
    kv_buf *out  # stays empty
    uint64_t bytes_max
    int64_t count_work_left
    int64_t scan_work_left


cdef uint64_t measure(
    DeleteEstimator *estimator, const RangeReq *request, int64_t *work_left
) noexcept nogil:
    """Returns the count of a Range with `count_only`, and otherwise the average size of a key."""
    cdef RangeState state
    cdef uint64_t before = work_done()
    if work_left[0] <= 0:
        return 0
    range_init(&state, request, estimator.revision, compacted=0, header=NULL, out=estimator.out)
    state.sizing = True
    cdef uint64_t work_max = work_left[0] if request.count_only else SAMPLE_WORK
    range_step(
        &state,
        estimator.ops,
        estimator.txn,
        floor=0,
        work_max=work_max,
        bytes_max=0,
        out=estimator.out,
    )
    work_left[0] -= WORK_PER_RANGE + work_done() - before
    cdef uint64_t found = state.count
    if found and not request.count_only:
        found = state.size // found
    range_free(&state)
    return found


cdef uint64_t bytes_for_delete(DeleteEstimator *estimator, const DeleteReq *delete) noexcept nogil:
    cdef RangeReq request
    if delete.key.n == 0 or delete.range_end.n == 0:
        return 0
    memset(&request, 0, sizeof(request))
    request.key = delete.key
    request.range_end = delete.range_end
    request.count_only = True
    cdef uint64_t keys = measure(estimator, &request, &estimator.count_work_left)
    if keys == 0 or keys * BYTES_PER_KEY > estimator.bytes_max:
        return keys * BYTES_PER_KEY
    request.count_only = False
    request.keys_only = True
    cdef uint64_t key_bytes = measure(estimator, &request, &estimator.scan_work_left)
    cdef uint64_t each = BYTES_PER_KEY + KEY_COPIES * key_bytes
    if delete.prev_kv:
        request.keys_only = False
        each += RESPONSE_COPIES * measure(estimator, &request, &estimator.scan_work_left)
    return keys * each


cdef uint64_t bytes_for_branch(
    DeleteEstimator *estimator, const Op *ops, size_t count
) noexcept nogil:
    cdef uint64_t size = 0
    cdef size_t i
    for i in range(count):
        if ops[i].kind == OP_DELETE_RANGE:
            size += bytes_for_delete(estimator, ops[i].body.delete_req)
        elif ops[i].kind == OP_TXN:
            size += bytes_for_txn(estimator, ops[i].body.txn_req)
    return size


cdef uint64_t bytes_for_txn(DeleteEstimator *estimator, const TxnReq *txn) noexcept nogil:
    return max(
        bytes_for_branch(estimator, txn.success, txn.success_n),
        bytes_for_branch(estimator, txn.failure, txn.failure_n),
    )


cdef uint64_t bytes_for_encoded_txn(
    DeleteEstimator *estimator, kv_slice body, kv_arena *arena
) noexcept nogil:
    cdef TxnReq txn
    kv_arena_reset(arena)
    if decode_txn(body.p, body.n, &txn, arena) != CODE_OK:
        return 0
    return bytes_for_txn(estimator, &txn)


cdef uint64_t bytes_for_lease(DeleteEstimator *estimator, int64_t lease) noexcept nogil:
    cdef uint8_t start[LEASE_KEY_BYTES]
    cdef uint8_t end[LEASE_KEY_BYTES]
    cdef uint64_t keys = 0
    cdef TreeScan scan = scan_range(
        estimator.ops,
        estimator.txn,
        TREE_LEASE_KEYS,
        lease_entry(start, lease, main=0, sub=0),
        lease_entry(end, lease, main=UINT64_MAX, sub=UINT32_MAX),
    )
    while keys < WORK_MAX and scan_next(&scan):
        keys += 1
    scan_close(&scan)
    return BYTES_PER_LEASE_KEY * keys


cdef uint64_t delete_memory(
    RangeReader reader, int kind, kv_slice body, uint64_t bytes_max, kv_arena *arena
) noexcept:
    cdef DeleteEstimator estimator = DeleteEstimator(
        ops=&reader.store.ops,
        txn=reader.txn,
        revision=reader.heads.revision,
        out=&reader.out,
        bytes_max=bytes_max,
        count_work_left=WORK_MAX,
        scan_work_left=WORK_MAX,
    )
    cdef Fields items = fields_of(body.p, body.n)
    cdef DeleteReq delete
    cdef LeaseReq lease
    cdef uint64_t size = 0
    if kind == KIND_DELETE_RANGE:
        decode_delete_range(body.p, body.n, &delete)
        size = bytes_for_delete(&estimator, &delete)
    elif kind == KIND_LEASE_REVOKE:
        decode_lease(body.p, body.n, &lease)
        size = bytes_for_lease(&estimator, lease.id)
    elif kind == KIND_TXN:
        size = bytes_for_encoded_txn(&estimator, body, arena)
    elif kind == KIND_TXN_BATCH:
        while next_repeated(&items, FIELD_TXN_BATCH_TXNS):
            size += bytes_for_encoded_txn(&estimator, items.data, arena)
    return size
