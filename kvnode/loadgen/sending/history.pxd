"""Puts what responses claim into the order of revisions. See history.pyx."""

from libc.stdint cimport int64_t, uint64_t

from kvnode.loadgen.sending.model cimport Model, Observation
from kvnode.loadgen.sending.tally cimport Tally

cdef enum:
    NOT_CLAIMED = -1  # in place of a count or a revision about which a response says nothing

cdef struct CheckCounts:
    int64_t writes, reads, leases, compactions, events, notifications, resumptions, skipped

# An open request.
cdef struct Invocation:
    int64_t revision  # the highest that was seen before it was sent
    int group  # 0 or 1; see `History.close`


cdef class Claim:
    cdef Model model
    cdef int64_t at  # its revision
    cdef int64_t position  # a write comes before the other claims of its revision
    cdef int64_t size_bytes
    cdef int number  # of its operation in the tally

    cdef void place(self, Model model, int64_t at, int number) noexcept
    cdef str check(self)


cdef class WriteClaim(Claim):
    cdef int64_t index, count  # its keys
    cdef int64_t planned_ns  # or DELETE_PLANNED_NS
    cdef int64_t compared  # the first key's revision before the write, or NOT_CLAIMED
    cdef bint is_new

    cdef void init(
        self, int64_t index, int64_t count, int64_t planned_ns, int64_t compared, bint is_new
    ) noexcept


cdef class ReadClaim(Claim):
    cdef Observation *observations
    cdef int64_t key_count
    cdef int64_t count  # of the keys from `first` on, or NOT_CLAIMED
    cdef int64_t first  # NO_INDEX for the whole set

    cdef int init(self, int64_t key_count) except -1
    cdef void claim_count(self, int64_t count, int64_t first) noexcept


cdef class EventClaim(Claim):
    cdef Observation observed

    cdef void init(self, Observation observed) noexcept


cdef class PreviousValueClaim(EventClaim):
    pass


cdef class NoMissedEventClaim(Claim):
    cdef int64_t since  # the revision of the watch's last event
    cdef int64_t events  # of that revision; 0 if the watch began after it

    cdef void init(self, int64_t since, int64_t events) noexcept


cdef class History:
    cdef readonly int64_t revision  # the highest in any response
    cdef int64_t start  # the models know nothing of earlier revisions
    cdef int64_t settled  # no open write can get this revision or a lower one (invariant 2)
    cdef int64_t position  # of the last claim that has left `claims`
    cdef list claims  # sorted by position
    cdef int64_t size_bytes, window_bytes
    cdef Invocation next_invocation  # the newer group, and the revision at which it began
    cdef int64_t[2] open_requests  # by group
    cdef uint64_t[::1] digests  # of recent claims from watches; see `add_digest`
    cdef Tally tally
    cdef CheckCounts checked

    cdef Invocation open(self) noexcept
    cdef void close(self, Invocation invocation) noexcept
    cdef void observe_revision(self, int64_t revision) noexcept
    cdef bint add_digest(self, uint64_t digest) noexcept
    cdef int add(self, Claim claim, Model model, int64_t at, int number) except -1
    cdef int insert(self, Claim claim) except -1
    cdef int advance(self, int64_t bytes_max) except -1
    cdef int check(self, Claim claim) except -1
