"""Applies changes to users, roles and tokens. See users.pyx."""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.shared.codes cimport Code
from kvnode._core.storage.store cimport Status, StoreTxn

cdef Status auth_execute(
    StoreTxn txn, int kind, kv_slice body, uint64_t index, int format, uint64_t *epoch, Code *code
) noexcept nogil

cdef int64_t user_number(StoreTxn txn, kv_slice name) except -1 nogil
cdef bint user_exists(StoreTxn txn, uint32_t number) except -1 nogil
