"""Decides when consensus may hold back work. See batching.pyx."""

from libc.stdint cimport uint64_t

cdef class Batching:
    cdef uint64_t sent_commit               # the commit index that all followers were sent
    cdef public uint64_t awaited_index      # a follower's client waits for this entry to commit
    cdef double followers_due, applier_due  # when held work must be sent; infinity if there is none
    cdef double sent_to_all_at              # when an entry last went to all followers
    cdef double clients_until               # a follower has active clients until then

    cpdef on_follower_request(self, double now)
    cpdef bint holds_entry(self, double now)
    cpdef bint holds_followers(self, uint64_t committed, double now)
    cpdef bint holds_applier(self, double now)
    cpdef double end_turn(self, bint followers_lag, bint applier_lags, uint64_t committed,
                          double now)
