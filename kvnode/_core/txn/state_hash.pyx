"""The state hash, by which members check that they have made the same changes.

Hashing the whole database would take too long for a frequent check. So each change updates a
running hash, and members compare it at the same log index.

The state hash is a u64. Each record and event is folded in by its CRC:

    hash = rotl64(hash ^ crc, 23) * 0x9E3779B97F4A7C15

For a record, the CRC covers its content rather than its stored form. The stored form points to the
previous version, which garbage collection may have deleted on one member and not yet on another.
The content is these 48 bytes, then the key and the value:

    0  u64 main revision     12 u32 1 for a tombstone    24 u64 version      40 u32 key length
    8  u32 sub revision      16 u64 create revision      32 u64 lease        44 u32 value length

Stamps, compactions, sessions, alarms and so on are events. Their CRC covers a tag and three
numbers, all u64, followed by bytes that depend on the tag.
"""

from kvnode._core.bytes.crc32c cimport kv_crc_init

kv_crc_init()


cdef void fold_event(
    uint64_t *state_hash, uint64_t tag, uint64_t first, uint64_t second=0, uint64_t third=0
) noexcept nogil:
    """Folds an event with up to three numbers into the hash. Those left out count as 0."""
    cdef uint64_t[4] head = [tag, first, second, third]
    fold_crc(state_hash, kv_crc32c(0, head, sizeof(head)))


cdef void fold_event_with_data(
    uint64_t *state_hash,
    uint64_t tag,
    kv_slice data,
    uint64_t first=0,
    uint64_t second=0,
    uint64_t third=0,
) noexcept nogil:
    """Like fold_event, for an event that also has bytes."""
    cdef uint64_t[4] head = [tag, first, second, third]
    cdef uint32_t crc = kv_crc32c(0, head, sizeof(head))
    fold_crc(state_hash, kv_crc32c(crc, data.p, data.n))
