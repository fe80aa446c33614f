"""Sends log entries and the commit index to the applier. See applier_link.pyx."""

from libc.stdint cimport uint64_t

cdef class ApplierLink:
    cdef object server, loop
    cdef public object peer                 # None while no applier is connected
    cdef public bint quarantined            # this member's state can't be trusted
    cdef public uint64_t floor              # the applied index when the quarantine started
    cdef public bint installing             # a snapshot is being logged; INSTALL must be sent first
    cdef readonly list deferred             # the newest entries, which wait for their commit
    cdef public uint64_t sent_index, sent_commit
    cdef uint64_t sent_term                 # of the entry at `sent_index`, or 0 if unknown
    cdef public size_t backlog_max
    cdef object unapplied                   # (last index, bytes) of each frame of entries
    cdef size_t unapplied_bytes, unapplied_max

    cpdef on_applied(self, uint64_t index)
    cpdef bint can_feed(self)
    cdef bint has_space(self) except -1
    cpdef rewind(self, uint64_t first)
    cpdef offer(self, list entries, bint small)
    cdef send_uncommitted(self, list entries)
    cpdef feed(self, log, uint64_t committed)
    cdef mark_sent(self, entries)
    cdef send_feed(self, uint64_t commit, uint64_t term, entries)
