"""Declarations of memstore.pyx."""

from kvnode._core.storage.store cimport Store


cdef class MemStore(Store):
    pass
