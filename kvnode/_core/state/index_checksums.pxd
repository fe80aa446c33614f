"""Declarations of index_checksums.pyx. Failures raise (see mvcc/records.pxd)."""

from libc.stdint cimport uint64_t

from kvnode._core.txn.writer cimport KeyWriter


cdef bint add_checksums(KeyWriter *writer, uint64_t keys_max, uint64_t work_max) except -1 nogil
