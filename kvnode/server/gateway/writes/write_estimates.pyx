# distutils: language = c++
"""Estimates the memory that a write would take, and the size of its response.

A short request can delete or return millions of keys in one transaction. Once it is in the Raft
log, every member executes it, and its response can no longer wait for memory. So it is estimated
first. Without a memory limit, only the response matters.

The estimate visits every live key of a range, because any smaller sample could miss the few keys or
values that have most of its bytes. The index has their sizes, so this takes a small part of the
write's own time. A Txn counts with its larger branch, because the compares may change. The events
for this gateway's watches count too, because it holds those of a whole revision at once.

The count runs in steps of about 1 ms, between which the gateway serves other clients. A write that
can never fit is refused. The others wait until they fit beside the writes in progress, so one that
needs all the memory runs alone.

Here every operation that deletes or returns keys is a scan (`Scan`). Each step has three phases:

    list_scans    lists the scans of the current Txn, always in the same order
    count_scans   counts their keys; only this phase pauses, and saves its position
    sum_scans     adds up what is counted so far, to compare it with the limit

For example, a step pauses in the third of five scans. Its WriteEstimate then has three sizes in
`scans`, and the next step adds to the last of them from `next_key` on. A batch is counted one Txn
after the other, and resumes at `batch_at`.

Invariants:
1. What has not been counted never counts as zero. The write waits for it, or is refused.
2. Each step makes progress. It decodes the current Txn again, but visits no key again.
3. Counting stops after the step in which the write turns out not to fit. Without a memory limit,
   that is when its response exceeds RESPONSE_BYTES_MAX.
4. The estimate does not depend on where the steps end.
"""

from libc.stdint cimport UINT32_MAX, UINT64_MAX, int64_t, uint8_t
from libc.string cimport memset
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_arena_reset
from kvnode._core.codec.kv_messages cimport (
    OP_DELETE_RANGE,
    OP_PUT,
    OP_RANGE,
    OP_TXN,
    BatchIter,
    DeleteReq,
    Op,
    PutReq,
    RangeReq,
    TxnReq,
    batch_iter,
    decode_delete_range,
    decode_put,
    decode_txn,
    next_in_batch,
)
from kvnode._core.codec.lease_messages cimport LeaseReq, decode_lease
from kvnode._core.mvcc.failed_reads cimport fail_read
from kvnode._core.mvcc.key_index cimport (
    IndexIter,
    entry_is_live,
    entry_kv_bytes,
    iter_close,
    iter_init,
    iter_next,
)
from kvnode._core.mvcc.lease_keys cimport LEASE_KEY_BYTES, lease_entry
from kvnode._core.mvcc.ranges cimport has_filters, needs_sorting
from kvnode._core.mvcc.records cimport Record, check_memory, read_head, required
from kvnode._core.shared.codes cimport (
    CODE_DELETE_TOO_LARGE,
    CODE_OK,
    ITEM_READ,
    KIND_LEASE_PURGE,
    KIND_LEASE_REVOKE,
    KIND_PUT,
    KIND_TXN,
    KIND_TXN_BATCH,
)
from kvnode._core.shared.work cimport (
    DECODED_PER_WORK,
    STEP_WORK,
    WORK_STEP,
    count_work,
    work_clock,
)
from kvnode._core.storage.store cimport (
    STATUS_NOT_FOUND,
    STATUS_OK,
    STATUS_PAUSED,
    STATUS_RAISED,
    STATUS_TOO_LARGE,
    TREE_LEASE_KEYS,
    Status,
    StoreTxn,
    TreeScan,
    scan_close,
    scan_next,
    scan_range,
)
from kvnode.server.gateway.memory.accounts cimport WriteSize

from kvnode.base.limits import RESPONSE_BYTES_MAX

cdef uint64_t response_bytes_max = RESPONSE_BYTES_MAX

# Deleting a key of 13, 40 or 250 bytes took 220, 390 or 1,700 bytes.
cdef enum:
    BYTES_PER_KEY = 260  # besides the copies
    KEY_COPIES = 7
    RESPONSE_COPIES = 6  # in the applier, the gateway, and the sockets of both
    BYTES_PER_BARE_KEY = 16  # in the response to keys_only, besides the key
    BYTES_PER_EVENT = 48  # besides its key
    EVENT_COPIES = 4
    BYTES_PER_LEASE_KEY = 500
    LEASE_KEYS_MAX = 500_000  # are counted; a larger lease is assumed to take all the memory

# One step of an estimate. Each add_* adds to *size, and returns STATUS_OK, STATUS_PAUSED,
# STATUS_TOO_LARGE above bytes_max, or the failure of a read.
cdef struct Estimator:
    WriteEstimate *estimate
    StoreTxn txn
    void *watched  # an InterestIndex
    kv_arena *arena
    uint64_t bytes_max  # of memory; 0 for no limit
    bint has_response  # a batch reports no results of its items, so prev_kv takes no memory
    uint64_t until  # the work_clock() at which a scan pauses

# The keys of an operation.
cdef struct Scan:
    kv_slice key
    kv_slice range_end
    bint deletes
    bint returns_values
    uint64_t keys_max  # the limit of a Range
    bint picks_keys  # it sorts or filters, so its keys need not be the first ones


cdef void start_message(Estimator *estimator, kv_slice body) noexcept:
    """Starts a step, and counts the decoding of its request.

    Each step decodes the request again. For a large one, that alone could use up the step. So the
    step lasts at least as long again as the decoding.
    """
    cdef uint64_t decoding = WORK_STEP + body.n // DECODED_PER_WORK
    count_work(decoding)
    estimator.until = work_clock() + max(decoding, <uint64_t>STEP_WORK)


cdef uint64_t measure_removal(
    const Estimator *estimator, const IndexIter *index_iter, uint64_t *size
) except? 0:
    """Adds a key's removal and events to *size. Returns how many copies of its value they hold."""
    cdef InterestIndex watched = <InterestIndex>estimator.watched
    cdef uint64_t event_bytes = EVENT_COPIES * (BYTES_PER_EVENT + index_iter.key.n)
    size[0] += BYTES_PER_KEY + KEY_COPIES * index_iter.key.n
    # `find` fills `matches` with this gateway's watched ranges that contain the key.
    watched.find(index_iter.key)
    count_work(watched.matches.size())
    if not watched.matches.empty():
        size[0] += event_bytes
    for interest in watched.matches:
        if interest.prevs:  # the event is encoded once more, with prev_kv
            size[0] += event_bytes
            return EVENT_COPIES
    return 0


cdef uint64_t growth_of_picked(
    WriteEstimate *estimate, const Scan *scan, uint64_t so_far, uint64_t key_bytes
) noexcept:
    """Returns what a key adds to the response of a Range that may return any `keys_max` keys.

    That response is at most the sum of all keys, and at most `keys_max` times the largest.
    """
    estimate.largest = max(estimate.largest, key_bytes)
    cdef uint64_t bound = min(scan.keys_max, <uint64_t>UINT32_MAX) * estimate.largest
    return min(key_bytes, bound - so_far)


cdef Status measure_key(
    const Estimator *estimator, const IndexIter *index_iter, const Scan *scan, WriteSize *size
) except STATUS_RAISED:
    """Adds the iterator's key, which is live, to *size."""
    cdef uint64_t event_copies = 0, response_bytes = 0
    cdef Record record
    cdef Status rc
    if scan.deletes:
        event_copies = measure_removal(estimator, index_iter, &size.memory)
    cdef uint64_t kv_bytes = entry_kv_bytes(index_iter.key.n, &index_iter.entry)
    # The size of a large value does not fit into the index.
    if kv_bytes == 0 and (event_copies or scan.returns_values):
        rc = read_head(index_iter.txn, index_iter.entry.mod_main, index_iter.entry.mod_sub, &record)
        if rc != STATUS_OK:
            return required(rc)  # the index names this record, so a missing one is corruption
        kv_bytes = record.kv_bytes
    if scan.returns_values:
        response_bytes = kv_bytes
    elif not scan.deletes:
        response_bytes = BYTES_PER_BARE_KEY + index_iter.key.n
    if scan.picks_keys:
        response_bytes = growth_of_picked(estimator.estimate, scan, size.response, response_bytes)
    size.response += response_bytes
    size.memory += event_copies * kv_bytes + RESPONSE_COPIES * response_bytes
    return STATUS_OK


cdef Status add_keys(Estimator *estimator, const Scan *scan, WriteSize *size) except STATUS_RAISED:
    """Adds the scan's keys from `next_key` on. It leaves `next_key` empty at their end."""
    cdef WriteEstimate *estimate = estimator.estimate
    cdef kv_slice start = kv_slice(estimate.next_key.data(), estimate.next_key.size())
    cdef IndexIter index_iter
    iter_init(&index_iter, estimator.txn, start, scan.range_end)
    cdef Status rc = iter_next(&index_iter)
    while rc == STATUS_OK:
        if entry_is_live(&index_iter.entry):
            rc = measure_key(estimator, &index_iter, scan, size)
            estimate.keys_left -= 1
        # A Range that has reached its limit ends as if it had no further keys.
        rc = rc or (iter_next(&index_iter) if estimate.keys_left else STATUS_NOT_FOUND)
        if work_clock() >= estimator.until:
            break
    estimate.next_key.clear()
    if rc == STATUS_OK:
        # The step has ended at a key that is not counted yet. The next one starts there.
        estimate.next_key.assign(index_iter.key.p, index_iter.key.p + index_iter.key.n)
    iter_close(&index_iter)
    if rc not in (STATUS_OK, STATUS_NOT_FOUND):
        return rc
    return STATUS_PAUSED if work_clock() >= estimator.until else STATUS_OK


cdef Status count_scans(Estimator *estimator, vector[Scan] &scans) except STATUS_RAISED:
    """Counts each scan into its item of `estimate.scans`. It resumes where the last step ended."""
    cdef WriteEstimate *estimate = estimator.estimate
    cdef size_t started
    cdef const Scan *scan
    cdef Status rc = STATUS_OK
    while rc == STATUS_OK:
        started = estimate.scans.size()
        # Finish the last scan that was started, and then start the next.
        if not estimate.next_key.empty():
            rc = add_keys(estimator, &scans[started - 1], &estimate.scans[started - 1])
        elif started < scans.size():
            scan = &scans[started]
            estimate.scans.push_back(WriteSize(memory=0, response=0))
            estimate.keys_left = UINT64_MAX if scan.picks_keys else scan.keys_max
            estimate.largest = 0
            estimate.next_key.assign(scan.key.p, scan.key.p + scan.key.n)
        else:
            break
    return rc


cdef bint is_scan(const Estimator *estimator, const Op *op) noexcept:
    if op.kind == OP_RANGE:
        return estimator.has_response and not op.body.range_req.count_only
    if op.kind == OP_PUT:
        return estimator.has_response and op.body.put_req.prev_kv
    return op.kind == OP_DELETE_RANGE and (estimator.bytes_max or op.body.delete_req.prev_kv)


cdef Scan scan_of_put(const PutReq *put) noexcept:
    return Scan(
        key=put.key,
        range_end=kv_slice(NULL, 0),
        deletes=False,
        returns_values=True,
        keys_max=1,
        picks_keys=False,
    )


cdef Scan scan_of_delete(const Estimator *estimator, const DeleteReq *delete) noexcept:
    return Scan(
        key=delete.key,
        range_end=delete.range_end,
        deletes=True,
        returns_values=delete.prev_kv and estimator.has_response,
        keys_max=UINT64_MAX,
        picks_keys=False,
    )


cdef Scan scan_of_range(const RangeReq *request) noexcept:
    return Scan(
        key=request.key,
        range_end=request.range_end,
        deletes=False,
        returns_values=not request.keys_only,
        keys_max=<uint64_t>request.limit if request.limit > 0 else UINT64_MAX,
        picks_keys=needs_sorting(request) or has_filters(request),
    )


cdef const Op *op_at(const TxnReq *txn, size_t i) noexcept:
    """Numbers the operations of both branches, starting with `success`."""
    return &txn.success[i] if i < txn.success_n else &txn.failure[i - txn.success_n]


cdef void list_scans(const Estimator *estimator, const TxnReq *txn, vector[Scan] &scans) except *:
    """Appends the scans of both branches, depth first."""
    cdef const Op *op
    cdef size_t i
    for i in range(txn.success_n + txn.failure_n):
        op = op_at(txn, i)
        if op.kind == OP_TXN:
            list_scans(estimator, op.body.txn_req, scans)
        elif not is_scan(estimator, op):
            continue
        elif op.kind == OP_DELETE_RANGE:
            scans.push_back(scan_of_delete(estimator, op.body.delete_req))
        elif op.kind == OP_PUT:
            scans.push_back(scan_of_put(op.body.put_req))
        else:
            scans.push_back(scan_of_range(op.body.range_req))


cdef inline WriteSize sum_of(WriteSize a, WriteSize b) noexcept:
    return WriteSize(memory=a.memory + b.memory, response=a.response + b.response)


cdef WriteSize sum_scans(const Estimator *estimator, const TxnReq *txn, size_t *position) noexcept:
    """Returns what is counted so far for the larger branch.

    *position is the index of the Txn's first scan in the list, and advances past its scans.
    """
    cdef WriteSize size, success = WriteSize(memory=0, response=0), failure = success
    cdef const Op *op
    cdef size_t i
    for i in range(txn.success_n + txn.failure_n):
        op = op_at(txn, i)
        if op.kind == OP_TXN:
            size = sum_scans(estimator, op.body.txn_req, position)
        elif is_scan(estimator, op) and position[0] < estimator.estimate.scans.size():
            # Only the scans that count_scans has started have an item in `estimate.scans`.
            size = estimator.estimate.scans[position[0]]
            position[0] += 1
        else:
            continue
        if i < txn.success_n:
            success = sum_of(success, size)
        else:
            failure = sum_of(failure, size)
    return WriteSize(
        memory=max(success.memory, failure.memory),
        response=max(success.response, failure.response),
    )


cdef Status add_txn(Estimator *estimator, const TxnReq *txn, WriteSize *size) except STATUS_RAISED:
    """Changes *size only if it has finished counting."""
    cdef vector[Scan] scans
    cdef size_t position = 0
    list_scans(estimator, txn, scans)
    cdef Status rc = count_scans(estimator, scans)
    cdef WriteSize total = sum_of(size[0], sum_scans(estimator, txn, &position))
    if 0 < estimator.bytes_max < total.memory:
        return STATUS_TOO_LARGE
    if rc == STATUS_PAUSED and estimator.bytes_max == 0 and total.response > response_bytes_max:
        rc = STATUS_OK  # the write will run alone, so counting more would change nothing
    if rc == STATUS_OK:
        total.response = min(total.response, response_bytes_max)
        size[0] = total
    return rc


cdef Status add_op(Estimator *estimator, Op *op, WriteSize *size) except STATUS_RAISED:
    """Counts a Put or a DeleteRange as a Txn with that one operation."""
    cdef TxnReq txn
    memset(&txn, 0, sizeof(txn))
    txn.success = op
    txn.success_n = 1
    return add_txn(estimator, &txn, size)


cdef Status add_encoded_txn(
    Estimator *estimator, kv_slice body, WriteSize *size
) except STATUS_RAISED:
    cdef TxnReq txn
    kv_arena_reset(estimator.arena)
    cdef Code code = decode_txn(body.p, body.n, &txn, estimator.arena)
    check_memory(estimator.arena.err)
    start_message(estimator, body)
    if code != CODE_OK:
        return STATUS_OK  # the applier refuses this item of a batch
    return add_txn(estimator, &txn, size)


cdef Status add_batch(Estimator *estimator, kv_slice body, WriteSize *size) except STATUS_RAISED:
    cdef WriteEstimate *estimate = estimator.estimate
    cdef uint64_t until = work_clock() + STEP_WORK
    cdef Status rc
    cdef kv_slice item
    cdef BatchIter items
    batch_iter(&items, body.p + estimate.batch_at, body.n - estimate.batch_at)
    while next_in_batch(&items, &item) == ITEM_READ:
        rc = add_encoded_txn(estimator, item, size)
        if rc != STATUS_OK:
            return rc
        estimate.scans.clear()
        estimate.batch_at = items.p - body.p
        if work_clock() >= until:
            return STATUS_PAUSED
    return STATUS_OK


cdef uint64_t bytes_for_lease(Estimator *estimator, int64_t lease) noexcept:
    cdef uint8_t start[LEASE_KEY_BYTES]
    cdef uint8_t end[LEASE_KEY_BYTES]
    cdef uint64_t keys = 0
    cdef TreeScan scan = scan_range(
        estimator.txn,
        TREE_LEASE_KEYS,
        lease_entry(start, lease, main=0, sub=0),
        lease_entry(end, lease, main=UINT64_MAX, sub=UINT32_MAX),
    )
    while keys < LEASE_KEYS_MAX and scan_next(&scan):
        keys += 1
    if scan_close(&scan) != STATUS_OK or keys == LEASE_KEYS_MAX:
        return estimator.bytes_max
    return BYTES_PER_LEASE_KEY * keys


cdef Status add_request(
    Estimator *estimator, int kind, kv_slice body, WriteSize *size
) except STATUS_RAISED:
    cdef DeleteReq delete
    cdef PutReq put
    cdef LeaseReq lease
    cdef Op op
    if kind == KIND_TXN:
        return add_encoded_txn(estimator, body, size)
    if kind == KIND_TXN_BATCH:
        return add_batch(estimator, body, size)
    if kind in (KIND_LEASE_REVOKE, KIND_LEASE_PURGE):  # a purge is a revoke that checks the owner
        decode_lease(body.p, body.n, &lease)
        size.memory = bytes_for_lease(estimator, lease.id)
        return STATUS_OK  # a revoke is never too large, because its lease would expire anyway
    if kind == KIND_PUT:
        decode_put(body.p, body.n, &put)
        op.kind = OP_PUT
        op.body.put_req = &put
    else:
        decode_delete_range(body.p, body.n, &delete)
        op.kind = OP_DELETE_RANGE
        op.body.delete_req = &delete
    start_message(estimator, body)
    return add_op(estimator, &op, size)


cdef Status estimate_step(
    WriteEstimate *estimate,
    RangeReader reader,
    InterestIndex watched,
    int kind,
    kv_slice body,
    uint64_t bytes_max,
    kv_arena *arena,
    Code *code,
) except STATUS_RAISED:
    """Continues the estimate of a valid write for one step, and resets the arena.

    Returns STATUS_PAUSED or STATUS_OK. After STATUS_OK, estimate.size is complete unless *code
    refuses the write. `bytes_max` is the memory that it may take, or 0 for no limit.
    Each call may use a newer read snapshot.
    """
    cdef Estimator estimator = Estimator(
        estimate=estimate,
        txn=reader.txn,
        watched=<void *>watched,
        arena=arena,
        bytes_max=bytes_max,
        has_response=kind != KIND_TXN_BATCH,
        until=0,
    )
    cdef Status rc = add_request(&estimator, kind, body, &estimate.size)
    code[0] = CODE_OK
    if rc in (STATUS_OK, STATUS_PAUSED):
        return rc
    # The write is too large, or a read has failed. The estimate ends with a refusal (invariant 1).
    code[0] = CODE_DELETE_TOO_LARGE if rc == STATUS_TOO_LARGE else fail_read(rc)
    return STATUS_OK
