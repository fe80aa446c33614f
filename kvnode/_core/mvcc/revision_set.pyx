"""A set of revisions. A response keeps in it those whose stamps it already carries.

Callers: ranges.pyx, and the JSON gateway.

It is a hash table of bitmaps, because a long read holds it until its client has read everything.
A million neighbouring revisions take 512 KiB. A scattered revision takes at most 64 bytes.
"""

from libc.stdlib cimport calloc, free

from kvnode._core.mvcc.records cimport REC_NOMEM, REC_OK, must

cdef enum:
    SLOTS_MIN = 16


cdef RevisionBlock *find_slot(const Revisions *r, uint64_t number) noexcept nogil:
    """Returns the block with this number, or the free slot for it."""
    cdef size_t mask = r.slot_count - 1
    cdef size_t at = (number * <uint64_t>0x9E3779B97F4A7C15u >> 32) & mask
    while r.slots[at].bits and r.slots[at].number != number:
        at = (at + 1) & mask
    return &r.slots[at]


cdef int grow(Revisions *r) noexcept nogil:
    cdef size_t i, count = max(2 * r.slot_count, <size_t>SLOTS_MIN)
    cdef Revisions grown = Revisions(
        <RevisionBlock *>calloc(count, sizeof(RevisionBlock)), count, r.used)
    if grown.slots == NULL:
        return REC_NOMEM
    for i in range(r.slot_count):
        if r.slots[i].bits:
            find_slot(&grown, r.slots[i].number)[0] = r.slots[i]
    free(r.slots)
    r[0] = grown
    return REC_OK


cdef int revisions_add(Revisions *r, uint64_t revision, bint *is_new) noexcept nogil:
    if 2 * r.used >= r.slot_count and grow(r) != REC_OK:
        return REC_NOMEM
    cdef RevisionBlock *block = find_slot(r, revision // 64)
    cdef uint64_t bit = <uint64_t>1 << revision % 64
    is_new[0] = block.bits & bit == 0
    if block.bits == 0:
        r.used += 1
    block[0] = RevisionBlock(revision // 64, block.bits | bit)
    return REC_OK


cdef void revisions_clear(Revisions *r) noexcept nogil:
    free(r.slots)
    r[0] = Revisions(NULL, 0, 0)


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
