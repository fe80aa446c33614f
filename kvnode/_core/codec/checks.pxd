"""Validates requests in the same order as etcd (api/v3rpc). See checks.pyx.

The checks return a CODE_* from codes.pxd. CODE_KEY_TOO_LONG has the lowest priority.
"""

from libc.stdint cimport int64_t, uint8_t

from kvnode._core.bytes.buf cimport kv_arena
from kvnode._core.codec.etcdpb cimport DeleteReq, PutReq, RangeReq, TxnReq

# Selects the key length limit of an entry format. All members must apply the same limit.
cdef void keys_of_format(uint8_t format) noexcept nogil

cdef int check_put(const PutReq *r) noexcept nogil
cdef int check_range(const RangeReq *r) noexcept nogil
cdef int check_delete_range(const DeleteReq *r) noexcept nogil
# max_ops is --max-txn-ops. The duplicate-key check allocates from the arena.
cdef int check_txn(const TxnReq *r, int64_t max_ops, kv_arena *arena) noexcept nogil
# Decodes and checks a body of any KIND_* that goes into the log or is a Range.
# The items of PUT_BATCH and TXN_BATCH only have to decode, because the applier refuses them one by
# one. In PUT_BATCH_ONE, an invalid put or a duplicate key refuses the whole batch.
cdef int check_request(int kind, const uint8_t *p, size_t n, int64_t max_txn_ops,
                       kv_arena *arena) noexcept nogil
