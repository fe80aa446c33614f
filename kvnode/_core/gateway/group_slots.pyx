# distutils: language = c++
"""Remembers which clients wait for each proposed group of requests.

A gateway sends writes to the log in *groups*, and their results come back later from another
process, the applier. Meanwhile a *slot* holds the handles by which the group's requests are
answered. A group carries its slot's number through the log, and the applier copies it into the
results.

Invariants:
  1. Numbers count up, so a late or repeated result finds no slot.
  2. A slot is at its number modulo the size of the table. Numbers whose place is taken are skipped.
  3. The table is at most half full.
"""

from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy

cdef enum:
    FIRST_SLOTS = 256  # few, because even a light load touches every slot in turn


cdef GroupSlot *new_table(size_t size) except NULL:
    cdef GroupSlot *table = <GroupSlot *> calloc(size, sizeof(GroupSlot))
    if table == NULL:
        raise MemoryError
    return table


cdef class GroupSlots:
    """The slots of one gateway, by number."""

    def __cinit__(self):
        self.table = new_table(FIRST_SLOTS)
        self.mask = FIRST_SLOTS - 1
        self.next_number = 1

    def __dealloc__(self):
        cdef size_t i
        if self.table != NULL:
            for i in range(<size_t> self.mask + 1):
                free(self.table[i].many)
            free(self.table)

    cdef GroupSlot *add(self, const RequestHandle *refs, uint32_t count) except NULL:
        if self.used * 2 > self.mask:
            self.grow()
        while self.table[self.next_number & self.mask].count:
            self.next_number += 1
        cdef GroupSlot *slot = &self.table[self.next_number & self.mask]
        if count == 1:
            slot.single = refs[0]
        else:
            slot.many = <RequestHandle *> malloc(count * sizeof(RequestHandle))
            if slot.many == NULL:
                raise MemoryError
            memcpy(slot.many, refs, count * sizeof(RequestHandle))
        slot.number = self.next_number
        slot.count = count
        slot.counted_as_failed = False
        self.next_number += 1
        self.used += 1
        return slot

    cdef void remove(self, GroupSlot *slot) noexcept:
        free(slot.many)
        slot.many = NULL
        slot.count = 0
        self.used -= 1

    cdef int grow(self) except -1:
        cdef uint32_t i
        cdef uint32_t mask = self.mask * 2 + 1
        cdef GroupSlot *grown = new_table(<size_t> mask + 1)
        for i in range(self.mask + 1):
            if self.table[i].count:
                grown[self.table[i].number & mask] = self.table[i]
        free(self.table)
        self.table = grown
        self.mask = mask
        return 0

    cdef int list_used(self, vector[GroupSlot *] &used_slots) except -1:
        """Finds the slots in use, newest first, and asserts invariants 2 and 3. For tests."""
        cdef uint32_t age = 0
        cdef GroupSlot *slot
        assert self.used * 2 <= self.mask + 1
        while used_slots.size() < self.used:
            assert age <= self.mask, "fewer slots are in use than are counted"
            age += 1
            slot = &self.table[(self.next_number - age) & self.mask]
            if slot.count:
                assert self.find(slot.number) == slot
                used_slots.push_back(slot)
        return 0
