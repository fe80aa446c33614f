# distutils: language = c++
"""Recounts the watchers, and asserts that the counters and lists of `watch_structs` agree.

The watch hub keeps each watcher in several linked lists, and caches their totals. A missed update
would lose events or leak memory without an error. This check visits every watcher, so it is only
for tests and the simulator.

A watcher belongs to a watched range and to a stream, which is one Watch call. Its state decides
which lists hold it:

    AT_HEAD  it has caught up       its group's, and its range's list for this state
    AT_LAG   it reads old events    likewise
    PARKED   its stream is full     only its stream's list of parked watchers
    DEAD     the server ended it    none; the stream keeps its ID in use until the client cancels
"""

from kvnode.server.gateway.watches.watch_structs cimport (
    AT_HEAD,
    AT_LAG,
    DEAD,
    IN_GROUP,
    IN_INTEREST,
    PARKED,
    W_METADATA,
    W_PREV,
    W_PROGRESS,
    W_STAMPS,
    Watcher,
    WatcherList,
)


cdef size_t check_list(WatcherList *watchers, int link, int state) except? 0:
    """Asserts that a list is intact, and that its watchers have `state`. Returns its length."""
    cdef Watcher *previous = NULL
    cdef Watcher *watcher = watchers.first
    cdef size_t count = 0
    while watcher != NULL:
        assert watcher.prev[link] == previous
        assert watcher.state == state, "a watcher is in the wrong list"
        count += 1
        previous = watcher
        watcher = watcher.next[link]
    assert watchers.last == previous and watchers.n == count
    return count


cdef class WatcherCensus:
    """The totals of the streams and groups added so far. The hub compares them with its own."""

    cdef int add_stream(self, WatchStream *stream) except -1:
        cdef size_t alive = 0, at_head = 0, with_progress = 0
        cdef Watcher *watcher
        cdef InterestCounts *counts
        for entry in stream.watchers:
            watcher = entry.second
            assert watcher.id == entry.first and watcher.stream == stream
            if watcher.state == DEAD:
                continue
            # `start` is the revision that the client asked for, and `start_max` the stream's
            # highest. `first`, below which the watcher gets no events, begins at `start` or later
            # and only rises.
            assert watcher.start <= min(watcher.first, stream.start_max)
            alive += 1
            self.interest_bytes += watcher.interest.key.n + watcher.interest.end.n
            counts = &self.interests[watcher.interest]
            counts.watchers += 1
            if watcher.state == AT_HEAD:
                at_head += 1
            if watcher.state == PARKED:
                counts.parked += 1
            if watcher.flags & W_PROGRESS:
                with_progress += 1
            if watcher.flags & W_PREV:
                counts.prevs += 1
            if watcher.flags & W_STAMPS:  # it wants the time and the author of each revision
                counts.stamps += 1
            if watcher.flags & W_METADATA:
                counts.metadata += 1
        assert stream.alive == alive
        assert stream.at_head == at_head
        assert stream.with_progress == with_progress
        self.ids += stream.watchers.size()
        self.alive += alive
        self.listed += check_list(&stream.parked, IN_GROUP, PARKED)
        return 0

    cdef int add_group(self, WatcherGroup *group, int state) except -1:
        self.listed += check_list(&group.watchers, IN_GROUP, state)
        cdef Watcher *watcher = group.watchers.first
        while watcher != NULL:
            assert watcher.group == group
            watcher = watcher.next[IN_GROUP]
        return 0

    cdef int check_interests(self) except -1:
        """Checks the watched ranges. Call it after all streams have been added."""
        cdef Interest *interest
        cdef InterestCounts counts
        cdef size_t at_head, lagging
        for entry in self.interests:
            interest = entry.first
            counts = entry.second
            at_head = check_list(&interest.watchers[<int> AT_HEAD], IN_INTEREST, AT_HEAD)
            lagging = check_list(&interest.watchers[<int> AT_LAG], IN_INTEREST, AT_LAG)
            assert counts.watchers == at_head + lagging + counts.parked
            # A range is `touched` while the hub holds unsent events for it. That takes a reference,
            # because its last watcher may be canceled meanwhile.
            assert interest.refs == counts.watchers + (1 if interest.touched else 0)
            assert interest.prevs == counts.prevs
            assert interest.stamps == counts.stamps
            assert interest.metadata == counts.metadata
        return 0
