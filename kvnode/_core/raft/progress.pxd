"""The leader's replication state for one follower. See progress.pyx."""

from libc.stdint cimport uint64_t

cpdef enum:
    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2

cdef class Progress:
    cdef public uint64_t match, next
    cdef public int state
    cdef public bint paused             # a probe is unanswered, or the window is full
    cdef public uint64_t pending_snapshot   # index of the snapshot being sent; 0 if not chosen yet
    cdef public bint recent_active      # it has responded since the last quorum check
    cdef public uint64_t silent_checks  # quorum checks in a row without a response
    cdef public uint64_t sent_commit    # the last commit index sent to it
    cdef public uint64_t known_commit   # the commit index that it has reported
    cdef public uint64_t acked_round    # the newest read round that it has responded to
    cdef public uint64_t check_after    # the first tick at which to look for lost entries again
    cdef readonly list window           # (last index, bytes) of each unacknowledged APPEND
    cdef readonly size_t window_bytes, window_messages_max, window_bytes_max
    cpdef bint window_full(self)
    cdef void enter(self, int state)
    cpdef become_probe(self)
    cpdef become_replicate(self)
    cdef void sent(self, size_t count, uint64_t last_index, size_t size)
    cpdef bint maybe_update(self, uint64_t index) except -1
    cpdef bint maybe_decrease(self, uint64_t rejected, uint64_t probe_at) except -1
    cpdef acknowledged(self, uint64_t index)

cdef size_t release_up_to(list pending, uint64_t index) except? 0
