"""Validates requests in the same order as etcd (api/v3rpc). See request_checks.pyx."""

from libc.stdint cimport int64_t, uint8_t

from kvnode._core.bytes.buf cimport kv_arena
from kvnode._core.codec.kv_messages cimport DeleteReq, PutReq, RangeReq, TxnReq
from kvnode._core.codec.publish_request cimport Publication
from kvnode._core.shared.codes cimport Code

# What a request could do, in any of its branches. A gateway schedules the request by it.
ctypedef struct RequestShape:
    size_t writes  # puts and deletes inside transactions and publications
    size_t scans  # compares, Ranges and deletes with a range_end; guards
    size_t large_ops  # Ranges and deletes with a range_end; deletes with prev_kv in a transaction
    size_t values  # the most stored values that it returns; huge for a range without a limit
    size_t serializable  # Ranges inside transactions that allow stale data
    size_t linearizable  # all other Ranges there, and nested transactions

cdef Code check_put(const PutReq *request) noexcept nogil
cdef Code check_range(const RangeReq *request) noexcept nogil
cdef Code check_delete_range(const DeleteReq *request) noexcept nogil
cdef Code check_txn(const TxnReq *request, int64_t max_ops, kv_arena *arena) noexcept nogil
cdef Code check_publication(const Publication *publication, kv_arena *arena) noexcept nogil
cdef Code check_metadata(const Publication *publication) noexcept nogil
cdef bint sets_metadata(const uint8_t *p, size_t n) noexcept nogil
cdef Code inspect_request(
    int kind,
    const uint8_t *p,
    size_t n,
    int64_t max_txn_ops,
    size_t max_item_bytes,
    kv_arena *arena,
    RequestShape *shape,
) noexcept nogil
