"""Declarations of memory_store.pyx."""

from kvnode._core.storage.store cimport Store


cdef class MemStore(Store):
    pass
