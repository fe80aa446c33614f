"""Tells which writes a gateway must refuse while a disk is full. Inline functions only.

Other processes publish a level of disk pressure for the database's disk, for the WAL's disk, and
for the disks of a quorum. A write needs all three, so the highest level counts. At 0 all writes
pass. At 1 only those pass that can't add data, so that an operator can still delete and compact. At
PRESSURE_CRITICAL none does.
"""

from libc.stdint cimport uint8_t, uint64_t

from kvnode._core.bytes.buf cimport kv_arena, kv_arena_reset, kv_slice
from kvnode._core.codec.kv_messages cimport TxnReq, decode_txn
from kvnode._core.codec.publish_request cimport Publication, decode_publication
from kvnode._core.shared.codes cimport CODE_OK, KIND_PUBLISH, KIND_TXN
from kvnode._core.shared.counters cimport (
    DB_DISK_PRESSURE,
    QUORUM_DISK_PRESSURE,
    WAL_DISK_PRESSURE,
    SharedCounters,
)
from kvnode._core.shared.kind_properties cimport frees_space
from kvnode._core.txn.txn_executor cimport txn_has_put

cdef enum:
    PRESSURE_CRITICAL = 2  # storage/disk/disk_space.DiskPressure


cdef inline uint64_t disk_pressure_of(SharedCounters counters) noexcept:
    if counters is None:
        return 0
    return max(
        counters.load(DB_DISK_PRESSURE),
        counters.load(WAL_DISK_PRESSURE),
        counters.load(QUORUM_DISK_PRESSURE),
    )


cdef inline bint may_add_data(int kind, const uint8_t *p, size_t n, kv_arena *arena) noexcept:
    """Returns whether a valid write may make the database larger."""
    cdef TxnReq txn
    cdef Publication publication
    if kind == KIND_PUBLISH:
        decode_publication(kv_slice(p, n), &publication)
        return publication.puts.count != 0
    if kind != KIND_TXN:
        return not frees_space(kind)
    kv_arena_reset(arena)
    return decode_txn(p, n, &txn, arena) != CODE_OK or txn_has_put(&txn)
