"""Declarations of state_hash.pyx. What runs for every record is inline."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice, kv_store_u32, kv_store_u64
from kvnode._core.bytes.crc32c cimport kv_crc32c
from kvnode._core.codec.kv_messages cimport KeyValue

cdef enum:
    # Tags of the events that the state hash covers besides records.
    EVENT_COMPACT = 1
    EVENT_OPEN = 2
    EVENT_CLOSE = 3
    EVENT_EVICT = 4
    EVENT_ALARM_SET = 5
    EVENT_ALARM_CLEAR = 6
    EVENT_MALFORMED = 7
    EVENT_REPEATED = 8
    EVENT_OUTCOME = 9
    EVENT_LEASE_GRANT = 10
    EVENT_LEASE_REVOKE = 11
    EVENT_LEASE_CHECKPOINT = 12
    EVENT_AUTH = 13
    EVENT_STAMP = 14
    EVENT_DOWNGRADE = 15
    EVENT_BACKUP = 16
    EVENT_LEASE_OWNER = 17
    EVENT_METADATA = 18
    EVENT_BACKUP_NAME = 19

cdef void fold_event(
    uint64_t *state_hash, uint64_t tag, uint64_t first, uint64_t second=*, uint64_t third=*
) noexcept nogil
cdef void fold_event_with_data(
    uint64_t *state_hash,
    uint64_t tag,
    kv_slice data,
    uint64_t first=*,
    uint64_t second=*,
    uint64_t third=*,
) noexcept nogil

cdef inline void fold_crc(uint64_t *state_hash, uint32_t crc) noexcept nogil:
    cdef uint64_t mixed = state_hash[0] ^ crc
    state_hash[0] = ((mixed << 23) | (mixed >> 41)) * <uint64_t>0x9E3779B97F4A7C15u

cdef inline void fold_record(
    uint64_t *state_hash, const KeyValue *kv, uint32_t sub, bint tombstone
) noexcept nogil:
    """The calling module must have called kv_crc_init."""
    cdef uint8_t head[48]
    cdef uint32_t crc
    kv_store_u64(head, <uint64_t>kv.mod_revision)
    kv_store_u32(head + 8, sub)
    kv_store_u32(head + 12, tombstone)
    kv_store_u64(head + 16, <uint64_t>kv.create_revision)
    kv_store_u64(head + 24, <uint64_t>kv.version)
    kv_store_u64(head + 32, <uint64_t>kv.lease)
    kv_store_u32(head + 40, <uint32_t>kv.key.n)
    kv_store_u32(head + 44, <uint32_t>kv.value.n)
    crc = kv_crc32c(0, head, sizeof(head))
    crc = kv_crc32c(crc, kv.key.p, kv.key.n)
    if kv.value.n:
        crc = kv_crc32c(crc, kv.value.p, kv.value.n)
    fold_crc(state_hash, crc)
