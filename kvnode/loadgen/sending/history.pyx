"""Checks that one history explains all responses and events.

etcd promises that operations have one order, which their revisions give, and which agrees with real
time. So each response makes a claim about a revision. Responses arrive in any order. The history
sorts their claims, executes the writes on a model, and compares all other claims with it.

For example, a put of a key returns revision 7, and a read at revision 8 shows its value from
revision 5. The model executes the put first, whichever response came first, and finds the read
stale. Keys are named by their number, and values by `planned_ns`, the planned time of their write.

Invariants:
  1. A write's revision is above all that were seen before it was sent. Its caller checks that.
  2. A claim is checked only when its revision is *settled*: by invariant 1, no open write can get
     that revision or a lower one.
  3. The model has only its newest state. So claims wait until they take `window_bytes`, and one
     from a watch or a member that lags can still be checked. If a slow request holds up
     WINDOWS_MAX times as much, only writes are added, because the model needs them all.
"""

cimport cython
from libc.stdlib cimport calloc, free
from libc.string cimport memset

from kvnode.loadgen.sending.model cimport ABSENT, NO_INDEX, observation_of_revision

import numpy as np

cdef enum:
    CLAIM_BYTES = 128
    WINDOWS_MAX = 8
    STEP_BYTES = 32 << 10  # checking so many at a time does not show in the latencies
    DIGESTS = 1 << 16

cdef int64_t REVISION_MAX = 1LL << 61  # so that a position can't overflow

WRONG_PREVIOUS = "an event has the wrong previous value"
FALSE_COMPARISON = "a comparison succeeded although it was false"


# Claims form no cycles, and a collection that visited them would pause the load.
@cython.no_gc
cdef class Claim:
    """What a response says about one set of keys at one revision.

    Each subclass has an `init` in C, because `__init__` would cost a Python call for each response.
    """

    cdef void place(self, Model model, int64_t at, int number) noexcept:
        """Gives the claim its position in the history."""
        self.model = model
        self.at = at
        self.number = number
        # A write sorts before the reads and events of its revision, which must see it.
        self.position = 2 * at if type(self) is WriteClaim else 2 * at + 1
        self.size_bytes += CLAIM_BYTES

    cdef str check(self):
        """Returns what is wrong, or None."""
        raise NotImplementedError


@cython.no_gc
cdef class WriteClaim(Claim):
    """These keys were changed."""

    cdef void init(
        self, int64_t index, int64_t count, int64_t planned_ns, int64_t compared, bint is_new
    ) noexcept:
        self.index = index
        self.count = count
        self.planned_ns = planned_ns
        self.compared = compared
        self.is_new = is_new

    cdef str check(self):
        cdef int64_t index
        problem = None
        if self.compared > NOT_CLAIMED:
            # The comparison succeeded, so the key had that revision just before this write.
            problem = self.model.check_key(
                observation_of_revision(self.index, self.compared), self.at - 1
            )
        for index in range(self.index, self.index + self.count):
            self.model.write(index, self.at, self.planned_ns, self.is_new)
        return FALSE_COMPARISON if problem else None


@cython.no_gc
cdef class ReadClaim(Claim):
    """The state of the keys that a read returned."""

    def __dealloc__(self):
        free(self.observations)

    cdef int init(self, int64_t key_count) except -1:
        """Starts without a count, and with observations that are all zero."""
        self.observations = <Observation *> calloc(key_count or 1, sizeof(Observation))
        if self.observations == NULL:
            raise MemoryError
        self.key_count = key_count
        self.size_bytes = key_count * sizeof(Observation)
        self.count = NOT_CLAIMED
        self.first = NO_INDEX

    cdef void claim_count(self, int64_t count, int64_t first) noexcept:
        self.count = count
        self.first = first

    cdef str check(self):
        cdef int64_t i
        cdef int64_t last = self.key_count - 1
        for i in range(self.key_count):
            if problem := self.model.check_key(self.observations[i], self.at):
                return problem
        if self.count == NOT_CLAIMED:
            return None
        problem = self.model.check_count(self.count, self.first, end=NO_INDEX, at=self.at)
        if problem or self.first == NO_INDEX or not self.key_count:
            return problem
        # A scan has left out no key before its last.
        return self.model.check_count(last, self.first, self.observations[last].index, self.at)


@cython.no_gc
cdef class EventClaim(Claim):
    """A watch saw this change."""

    cdef void init(self, Observation observed) noexcept:
        self.observed = observed

    cdef str check(self):
        if self.observed.revision != ABSENT:
            return self.model.check_key(self.observed, self.at)
        return self.model.check_delete(self.observed.index, self.at)


@cython.no_gc
cdef class PreviousValueClaim(EventClaim):
    """The previous value that an event of the next revision reported."""

    cdef str check(self):
        if self.model.check_key(self.observed, self.at):
            return WRONG_PREVIOUS


@cython.no_gc
cdef class NoMissedEventClaim(Claim):
    """Nothing was written after a watch's last event."""

    cdef void init(self, int64_t since, int64_t events) noexcept:
        self.since = since
        self.events = events

    cdef str check(self):
        return self.model.check_quiet(self.since, self.events, self.at)


cdef class History:
    """The claims about all key sets of a workload, from `revision` on."""

    def __init__(self, revision, window_bytes):
        self.revision = self.start = revision
        self.window_bytes = window_bytes
        self.claims = []
        self.digests = np.zeros(DIGESTS, np.uint64)

    def begin(self, Tally tally not None):
        """Starts a measurement, whose wrong responses go to `tally`."""
        self.tally = tally
        memset(&self.checked, 0, sizeof(CheckCounts))

    def finish(self):
        """Checks the remaining claims, when no request is open. Returns the CheckCounts."""
        self.settled = self.next_invocation.revision = self.revision
        self.advance(self.size_bytes)
        self.position = 2 * self.revision + 1
        return self.checked

    cdef Invocation open(self) noexcept:
        """Starts a request. Its `Invocation` has the highest revision that was seen before it."""
        self.open_requests[self.next_invocation.group] += 1
        return Invocation(self.revision, self.next_invocation.group)

    cdef void close(self, Invocation invocation) noexcept:
        """Ends a request, after its claim was added.

        Requests join the newer of two groups. When the older one is empty, the revision at which
        the newer one began is settled, and the next group begins.
        """
        cdef int older = 1 - self.next_invocation.group
        self.open_requests[invocation.group] -= 1
        if not self.open_requests[older]:
            self.settled = self.next_invocation.revision
            self.next_invocation = Invocation(self.revision, older)

    cdef void observe_revision(self, int64_t revision) noexcept:
        self.revision = max(self.revision, min(revision, REVISION_MAX))

    cdef bint add_digest(self, uint64_t digest) noexcept:
        """Many watches make the same claims. Returns False if this digest came recently."""
        if self.digests[digest % DIGESTS] == digest:
            return False
        self.digests[digest % DIGESTS] = digest
        return True

    cdef int add(self, Claim claim, Model model, int64_t at, int number) except -1:
        cdef bint is_write = type(claim) is WriteClaim
        if not 0 < at <= REVISION_MAX:
            return self.tally.report_wrong(number, "a revision is impossible")
        claim.place(model, at, number)
        self.observe_revision(at)
        if claim.position <= self.position:
            # The model has already reached this revision, so the claim has nothing to wait for.
            self.check(claim)
        elif is_write or self.size_bytes < WINDOWS_MAX * self.window_bytes:
            self.insert(claim)
        else:
            # A slow request holds up too many claims, so this one is dropped (invariant 3).
            self.checked.skipped += 1
        if self.size_bytes > self.window_bytes:
            self.advance(STEP_BYTES)

    cdef int insert(self, Claim claim) except -1:
        """Searches from the end, where most claims belong."""
        cdef Py_ssize_t middle
        cdef Py_ssize_t high = len(self.claims)
        cdef Py_ssize_t low = high
        cdef Py_ssize_t step = 1
        # Steps that double find a range that has the place. A binary search then narrows it.
        while low and (<Claim> self.claims[low - 1]).position > claim.position:
            high = low - 1
            low = max(low - step, 0)
            step = 2 * step
        while low < high:
            middle = (low + high) // 2
            if (<Claim> self.claims[middle]).position > claim.position:
                high = middle
            else:
                low = middle + 1
        self.claims.insert(low, claim)
        self.size_bytes += claim.size_bytes

    cdef int advance(self, int64_t bytes_max) except -1:
        """Checks about so many bytes of the oldest claims, if they are settled."""
        cdef Claim claim
        cdef Py_ssize_t done = 0
        cdef int64_t goal_bytes = self.size_bytes - bytes_max
        for claim in self.claims:
            if claim.at > self.settled or self.size_bytes <= goal_bytes:
                break
            if claim.position == self.position and type(claim) is WriteClaim:
                self.tally.report_wrong(claim.number, "two writes have the same revision")
            self.position = claim.position
            self.size_bytes -= claim.size_bytes
            self.check(claim)
            done += 1
        del self.claims[:done]

    cdef int check(self, Claim claim) except -1:
        cdef int64_t skipped = claim.model.skipped
        if problem := claim.check():
            self.tally.report_wrong(claim.number, problem)
        if claim.model.skipped > skipped:
            self.checked.skipped += 1
