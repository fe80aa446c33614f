"""Leases in the state machine: their records and attached keys; grant, revoke and checkpoint.

There is no clock here, because all members must reach the same state. The leader tracks the time,
and learns of each change from a LeaseEvent. A lease ends when its revoke is applied. A lease
checkpoint stores its remaining time, so that a new leader need not start at the whole TTL.

mvcc/lease_keys.pxd stores which keys are attached. It names a key by the revision (main, sub) of
its latest record (_core/mvcc).

TREE_LEASES: key lease id, u64 BE (an int64 as its bits). Value:

    0  u32 crc32c of the key and of bytes 4..   4  u8 version = 1   5  u8[3] zero
    8  i64 granted TTL, seconds
   16  i64 remaining seconds at the last checkpoint; 0: the whole TTL
   24  u64 the Raft log index of the grant. It is left out if it is 0

Invariants:
1. TREE_LEASE_KEYS has (lease, main, sub) exactly if (main, sub) is a key's latest record and has
   that lease. The lease then exists. Garbage collection never deletes such a record, because it is
   the latest.
2. A revoke deletes its keys in byte order, in one revision. Without keys it uses no revision.
3. The state hash covers grants, revokes and checkpoints. Attachments follow from the records.
4. The leader's revokes and checkpoints don't affect a grant that it had not seen yet. They name the
   index before which it knew all grants, because a client may grant the same ID again meanwhile.

owners.pyx stores who granted a lease.
state/lessor.py handles expiry. lease_messages.pyx fills in generated ids and the minimum TTL.
"""

from itertools import islice

from libc.stdint cimport UINT32_MAX, UINT64_MAX, uint8_t, uint32_t
from libc.stdlib cimport qsort
from libc.string cimport memset

from kvnode._core.bytes.buf cimport (
    kv_buf_clear,
    kv_buf_grow,
    kv_load_be64,
    kv_load_u32,
    kv_load_u64,
    kv_put_bytes,
    kv_rd,
    kv_rd_init,
    kv_slice_cmp,
    kv_store_u32,
    kv_store_u64,
)
from kvnode._core.bytes.crc32c cimport kv_crc32c, kv_crc_init
from kvnode._core.bytes.slices cimport bytes_of
from kvnode._core.codec.lease_messages cimport LeaseCheckpoint, next_checkpoint, read_granted_before
from kvnode._core.lease.owners cimport owner_delete
from kvnode._core.mvcc.lease_keys cimport LEASE_KEY_BYTES, decode_lease_entry, lease_entry
from kvnode._core.mvcc.records cimport (
    REC_TOMBSTONE,
    Record,
    check_memory,
    exists,
    id_key,
    key_of_kv,
    must,
    read_head,
    required,
)
from kvnode._core.shared.codes cimport (
    CODE_LEASE_EXIST,
    CODE_LEASE_NOT_FOUND,
    CODE_LEASE_TTL_TOO_LARGE,
    CODE_OK,
    ITEM_READ,
)
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_NO_MEMORY,
    STATUS_OK,
    TREE_LEASES,
    TREE_LEASE_KEYS,
    TreeScan,
    scan_close,
    scan_next,
    scan_range,
    store_delete,
    store_get,
    store_put,
)
from kvnode._core.storage.store_txn cimport ReadTxn
from kvnode._core.txn.state_hash cimport (
    EVENT_LEASE_CHECKPOINT,
    EVENT_LEASE_GRANT,
    EVENT_LEASE_REVOKE,
    fold_event,
)
from kvnode._core.txn.writer cimport delete_keys, push_key

kv_crc_init()

cdef enum:
    LEASE_VERSION = 1
    LEASE_BYTES_MIN = 24
    LEASE_BYTES_MAX = 32


# --- stored leases --------------------------------------------------------------------------------

cdef inline uint32_t lease_crc(const uint8_t *name, kv_slice value) noexcept nogil:
    return kv_crc32c(kv_crc32c(0, name, 8), value.p + 4, value.n - 4)


cdef Status decode_lease_record(
    kv_slice key, kv_slice value, int64_t *id, Lease *lease
) noexcept nogil:
    if key.n != 8 or value.n not in (LEASE_BYTES_MIN, LEASE_BYTES_MAX):
        return STATUS_CORRUPT
    if value.p[4] != LEASE_VERSION or kv_load_u32(value.p) != lease_crc(key.p, value):
        return STATUS_CORRUPT
    id[0] = <int64_t>kv_load_be64(key.p)
    lease.ttl = <int64_t>kv_load_u64(value.p + 8)
    lease.remaining = <int64_t>kv_load_u64(value.p + 16)
    lease.granted_at = kv_load_u64(value.p + 24) if value.n == LEASE_BYTES_MAX else 0
    return STATUS_OK


cdef Status lease_get(StoreTxn txn, int64_t id, Lease *lease) noexcept nogil:
    """Reads a lease. Returns STATUS_NOT_FOUND if there is none with this id."""
    cdef uint8_t space[8]
    cdef kv_slice value
    cdef kv_slice key = id_key(space, id)
    return store_get(txn, TREE_LEASES, key, &value) or decode_lease_record(key, value, &id, lease)


cdef Status lease_put(const KeyWriter *writer, int64_t id, const Lease *lease) noexcept nogil:
    cdef uint8_t value[LEASE_BYTES_MAX]
    cdef uint8_t space[8]
    cdef kv_slice key = id_key(space, id)
    cdef size_t size = LEASE_BYTES_MAX if lease.granted_at else LEASE_BYTES_MIN
    memset(value, 0, size)
    value[4] = LEASE_VERSION
    kv_store_u64(value + 8, <uint64_t>lease.ttl)
    kv_store_u64(value + 16, <uint64_t>lease.remaining)
    kv_store_u64(value + 24, lease.granted_at)
    kv_store_u32(value, lease_crc(space, kv_slice(&value[0], size)))
    return store_put(writer.txn, TREE_LEASES, key, kv_slice(&value[0], size))


# --- attached keys --------------------------------------------------------------------------------

cdef int compare_slices(const void *a, const void *b) noexcept nogil:
    return kv_slice_cmp((<const kv_slice *>a)[0], (<const kv_slice *>b)[0])


cdef Status attached_key(StoreTxn txn, Attachment at, kv_slice *key) noexcept nogil:
    cdef Record record
    cdef Status rc = read_head(txn, at.main, at.sub, &record)
    rc = rc or key_of_kv(record.kv, key)
    return STATUS_CORRUPT if rc == STATUS_OK and record.flags & REC_TOMBSTONE else required(rc)


cdef Status visit_lease_keys(
    StoreTxn txn, int64_t id, Attachment *at, KeyVisitor visit, void *context
) noexcept nogil:
    """Calls `visit` for each attached key, in the order of their revisions, until it returns False.

    It starts at the revision *at, and leaves there the last one that it visited. So auth/grants can
    continue a long permission check later. The keys point into the store.
    """
    cdef uint8_t space[LEASE_KEY_BYTES]
    cdef uint8_t end[LEASE_KEY_BYTES]
    cdef TreeScan scan = scan_range(
        txn,
        TREE_LEASE_KEYS,
        lease_entry(space, id, at.main, at.sub),
        lease_entry(end, id, UINT64_MAX, UINT32_MAX),
    )
    cdef kv_slice key
    cdef uint64_t lease
    cdef Status rc = STATUS_OK
    while rc == STATUS_OK and scan_next(&scan):
        if not decode_lease_entry(scan.key, &lease, &at.main, &at.sub):
            rc = STATUS_CORRUPT
        else:
            rc = attached_key(txn, at[0], &key)
            if rc == STATUS_OK and not visit(context, key):
                break
    return scan_close(&scan) or rc


cdef bint list_key(void *slices, kv_slice key) noexcept nogil:
    kv_put_bytes(<kv_buf *>slices, &key, sizeof(key))
    return True


cdef Status lease_keys(
    StoreTxn txn, int64_t id, kv_buf *keys, kv_buf *slices, uint64_t *count
) noexcept nogil:
    """Appends the attached keys to `keys` in byte order (see push_key), and sets *count.

    `slices` is scratch space. Returns STATUS_CORRUPT if an entry does not point to a live record.
    """
    cdef size_t i
    cdef Attachment at = Attachment(main=0, sub=0)
    kv_buf_clear(slices)
    cdef Status rc = visit_lease_keys(txn, id, &at, list_key, slices)
    count[0] = slices.n // sizeof(kv_slice)
    if count[0] > 1:
        qsort(slices.p, count[0], sizeof(kv_slice), compare_slices)
    for i in range(count[0]):
        push_key(keys, (<const kv_slice *>slices.p)[i])
    return STATUS_NO_MEMORY if slices.err or keys.err else rc


# --- requests -------------------------------------------------------------------------------------

cdef LeaseEvent *add_event(
    kv_buf *events, uint64_t what, uint64_t index, int64_t id, const Lease *lease
) except NULL nogil:
    """Appends an event, and returns it."""
    cdef LeaseEvent *event = <LeaseEvent *>kv_buf_grow(events, sizeof(LeaseEvent))
    check_memory(events.err)
    event.index = index
    event.id = id
    event.ttl = lease.ttl
    event.detail.remaining = lease.remaining
    event.what = what
    return event


cdef bint find_grant(
    StoreTxn txn, int64_t id, uint64_t granted_before, Lease *lease
) except -1 nogil:
    """Reads the lease of a revoke or a checkpoint. Returns False if it has ended (invariant 4)."""
    return exists(lease_get(txn, id, lease)) and is_meant(lease.granted_at, granted_before)


cdef Code lease_grant(
    KeyWriter *writer, uint64_t index, int64_t id, int64_t ttl, bint with_index, kv_buf *events
) except CODE_RAISED nogil:
    """Executes a grant, and appends a LeaseEvent to `events`. A refused grant writes nothing."""
    cdef Lease lease
    if id == 0:
        return CODE_LEASE_NOT_FOUND  # in etcd, 0 means "no lease"
    if ttl > lease_ttl_max():
        return CODE_LEASE_TTL_TOO_LARGE
    if exists(lease_get(writer.txn, id, &lease)):
        return CODE_LEASE_EXIST
    lease = Lease(ttl=ttl, remaining=0, granted_at=index if with_index else 0)
    must(lease_put(writer, id, &lease))
    fold_event(&writer.hash, EVENT_LEASE_GRANT, id, ttl, lease.granted_at)
    cdef LeaseEvent *event = add_event(events, LEASE_GRANTED, index, id, &lease)
    event.detail.granted_at = lease.granted_at
    return CODE_OK


cdef Code lease_revoke(
    KeyWriter *writer, uint64_t index, int64_t id, uint64_t granted_before, kv_buf *events
) except CODE_RAISED nogil:
    """Executes a revoke, and appends a LeaseEvent to `events`. A refused revoke writes nothing.

    It deletes all attached keys in one revision, which the caller ends (writer_end).
    """
    cdef uint8_t space[8]
    cdef uint64_t count
    cdef Lease lease
    if not find_grant(writer.txn, id, granted_before, &lease):
        return CODE_LEASE_NOT_FOUND
    kv_buf_clear(&writer.keys)
    must(lease_keys(writer.txn, id, &writer.keys, &writer.value, &count))
    delete_keys(writer)
    writer.delete_operations += count
    must(store_delete(writer.txn, TREE_LEASES, id_key(space, id)))
    must(owner_delete(writer.txn, id))
    fold_event(&writer.hash, EVENT_LEASE_REVOKE, id, count)
    cdef LeaseEvent *event = add_event(events, LEASE_REVOKED, index, id, &lease)
    event.detail.deleted_keys = count
    return CODE_OK


cdef Code lease_checkpoint(
    KeyWriter *writer, uint64_t index, kv_slice body, kv_buf *events
) except CODE_RAISED nogil:
    """Executes a checked LeaseCheckpointRequest, and appends a LeaseEvent for each lease in it.

    Unknown leases are skipped.
    """
    cdef LeaseCheckpoint checkpoint
    cdef Lease lease
    cdef kv_rd reader
    cdef uint64_t granted_before = read_granted_before(body)
    kv_rd_init(&reader, body.p, body.n)
    while next_checkpoint(&reader, &checkpoint) == ITEM_READ:
        if not find_grant(writer.txn, checkpoint.id, granted_before, &lease):
            continue
        lease.remaining = checkpoint.remaining if 0 <= checkpoint.remaining < lease.ttl else 0
        must(lease_put(writer, checkpoint.id, &lease))
        fold_event(&writer.hash, EVENT_LEASE_CHECKPOINT, checkpoint.id, lease.remaining)
        add_event(events, LEASE_CHECKPOINTED, index, checkpoint.id, &lease)
    return CODE_OK


# --- for Python -----------------------------------------------------------------------------------
# These raise CorruptionError or StoreError if the store can't be read.

def lease_ids(ReadTxn txn not None):
    """Yields the ID of each lease."""
    for key, _ in txn.items(TREE_LEASES):
        yield int.from_bytes(key, "big", signed=True)


def granted_seconds(ReadTxn txn not None, int64_t id):
    """Returns a lease's TTL, or 0 if there is no such lease."""
    cdef Lease lease
    txn.require_open()
    return lease.ttl if exists(txn.raise_if_failed(lease_get(txn.txn, id, &lease))) else 0


def count_attached(ReadTxn txn not None, id, count_max):
    """Counts a lease's keys, up to `count_max`. `id` may be signed or unsigned."""
    cdef uint8_t space[LEASE_KEY_BYTES]
    cdef uint64_t lease = id & UINT64_MAX
    start = bytes_of(lease_entry(space, lease, main=0, sub=0))
    end = bytes_of(lease_entry(space, lease, UINT64_MAX, UINT32_MAX))
    return len(list(islice(txn.items(TREE_LEASE_KEYS, start, end), count_max)))
