"""WAL records, the entry table, the encoder and the scanner. The format is in wal_records.pyx."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf

cpdef enum:
    HEADER_BYTES = 48
    BLOCK_BYTES = 4096  # the unit in which a disk is expected to lose or corrupt data
    MAGIC = 0x4c4b
    # Kinds of records.
    SEGMENT_HEAD = 1
    ENTRY = 2
    HARD_STATE = 3
    CONFIGURATION = 4
    SNAPSHOT = 5
    MARK = 6

# Reasons why a scan ends. `REASONS` describes them.
cdef enum:
    END_SPACE = 0
    END_CHAIN = 1
    END_DATA = 2
    END_MARK = 3
    END_GAP = 4
    END_FLOOR = 5
    END_UNKNOWN = 6
    END_MEMORY = 7
    END_COMMITTED = 8

ctypedef struct EntryRow:
    uint64_t term
    uint32_t segment
    uint32_t offset8  # the file offset divided by 8
    uint32_t length  # bytes of data, without the header and the padding
    uint32_t kind  # Raft's entry type, not the kind of the record

cpdef uint64_t mark_copy_offset(uint64_t end) noexcept nogil

cdef class EncodedRecords:
    cdef kv_buf buf
    cdef void adopt(self, kv_buf *buf) noexcept

cdef class EntryTable:
    cdef EntryRow *rows
    cdef size_t start, count, cap  # rows[start:start + count] are live, and `cap` are allocated
    cdef readonly uint64_t first, floor, before_term
    cdef int put(self, uint64_t index, const EntryRow *row) noexcept nogil
    cdef EntryRow *at(self, uint64_t index) noexcept nogil

cdef class Encoder:
    cdef kv_buf buf
    cdef uint32_t seed
    cdef readonly uint32_t crc  # header_crc of the last record that was encoded
    cdef uint64_t base  # the file offset of the first byte of `buf`
    cdef readonly uint64_t durable_offset
    cdef int put(
        self, int kind, int entry_type, uint64_t index, uint64_t term, const uint8_t *data, size_t n
    ) except -1
    cpdef Py_ssize_t entries(
        self,
        list entries,
        Py_ssize_t at,
        EntryTable table,
        uint32_t segment,
        uint64_t limit,
        bint fresh,
    ) except -1
    cpdef hard_state(self, uint64_t term, uint64_t vote, uint64_t commit)
    cpdef EncodedRecords take(self)
    cpdef void on_synced(self, uint64_t offset) noexcept

cdef class Scanner:
    cdef const uint8_t[::1] view
    cdef EntryTable table
    cdef uint32_t segment, seed
    cdef bint chained  # the next record's prev_crc must equal `crc`
    cdef readonly uint32_t crc  # header_crc of the last good record
    # The end of the last good record, and how far the headers so far prove the segment fsynced.
    cdef readonly uint64_t offset, durable_offset
    cdef readonly uint64_t term, vote, commit
    # The record_* fields describe the last good record, and `records` counts the good ones.
    cdef readonly uint64_t record_offset, record_index, record_term
    cdef readonly uint32_t record_length, record_prev, records
    cdef readonly int reason  # an END_ value, once the scan has ended
    cdef int step(self) noexcept nogil
    cdef int add_entry(self, uint64_t index, const EntryRow *row) noexcept nogil
    cdef int stop(self, int reason) noexcept nogil
