# distutils: language = c++
"""Remembers which clients wait for each proposed group. See group_slots.pyx."""

from libc.stdint cimport uint32_t, uint64_t
from libcpp.vector cimport vector

from kvnode._core.admission.memory_accounts cimport RequestHandle

# The clients that wait for the results of one group.
cdef struct GroupSlot:
    uint32_t number
    uint32_t count  # of requests; 0 if the slot is free
    uint64_t proposal
    uint64_t sequence  # in the gateway's own session; 0 for a client's session
    uint64_t since_ns  # when its proposal was started
    bint counted_as_failed  # so the metrics and the slow log ignore its results
    RequestHandle single  # if count is 1
    RequestHandle *many  # otherwise


cdef inline RequestHandle *requests_of(GroupSlot *slot) noexcept:
    return slot.many if slot.many != NULL else &slot.single


cdef class GroupSlots:
    cdef GroupSlot *table
    cdef uint32_t mask  # the size of the table, minus 1
    cdef uint32_t next_number
    cdef uint32_t used

    # Returns a new slot with a copy of the handles. Pointers to other slots become invalid.
    cdef GroupSlot *add(self, const RequestHandle *refs, uint32_t count) except NULL
    cdef inline GroupSlot *find(self, uint32_t number) noexcept:
        cdef GroupSlot *slot = &self.table[number & self.mask]
        return slot if slot.count and slot.number == number else NULL
    cdef void remove(self, GroupSlot *slot) noexcept
    cdef int grow(self) except -1
    cdef int list_used(self, vector[GroupSlot *] &used_slots) except -1
