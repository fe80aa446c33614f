"""What a correct store holds in one set of keys. Apply the writes in the order of their revisions.

The load generator compares responses with this model. A key is named by its number, and a value by
`planned_ns`, the planned time of its write. An Observation is what a response says about one key.

A key that does not exist is ABSENT, and the model checks that like any other state. A property of
an existing key is UNDETERMINED while nothing has revealed it, such as the planned time after a read
of keys only. The first response that has the property determines it.

The outcome of a failed write is unknown: it may be executed at any later time, or never. Each one
excuses one unexpected change of its key. The model then adopts that change, so it must not vanish
again.

A check gets the revision `at` that a response describes, and returns what is wrong, or None. The
model has no past. If it has changed since `at`, the check passes and counts as skipped.
"""

from libc.stdlib cimport calloc, free

import numpy as np

MISSING_EVENTS = "events are missing, repeated or changed"


cdef inline bint merge(int64_t *known, int64_t seen) noexcept:
    """Returns whether two values of a property agree. An undetermined `known` becomes `seen`."""
    if known[0] == UNDETERMINED:
        known[0] = seen
    return seen == UNDETERMINED or seen == known[0]


cdef class Model:
    """Tracks the first `size` keys, in 40 bytes each. It only counts the others."""

    def __init__(self, size):
        self.size = size
        self.states = <KeyState *> calloc(size, sizeof(KeyState))
        if self.states == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.states)

    cdef void set(self, Observation observed, int64_t at) noexcept:
        """Changes a key. One that is not tracked must be new."""
        cdef KeyState *state
        cdef int added = 1  # the change in the number of keys that exist: -1, 0 or 1
        if observed.index >= self.size:
            self.live_untracked += 1
        else:
            state = &self.states[observed.index]
            added = 1 if observed.revision > ABSENT else 0
            if key_exists(state.change):
                added -= 1
            if observed.revision == ABSENT:
                state.change = pack_change(at, is_delete=True)
            else:
                state.change = pack_change(observed.revision, is_delete=False)
            state.created = observed.created
            state.version = observed.version
            state.planned_ns = observed.planned_ns
            if added and self.is_sorted:
                self.add_to_sums(observed.index, added)
        if added:
            self.live += added
            self.counts_since = max(self.counts_since, at)

    cdef void write(self, int64_t index, int64_t at, int64_t planned_ns, bint is_new) noexcept:
        """Executes an acknowledged put, or a delete if `planned_ns` is DELETE_PLANNED_NS."""
        cdef bint is_delete = planned_ns == DELETE_PLANNED_NS
        cdef Observation observed = Observation(
            index=index, revision=ABSENT if is_delete else at, created=at,
            version=1, planned_ns=planned_ns
        )
        cdef KeyState *state
        if at != self.last_write:
            self.last_write = at
            self.last_write_keys = 0
        self.last_write_keys += 1
        if index < self.size:
            state = &self.states[index]
            if state.unknown_puts or state.unknown_deletes:
                # A failed write may have changed them.
                observed.created = observed.version = UNDETERMINED
            elif key_exists(state.change):
                observed.created = state.created
                observed.version = (
                    UNDETERMINED if state.version == UNDETERMINED else state.version + 1
                )
        elif is_delete or not is_new:
            # The key is not tracked, so it may or may not have existed. Counts must allow for both.
            self.add_unknown(index, is_delete, count=1)
            return
        self.set(observed, at)

    cdef void add_unknown(self, int64_t index, bint is_delete, int count) noexcept:
        cdef int puts = 0 if is_delete else count
        cdef int deletes = count - puts
        self.unknown_puts += puts
        self.unknown_deletes += deletes
        if index < self.size:
            self.states[index].unknown_puts += puts
            self.states[index].unknown_deletes += deletes

    # --- counting a part of the keys --------------------------------------------------------------

    cdef int sort(self, order) except -1:
        """Allows `count_from`. `order` has all tracked numbers, in the order of their keys."""
        cdef int64_t index
        ranks = np.empty(self.size, np.int64)
        ranks[order] = np.arange(self.size, 0, -1)
        self.ranks = ranks
        self.sums = np.zeros(self.size + 1, np.int64)
        self.is_sorted = True
        for index in range(self.size):
            if key_exists(self.states[index].change):
                self.add_to_sums(index, 1)

    cdef void add_to_sums(self, int64_t index, int count) noexcept:
        """Updates `sums`, a Fenwick tree, with which counting a range takes O(log n)."""
        cdef int64_t rank = self.ranks[index]
        while rank <= self.size:
            self.sums[rank] += count
            rank += rank & -rank

    cdef int64_t count_from(self, int64_t index) noexcept:
        """Counts the tracked keys that exist, from this key on."""
        cdef int64_t count = 0
        cdef int64_t rank = self.ranks[index]
        while rank:
            count += self.sums[rank]
            rank -= rank & -rank
        return count

    # --- checks -----------------------------------------------------------------------------------

    cdef str check_key(self, Observation observed, int64_t at):
        if observed.index >= self.size or changed_at(self.states[observed.index].change) > at:
            self.skipped += 1
            return None
        cdef KeyState *state = &self.states[observed.index]
        if observed.revision == ABSENT:
            if not key_exists(state.change):
                return None
            # Only an unknown delete explains this, and it can't share the revision of the put.
            if not state.unknown_deletes or changed_at(state.change) == at:
                return "a key is missing"
        elif key_exists(state.change) and observed.revision == changed_at(state.change):
            # The response shows the put that the model has, so their properties must agree.
            if not merge(&state.planned_ns, observed.planned_ns):
                return "a value is stale"
            if not (
                merge(&state.version, observed.version) and merge(&state.created, observed.created)
            ):
                return "a key's version or create revision does not match its writes"
            return None
        elif observed.revision <= changed_at(state.change):
            return "a value is stale"
        elif not state.unknown_puts:
            return "a key has a revision that no put had"
        # Only an unknown write explains this state. It is used up, and the model adopts its change.
        self.add_unknown(observed.index, is_delete=observed.revision == ABSENT, count=-1)
        self.counts_since = max(self.counts_since, at)
        self.set(observed, at)

    cdef str check_delete(self, int64_t index, int64_t at):
        """Checks that a key was deleted at exactly this revision."""
        cdef KeyState *state
        problem = "an event has a delete that nobody made"
        if self.check_key(observation_of_revision(index, revision=ABSENT), at):
            return problem
        if index < self.size:
            state = &self.states[index]
            # The key was absent before this revision, so no acknowledged delete has made the event.
            if changed_at(state.change) < at and not state.unknown_deletes:
                return problem

    cdef str check_quiet(self, int64_t since, int64_t events, int64_t at):
        """Checks that nothing was written after the first `events` keys of revision `since`."""
        if self.last_write > at:
            self.skipped += 1
        elif self.last_write > since:
            return MISSING_EVENTS
        elif self.last_write == since and events not in (0, self.last_write_keys):
            return MISSING_EVENTS

    cdef str check_count(self, int64_t count, int64_t first, int64_t end, int64_t at):
        """Checks the number of keys from the key `first` up to, but without, the key `end`.

        Both are key numbers. NO_INDEX as `end` sets no bound, and as `first` it means the whole
        set.
        """
        cdef int64_t least = self.live
        cdef int64_t most = self.live
        if self.counts_since > at or max(first, end) >= self.size:
            self.skipped += 1
            return None
        if first != NO_INDEX:
            least = self.count_from(first)
            if end != NO_INDEX:
                least -= self.count_from(end)
            # The order of untracked keys is not known, so any of them may be in the range.
            most = least + self.live_untracked
        if count < least - self.unknown_deletes:
            return "a key is missing"
        if count > most + self.unknown_puts:
            return "there are too many keys"
