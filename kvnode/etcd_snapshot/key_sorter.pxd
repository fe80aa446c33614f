"""Sorts more keys than fit into memory. See key_sorter.pyx."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice

# A row's offset is its position in the file. For a row in `newest`, it is the position that the row
# would get there.
cdef packed struct Slot:
    uint64_t offset_plus_one  # of the key's newest row, or 0 if the slot is free
    uint32_t hash


cdef class KeySorter:
    cdef object file
    cdef int fd
    cdef size_t value_bytes
    cdef size_t run_bytes  # the size at which `newest` is moved to the file
    cdef uint64_t file_bytes
    cdef kv_buf newest  # the rows that are not in the file
    cdef kv_buf runs  # an array of Run, and after `sort` a heap
    cdef kv_buf row  # a copy of the row that was read last; during `sort`, of a whole run

    cdef int add(self, kv_slice key, const void *value) except -1 nogil
    cdef int sort(self) except -1 nogil
    cdef bint next(self, kv_slice *key, void *value) except -1 nogil

    cdef int spill(self) except -1 nogil
    cdef int write(self, const kv_buf *rows, uint64_t offset) except -1 with gil


cdef class KeyTable(KeySorter):
    cdef Slot *slots
    cdef size_t slot_count
    cdef size_t key_count

    cdef void *value_to_change(self, kv_slice key) except NULL nogil

    cdef const uint8_t *row_at(self, uint64_t offset, size_t size) except NULL nogil
    cdef int grow(self) except -1 nogil
