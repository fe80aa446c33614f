"""A set of revisions. A response keeps in it those whose stamps it already carries.

If one import wrote 10,000 keys at one revision, a response sends the revision's stamp only with the
first of them.

The set must be small, because a long read holds it until its client has read everything. So it is a
hash table of bitmaps, each for 64 revisions.

A million neighbouring revisions take 512 KiB. A scattered revision takes at most 64 bytes.
"""

from libc.stdlib cimport calloc, free

from kvnode._core.mvcc.records cimport must
from kvnode._core.storage.store cimport STATUS_NO_MEMORY, STATUS_OK

cdef enum:
    SLOTS_MIN = 16


cdef RevisionBlock *find_slot(const Revisions *revisions, uint64_t number) noexcept nogil:
    """Returns the block with this number, or the free slot for it."""
    cdef size_t mask = revisions.slot_count - 1
    cdef size_t at = (number * <uint64_t>0x9E3779B97F4A7C15u >> 32) & mask
    while revisions.slots[at].bits and revisions.slots[at].number != number:
        at = (at + 1) & mask
    return &revisions.slots[at]


cdef Status grow(Revisions *revisions) noexcept nogil:
    cdef size_t i
    cdef size_t count = max(2 * revisions.slot_count, <size_t>SLOTS_MIN)
    cdef Revisions grown = Revisions(
        <RevisionBlock *>calloc(count, sizeof(RevisionBlock)), count, revisions.used
    )
    if grown.slots == NULL:
        return STATUS_NO_MEMORY
    for i in range(revisions.slot_count):
        if revisions.slots[i].bits:
            find_slot(&grown, revisions.slots[i].number)[0] = revisions.slots[i]
    free(revisions.slots)
    revisions[0] = grown
    return STATUS_OK


cdef Status revisions_add(Revisions *revisions, uint64_t revision, bint *is_new) noexcept nogil:
    """Adds a revision, and sets *is_new. Returns STATUS_OK or STATUS_NO_MEMORY."""
    if 2 * revisions.used >= revisions.slot_count and grow(revisions) != STATUS_OK:
        return STATUS_NO_MEMORY
    cdef RevisionBlock *block = find_slot(revisions, revision // 64)
    cdef uint64_t bit = <uint64_t>1 << revision % 64
    is_new[0] = block.bits & bit == 0
    if block.bits == 0:
        revisions.used += 1
    block[0] = RevisionBlock(revision // 64, block.bits | bit)
    return STATUS_OK


cdef void revisions_clear(Revisions *revisions) noexcept nogil:
    """Empties the set, and frees its memory."""
    free(revisions.slots)
    revisions[0] = Revisions(slots=NULL, slot_count=0, used=0)


cdef class RevisionSet:
    """The same set for Python."""

    cdef Revisions revisions

    def __dealloc__(self):
        revisions_clear(&self.revisions)

    @property
    def memory_bytes(self):
        return revisions_bytes(&self.revisions)

    def add(self, uint64_t revision):
        """Adds a revision, and returns whether it is new."""
        cdef bint is_new
        must(revisions_add(&self.revisions, revision, &is_new))
        return is_new
