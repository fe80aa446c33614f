"""Declarations of range_reader.pyx."""

from libc.stdint cimport uint8_t

from kvnode._core.bytes.buf cimport kv_buf
from kvnode._core.codec.kv_messages cimport RespHeader
from kvnode._core.mvcc.meta_values cimport StoreHeads
from kvnode._core.shared.codes cimport Code
from kvnode._core.storage.store cimport Status, Store, StoreTxn

cdef class RangeReader:
    cdef Store store
    cdef StoreTxn txn
    cdef StoreHeads heads
    cdef kv_buf scratch
    cdef kv_buf out
    cdef Status renew_snapshot(self) noexcept nogil
    cdef void end_snapshot(self) noexcept nogil

cdef Code reader_serve(
    RangeReader reader, int kind, const uint8_t *body, size_t n, RespHeader *header, kv_buf *out
) noexcept nogil
