"""What goes ahead to the applier. See applyfeed.pyx."""

from libc.stdint cimport uint64_t

cdef class ApplyFeed:
    cdef readonly list fresh                # newest entries, not sent: their border is near
    cdef public uint64_t sent_index, border
    cdef public size_t backlog_max

    cpdef begin(self, uint64_t index)
    cpdef list append(self, list entries, bint small)
    cpdef list take(self, log, uint64_t committed, bint room)
    cpdef persist(self, list entries, bint small, applier, send)
    cdef bint early(self, list entries, applier, send) except -1
    cpdef bint feed(self, log, uint64_t committed, applier, send) except -1

cdef class ApplierLink:
    cdef object server, loop
    cdef public object peer                 # None while no applier is there
    cdef public bint quarantined            # a stand-in is there: this member's state is not to be
    cdef public uint64_t floor              # trusted; what had been applied by then
    cdef public bint installing             # a snapshot's record is being written: INSTALL is first
    cdef bint held                          # entries wait for the next batch (see batching)
    cdef readonly ApplyFeed ahead
    cdef bint holds_back(self, uint64_t committed)
    cpdef fed(self)
    cpdef feed(self, log, uint64_t committed)
