"""Declarations of key_metadata.pyx."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.codec.kv_messages cimport METADATA_BYTES_MAX
from kvnode._core.mvcc.records cimport Record, RecordHead
from kvnode._core.storage.store cimport Status, StoreTxn

# The metadata of a record that is being written.
ctypedef struct NewMetadata:
    kv_slice data  # p is NULL to inherit it; write_metadata then points it to `copy`
    uint8_t copy[METADATA_BYTES_MAX]

cdef Status write_metadata(StoreTxn txn, RecordHead *head, NewMetadata *metadata) noexcept nogil
cdef Status free_metadata(StoreTxn txn, const Record *record) noexcept nogil

cdef Status read_metadata(StoreTxn txn, const Record *record, kv_slice *metadata) noexcept nogil
cdef Status append_metadata(StoreTxn txn, const Record *record, kv_buf *out) noexcept nogil

cdef Status decode_metadata_entry(
    kv_slice key, kv_slice value, uint64_t *main, uint32_t *sub
) noexcept nogil
