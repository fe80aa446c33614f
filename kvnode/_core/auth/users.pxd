"""Applies changes to users, roles and tokens. See users.pyx."""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.storage.store cimport kv_store

# Executes one request of the log. *epoch: auth revision << 1 | whether authentication is on.
# Returns a REC_* from mvcc/records.pxd. A refused request sets *code and writes nothing.
cdef int auth_execute(
    const kv_store *ops,
    void *txn,
    int kind,
    kv_slice body,
    uint64_t index,
    int format,
    uint64_t *epoch,
    int *code,
) noexcept nogil

# Returns the number of the user with this name, or USER_NOBODY. Errors: DiskError.
cdef int64_t user_number(const kv_store *ops, void *txn, kv_slice name) except -1 nogil
# Returns whether a user has this number now. Errors: DiskError.
cdef bint user_exists(const kv_store *ops, void *txn, uint32_t number) except -1 nogil
