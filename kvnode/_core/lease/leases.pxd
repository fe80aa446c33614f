"""Declarations of leases.pyx."""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode._core.storage.store cimport Status, StoreTxn
from kvnode._core.txn.writer cimport KeyWriter

cdef enum:
    # values of LeaseEvent.what
    LEASE_GRANTED = 1
    LEASE_REVOKED = 2
    LEASE_CHECKPOINTED = 3

# etcd's MaxLeaseTTL, in seconds
cdef inline int64_t lease_ttl_max() noexcept nogil:
    return 9000000000

ctypedef struct Lease:
    int64_t ttl  # granted, seconds
    int64_t remaining  # persisted, seconds; 0: the whole ttl
    uint64_t granted_at  # the log index of its grant; 0 if it was restored, or has an older format

cdef inline bint is_meant(uint64_t granted_at, uint64_t granted_before) noexcept nogil:
    """Whether a revoke or a checkpoint is for this grant of its ID. 0 stands for any grant."""
    return granted_before == 0 or granted_at < granted_before

ctypedef union LeaseEventDetail:
    uint64_t granted_at  # for a grant: as in Lease
    int64_t remaining  # for a checkpoint: as in Lease
    uint64_t deleted_keys  # for a revoke

# The applier sends these 40 bytes to consensus for each change of a lease, in apply order.
ctypedef struct LeaseEvent:
    uint64_t index  # log index
    uint64_t id
    int64_t ttl  # granted
    LeaseEventDetail detail
    uint64_t what  # LEASE_GRANTED...

cdef Status lease_get(StoreTxn txn, int64_t id, Lease *lease) noexcept nogil
cdef Status lease_put(const KeyWriter *writer, int64_t id, const Lease *lease) noexcept nogil
cdef Status decode_lease_record(
    kv_slice key, kv_slice value, int64_t *id, Lease *lease
) noexcept nogil

# The record that attached a key to a lease.
ctypedef struct Attachment:
    uint64_t main
    uint32_t sub

ctypedef bint (*KeyVisitor)(void *context, kv_slice key) noexcept nogil

cdef Status visit_lease_keys(
    StoreTxn txn, int64_t id, Attachment *at, KeyVisitor visit, void *context
) noexcept nogil

cdef Status lease_keys(
    StoreTxn txn, int64_t id, kv_buf *keys, kv_buf *slices, uint64_t *count
) noexcept nogil

cdef Code lease_grant(
    KeyWriter *writer, uint64_t index, int64_t id, int64_t ttl, bint with_index, kv_buf *events
) except CODE_RAISED nogil
cdef Code lease_revoke(
    KeyWriter *writer, uint64_t index, int64_t id, uint64_t granted_before, kv_buf *events
) except CODE_RAISED nogil
cdef Code lease_checkpoint(
    KeyWriter *writer, uint64_t index, kv_slice body, kv_buf *events
) except CODE_RAISED nogil
