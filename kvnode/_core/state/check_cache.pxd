"""Remembers what a pass of the scrubber has checked, so that it reads each record only once.

Records are stored by revision, but the entries that point to them are ordered by key or by lease.
Following each pointer would cost a random read, which takes hours in a store larger than memory.
So the pass reads the records in order first, and caches a fingerprint of each. A pointer that
matches a fingerprint needs no read.

This is a hash table with linear probing. It maps a tree key (`name`) to a small number. A slot has
25 bits of the key's hash and 7 bits for the number, and is 0 if it is free.

Invariants:
 1. The cache only saves reads. Every finding comes from the store, so neither a collision nor a
    full cache causes one.
 2. A search compares at most PROBES_MAX fingerprints, whatever keys a client has chosen. So even in
    a full cache, only one search in 260,000 for an absent key finds a wrong one.
"""

from libc.stdint cimport uint32_t, uint64_t
from libc.stdlib cimport calloc, free

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.mvcc.key_index cimport hash64

cdef enum:
    NOT_CACHED = -1
    CACHED_VALUE_BITS = 7
    CACHED_VALUE_MASK = 0x7F
    FINGERPRINT_BITS = 25
    PROBES_MAX = 128

# It starts as all zeros, and then caches nothing.
ctypedef struct CheckCache:
    uint32_t *slots
    uint64_t slot_count


cdef inline void cache_init(CheckCache *cache, size_t size_bytes) noexcept nogil:
    """If there is no memory, the cache stays empty."""
    cache.slot_count = size_bytes // sizeof(uint32_t)
    if cache.slot_count:
        cache.slots = <uint32_t *>calloc(cache.slot_count, sizeof(uint32_t))


cdef inline void cache_free(CheckCache *cache) noexcept nogil:
    free(cache.slots)


cdef inline uint32_t *cache_slot(
    const CheckCache *cache, int tree, kv_slice name, uint32_t *fingerprint
) noexcept nogil:
    """Returns the slot that has the tree key, or else a free slot for it, or else NULL."""
    cdef int _
    if cache.slots == NULL:
        return NULL
    cdef uint64_t digest = hash64(name)
    cdef uint64_t at = digest % cache.slot_count
    fingerprint[0] = max(1u, <uint32_t>(digest >> (64 - FINGERPRINT_BITS)) ^ <uint32_t>tree)
    for _ in range(<int>PROBES_MAX):
        if cache.slots[at] == 0 or cache.slots[at] >> CACHED_VALUE_BITS == fingerprint[0]:
            return &cache.slots[at]
        at = 0 if at + 1 == cache.slot_count else at + 1
    return NULL


cdef inline void cache_put(CheckCache *cache, int tree, kv_slice name, int value) noexcept nogil:
    """Caches a value of up to CACHED_VALUE_MASK, unless the cache is full."""
    cdef uint32_t fingerprint
    cdef uint32_t *slot = cache_slot(cache, tree, name, &fingerprint)
    if slot != NULL:
        slot[0] = fingerprint << CACHED_VALUE_BITS | value


cdef inline int cache_get(const CheckCache *cache, int tree, kv_slice name) noexcept nogil:
    """Returns the tree key's value, or NOT_CACHED."""
    cdef uint32_t fingerprint
    cdef uint32_t *slot = cache_slot(cache, tree, name, &fingerprint)
    if slot == NULL or slot[0] == 0:
        return NOT_CACHED
    return slot[0] & CACHED_VALUE_MASK
