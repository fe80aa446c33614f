"""Declarations of stamps.pyx."""

from libc.stdint cimport int32_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.codec.stamp_messages cimport StampMessage
from kvnode._core.mvcc.records cimport Record, Stamp
from kvnode._core.storage.store cimport Status, StoreTxn

cdef enum:
    RECENT_AUTHORS = 1024
    RECENT_NAME_BYTES_MAX = 66  # fits an address, and the longest common name that X.509 allows

ctypedef struct RecentAuthor:
    uint32_t number
    uint8_t kind
    uint8_t name_bytes
    uint8_t name[RECENT_NAME_BYTES_MAX]

# Spares a write the lookup of its author. It starts as all zeros, and is invalid after an abort.
ctypedef struct Authors:
    RecentAuthor recent[RECENT_AUTHORS]

cdef Status number_author(
    Authors *authors, StoreTxn txn, int32_t kind, kv_slice name, uint32_t *number
) noexcept nogil
cdef Status number_user(
    Authors *authors, StoreTxn txn, uint32_t user, uint32_t *number
) noexcept nogil
cdef Status replace_new_author(StoreTxn txn, kv_slice *author) noexcept nogil

cdef Status hold_message(
    StoreTxn txn, uint64_t revision, kv_slice message, uint32_t records
) noexcept nogil
cdef Status release_message(StoreTxn txn, uint64_t revision) noexcept nogil

cdef Status read_stamp(
    StoreTxn txn, uint64_t revision, const Stamp *stamp, StampMessage *out
) noexcept nogil
cdef Status append_stamp(StoreTxn txn, const Record *record, kv_buf *out) noexcept nogil

cdef Status check_stamp_entry(StoreTxn txn, kv_slice key, kv_slice value) noexcept nogil
