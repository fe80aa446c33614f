"""Declarations of outcomes.pyx."""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_rd, kv_slice
from kvnode._core.codec.kv_messages cimport RespHeader

cdef int64_t outcome_requests(kv_slice outcome) noexcept nogil

cdef void put_results(
    RespHeader header, kv_slice outcome, kv_buf *out, size_t group_at
) noexcept nogil

cdef void put_response(
    kv_rd *reader, uint64_t kind, const RespHeader *header, kv_buf *out
) noexcept nogil
