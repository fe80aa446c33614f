"""Declarations of revision_set.pyx."""

from libc.stdint cimport uint64_t

from kvnode._core.storage.store cimport Status

# The revisions from 64 * number on. A slot without bits is free.
ctypedef struct RevisionBlock:
    uint64_t number
    uint64_t bits

# It starts as all zeros.
ctypedef struct Revisions:
    RevisionBlock *slots
    size_t slot_count  # 0 or a power of two
    size_t used

cdef inline size_t revisions_bytes(const Revisions *revisions) noexcept nogil:
    return revisions.slot_count * sizeof(RevisionBlock)

cdef Status revisions_add(Revisions *revisions, uint64_t revision, bint *is_new) noexcept nogil
cdef void revisions_clear(Revisions *revisions) noexcept nogil
