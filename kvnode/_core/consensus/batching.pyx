"""Decides when consensus may hold back work that no client is waiting for.

Every message wakes a process, and for a single put the wake-ups cost more than the work. So
`entry_path` holds back three things for a short time, and then sends them in one batch:

- A leader sends a new commit index with the next entry instead of in a message of its own.
- A leader sends small entries at once only to the followers that made the last quorum. The spare
  followers get one batch per FOLLOWER_SECONDS. If a follower of the quorum stalls, that batch
  commits the entry, and the spare follower takes its place.
- A follower without clients sends its applier one batch per APPLIER_SECONDS.

Holding back is always safe: Raft can't tell it from a slow network. Times are in seconds.
"""

from libc.math cimport INFINITY
from libc.stdint cimport uint64_t

cdef double FOLLOWER_SECONDS = 0.002
cdef double APPLIER_SECONDS = 0.010
cdef double CLIENT_SECONDS = 1.0    # a client counts as active for this long after a request


cdef class Batching:
    """The deadlines of one member."""

    def __init__(self):
        self.followers_due = self.applier_due = INFINITY

    cpdef on_follower_request(self, double now):
        """Notes that a follower's client has written or read. Leader and follower both call it."""
        self.clients_until = now + CLIENT_SECONDS

    cpdef bint holds_entry(self, double now):
        """Returns whether a leader may hold back a new small entry from its spare followers."""
        if self.clients_until <= now < self.sent_to_all_at + FOLLOWER_SECONDS:
            return True
        self.sent_to_all_at = now
        return False

    cpdef bint holds_followers(self, uint64_t committed, double now):
        """Returns whether a leader may hold back anything from its followers in this turn."""
        return now < self.followers_due and not self.sent_commit < self.awaited_index <= committed

    cpdef bint holds_applier(self, double now):
        """Returns whether a follower may hold back entries from its applier in this turn."""
        return self.clients_until <= now < self.applier_due

    cpdef double end_turn(self, bint followers_lag, bint applier_lags, uint64_t committed,
                          double now):
        """Notes what was held back. Returns the seconds until it is due, or infinity."""
        if followers_lag:
            self.followers_due = min(self.followers_due, now + FOLLOWER_SECONDS)
        else:
            self.followers_due, self.sent_commit = INFINITY, committed
        if applier_lags:
            self.applier_due = min(self.applier_due, now + APPLIER_SECONDS)
        else:
            self.applier_due = INFINITY
        return min(self.followers_due, self.applier_due) - now
