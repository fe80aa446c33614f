"""Users, roles and tokens as they are stored. See records.pyx."""

from kvnode._core.storage.store cimport kv_store

cdef class AuthTree:
    cdef const kv_store *ops
    cdef void *txn
    cdef void attach(self, const kv_store *ops, void *txn) noexcept
    cpdef bytes get(self, bytes key)
    cpdef put(self, bytes key, bytes value)
    cpdef delete(self, bytes key)
    cpdef list scan(self, bytes prefix, int limit=*)

cdef AuthTree auth_tree(const kv_store *ops, void *txn)
