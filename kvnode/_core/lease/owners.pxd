"""Declarations of owners.pyx."""

from libc.stdint cimport int64_t, uint32_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.storage.store cimport Status, StoreTxn
from kvnode._core.txn.writer cimport KeyWriter

cdef enum:
    OWNER_BYTES_MAX = 576  # an address, a zero byte, and the longest name

# Either may be empty. In a search, an empty one matches all.
ctypedef struct Owner:
    kv_slice user
    kv_slice address

cdef int record_grantor(
    KeyWriter *writer, int64_t lease, uint32_t user, kv_slice author
) except -1 nogil

cdef Status owner_get(StoreTxn txn, int64_t lease, kv_slice *owner) noexcept nogil
cdef Status owner_put(StoreTxn txn, int64_t lease, kv_slice owner) noexcept nogil
cdef Status owner_delete(StoreTxn txn, int64_t lease) noexcept nogil

cdef bint is_owned_by(StoreTxn txn, int64_t lease, Owner wanted) except -1 nogil
cdef bint has_keys(StoreTxn txn, int64_t lease) except -1 nogil

cdef Status check_owner_entry(StoreTxn txn, kv_slice key, kv_slice value) noexcept nogil
