"""What a leader knows about one other member. See progress.pyx."""

from libc.stdint cimport uint64_t

cpdef enum:
    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2

cdef class Progress:
    cdef public uint64_t match, next
    cdef public int state
    cdef public bint paused             # a probe is out, or the window asked for a pause
    cdef public uint64_t pending_snapshot   # index of the snapshot under way; 0: not chosen yet
    cdef public bint recent_active      # heard from since the last quorum check
    cdef bint spare                     # its last acknowledgement was not needed for the quorum
    cdef public uint64_t sent_commit    # commit index the member was told last
    cdef public uint64_t known_commit   # commit index that it said it knows
    cdef public uint64_t acked_round    # newest read round that it answered
    cdef readonly list window           # (last index, bytes) of APPENDs out
    cdef readonly size_t window_bytes, window_messages_max, window_bytes_max
    cpdef bint window_full(self)
    cdef void clear_window(self)
    cpdef become_probe(self)
    cpdef become_replicate(self)
    cdef void sent(self, size_t count, uint64_t last_index, size_t size)
    cpdef bint maybe_update(self, uint64_t index) except -1
    cpdef bint maybe_decrease(self, uint64_t rejected, uint64_t probe_at) except -1
    cpdef acknowledged(self, uint64_t index)
