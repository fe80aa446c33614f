"""Declarations of store_txn.pyx: a store's transactions as Python objects."""

from kvnode._core.storage.store cimport Store, kv_store


cdef class ReadTxn:
    cdef Store store
    cdef kv_store *ops
    cdef void *txn
    cdef bint writes
    cdef int require_open(self) except -1
    cdef int raise_if_failed(self, int rc) except -1
    cdef void release(self) noexcept


cdef class WriteTxn(ReadTxn):
    pass
