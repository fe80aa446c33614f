"""The write path of the log. See appender.pyx."""

from libc.stdint cimport uint64_t

from kvnode._core.log.log_records cimport Chunk, Encoder, EntryTable

cpdef enum:
    STATE_BYTES = 1024      # kept free after an entry for a few records of state

cdef class Written:
    """A submitted buffer, its position, and the last index that it makes durable."""
    cdef readonly uint64_t ticket, offset
    cdef readonly object segment
    cdef readonly Chunk chunk
    cdef uint64_t last

cdef class LogEnd:
    cdef readonly Encoder encoder
    cdef readonly EntryTable table
    cdef readonly object writer
    cdef readonly list segments         # the last one is open
    cdef readonly list in_flight        # Written
    cdef readonly uint64_t segment_bytes
    cdef public uint64_t head_end       # offset after the head record of the open segment
    cdef public uint64_t ticket         # the last submitted ticket
    cdef readonly uint64_t done         # the last finished ticket
    cdef readonly uint64_t durable_index
    cdef public uint64_t term_saved, vote_saved, commit_saved
    cdef public object failed           # the LogFailedError, or None
    cdef public bint closed
    cdef readonly object spares

    cpdef check(self)
    cpdef lower_durable(self, uint64_t last)
    cpdef bint reserve_space(self, size_t size) except -1
    cdef bint fits(self, size_t size)
    cpdef uint64_t submit(self, bint here=*) except? 0
    cpdef uint64_t completed(self) except? 0
