"""etcd's rule against writing a key twice in one transaction. See txn_check.pyx."""

from libc.stdint cimport uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_arena, kv_slice
from kvnode._core.codec.kv_messages cimport Op
from kvnode._core.shared.codes cimport Code

cdef struct KeySet:
    kv_slice *keys  # in order of addition
    size_t count
    uint64_t *table  # 0 = empty; hash's high half << 32 | index + 1
    size_t slots  # size of the table, a power of two; at most half are used
    kv_arena *arena

cdef KeySet new_keyset(kv_arena *arena, size_t expected) noexcept nogil
cdef Code keyset_add(KeySet *keys, kv_slice key) noexcept nogil

cdef Code check_intervals(const Op *ops, size_t n, kv_arena *arena) noexcept nogil
