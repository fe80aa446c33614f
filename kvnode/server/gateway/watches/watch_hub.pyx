# distutils: language = c++
"""The watch hub reads events from TREE_REVS and sends them to all watchers of a gateway.

Writes queue nothing for watchers. Each watcher reads the stored history at its own pace, so a slow
one delays no write. `run` does one turn's work: it reads from a read snapshot (RangeReader), and
writes WatchResponses to the streams of a CallTransport. The package's docstring has the terms.

One loop serves the head group and the lagging groups, one event batch at a time. It reads records
from a group's watch cursor on, finds the watched ranges that contain each key (watch_index),
encodes each event once, and then sends. A batch for lagging watchers serves every group whose
cursor is among the revisions that it has read, and merges them. So 10,000 watchers that resume at
as many revisions cost one reading of the history. A group that reaches the head's cursor joins the
head.

Three revisions describe a watcher. `watcher.start` is the one that its client asked for, and never
changes. `watcher.first` is the lowest that it may still be sent, and `group.cursor` is how far its
group has read. The watcher continues at the higher of these two. A watcher is parked while its
stream is full. It then has no group, so `first` alone holds its position.

If the oldest group always went first, a watcher that is one revision behind would wait for others
that read a million. So the lagging groups fall into lag tiers by their distance from the head: up
to 8 revisions, up to 64, and so on. The tiers take turns.

A tier has two queues (`lane`), with a turn each. The scan queue runs the tier's catch-up scan. That
only moves towards newer revisions, so new watchers can't hold up those that are under way. The
queue of late groups gives one batch to each group that the scan has already passed. Without it, a
slow reader would wait for a whole catch-up scan each time that its stream has been full.

For example, the head is at 1,000, and groups are at 500, 700 and 997. The last is in a tier of its
own, and catches up within a few batches. The catch-up scan starts at 500, and takes the group at
700 along. A watch that starts at 550 when the scan is at 800 is in the queue of late groups.

    watcher:  AT_LAG --batches--> AT_HEAD       PARKED --stream drains--> AT_LAG or AT_HEAD
              AT_HEAD, AT_LAG --its stream is full--> PARKED
              any --compacted, corrupt or too large--> DEAD --client cancels--> freed

Watchers with the same range and options share the bytes of their events. Only the header and the
watch id are written for each of them.

Invariants:
1. A watcher gets each matching event with revision >= its start once, in (main, sub) order. A batch
   contains whole main revisions, and so does a response unless the watcher set `fragment`.
2. The watchers that a batch serves are fixed when it starts reading. Groups created later wait
   (WatcherGroup.created_in_batch), and watchers that join the head meanwhile start after it
   (Watcher.first).
3. The compact revision comes from the batch's snapshot. Lagging watchers end if their cursor is
   strictly below it. Watchers at the head end only if garbage collection has passed their cursor
   too. A batch that has yielded is abandoned under the same conditions.
4. prev_kv is sent only if mod_revision - 1 >= the compact revision. Watchers at the head get it
   until garbage collection has passed that revision too.
5. A full stream (space <= 0) gets no events: its watchers are parked at their cursors. A stream
   exceeds its limit by at most one watcher's events of one batch, plus control responses.
6. Progress R is sent only when the head's cursor is R + 1, no head batch is in progress, and the
   watchers that it covers are at the head.
7. The methods of CallTransport that the hub calls run no handler callbacks.
8. A batch exceeds revision_bytes_max by at most one turn's reading. Without streams, it is empty.

The hub deliberately knows nothing of permissions or the scheduling of turns.
"""

from cython.operator cimport dereference, predecrement, preincrement
from libc.stdint cimport INT64_MAX, INT64_MIN, SIZE_MAX, uint8_t, uint16_t
from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_buf_free, kv_slice_cmp
from kvnode._core.bytes.protobuf_fields cimport put_int_field
from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.codec.field_numbers cimport (
    TAG_WATCH_RESPONSE_FRAGMENT,
    TAG_WATCH_RESPONSE_WATCH_ID,
)
from kvnode._core.codec.kv_messages cimport put_header
from kvnode._core.mvcc.failed_reads cimport fail_read
from kvnode._core.mvcc.records cimport (
    REC_KEY_BYTES,
    Record,
    decode_record,
    decode_record_key,
    key_of_kv,
    record_key,
)
from kvnode._core.shared.codes cimport CODE_MALFORMED, CODE_OK, CODE_TOO_MANY_REQUESTS
from kvnode._core.shared.work cimport real_time_units, work_done
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_FAILED,
    STATUS_NOT_FOUND,
    STATUS_NO_MEMORY,
    STATUS_OK,
    STATUS_PAUSED,
    TREE_REVS,
    kv_store,
    store_cursor_open,
    txn_is_open,
)
from kvnode.server.gateway.watches.event_batch cimport NO_HIT, WORK_BYTES, SharedResponse
from kvnode.server.gateway.watches.watch_checks cimport WatcherCensus
from kvnode.server.gateway.watches.watch_messages cimport (
    FILTER_NODELETE,
    FILTER_NOPUT,
    put_watch_head,
)
from kvnode.server.gateway.watches.watch_structs cimport (
    AT_HEAD,
    AT_LAG,
    DEAD,
    IN_GROUP,
    IN_INTEREST,
    FROM_KEY,
    SINGLE_KEY,
    KEY_RANGE,
    PARKED,
    W_BY_REVISION,
    W_FRAGMENT,
    W_METADATA,
    W_NODELETE,
    W_NOPUT,
    W_PREV,
    W_PROGRESS,
    W_QUIET,
    W_REPLAY,
    W_STAMPS,
    list_append,
    list_remove,
    xorshift,
)

from kvnode._core.shared.refusals import report_refused_call
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.limits import WATCH_BATCH_BYTES, WATCH_BATCH_WORK

cdef enum:
    FIRST_WRITE = 2  # an empty store is at revision 1
    NO_WATCH_ID = -1  # in a response that is not about one watcher
    WORK_RECORD = 2  # besides what the store and the index count (shared/work)
    WORK_SEND = 3
    WATCHER_BYTES = 136  # a Watcher and its entry in WatchStream.watchers

ctypedef pair[int64_t, WatcherGroup *] GroupByCursor
ctypedef pair[size_t, Watcher *] WatcherBySize

LARGE_REVISION = (
    "the events of one revision take too much memory: "
    "raise --max-all-clients-bytes and --memory-limit-bytes"
)


cdef void free_stream(WatchStream *stream) noexcept:
    for entry in stream.watchers:
        del entry.second
    kv_buf_free(&stream.inbox)
    del stream


cdef uint16_t flags_of(const WatchReq *request) noexcept:
    return (
        (W_PREV if request.prev_kv else 0)
        | (W_FRAGMENT if request.fragment else 0)
        | (W_STAMPS if request.stamps else 0)
        | (W_METADATA if request.metadata else 0)
        | (W_NOPUT if request.filters & FILTER_NOPUT else 0)
        | (W_NODELETE if request.filters & FILTER_NODELETE else 0)
        | (W_PROGRESS | W_QUIET if request.progress_notify else 0)
    )


cdef WatchHead plain_head(int64_t id) noexcept:
    """Returns the fields of a response that has only a watch id. That reports progress."""
    cdef WatchHead head
    memset(&head, 0, sizeof(head))
    head.watch_id = id
    return head


cdef WatchHead canceled_head(int64_t id, bytes reason) noexcept:
    cdef WatchHead head = plain_head(id)
    head.canceled = True
    head.reason = slice_of(reason)
    return head


cdef inline bint is_behind_sweep(int lane) noexcept:
    return lane % 2 == 1


cdef class WatchHub:
    """All watchers of one gateway.

    seed: seeds the index and the jitter of progress ticks.
    step_work: the work of a full turn, in units of about 100 ns (shared/work). `watch_calls`
        passes it to `run`, or less for a short turn. It also limits the real time of one `scan`.
    step_bytes: a batch ends at the next main revision once it holds this many bytes of events, or
        has done the work of one turn.
    revision_bytes_max: if one revision's events take more memory, their largest watchers end.
    fragment_bytes: responses of this size or more are split for `fragment` watchers.
    progress_us: the interval of progress_notify.
    watchers_max, interest_bytes_max: limit the number of watchers and the total size of their keys.
    """

    def __cinit__(
        self,
        CallTransport calls not None,
        *,
        uint64_t seed=0,
        uint64_t step_work=WATCH_BATCH_WORK,
        size_t step_bytes=WATCH_BATCH_BYTES,
        size_t revision_bytes_max=SIZE_MAX,
        size_t fragment_bytes=1 << 21,
        uint64_t progress_us=600_000_000,
        size_t watchers_max=SIZE_MAX,
        size_t interest_bytes_max=SIZE_MAX,
    ):
        self.calls = calls
        self.index = InterestIndex(seed)
        self.random = seed ^ 0x2545F4914F6CDD1D
        self.step_work = step_work
        self.step_bytes = step_bytes
        self.revision_bytes_max = revision_bytes_max
        self.batch = EventBatch(fragment_bytes)
        self.progress_us = progress_us
        self.watchers_max = watchers_max
        self.interest_bytes_max = interest_bytes_max
        self.head.cursor = FIRST_WRITE
        # Only head batches visit the watchers at the head, and each of those serves them all.
        self.head.served = True

    def __dealloc__(self):
        cdef WatcherGroup *group
        for stream in self.streams:
            free_stream(stream.second)
        for entry in self.lagging:
            del entry.second
        for group in self.served:
            del group
        kv_buf_free(&self.header)

    def identify(self, uint64_t cluster, uint64_t member):
        """Sets the ids in response headers."""
        self.identity.cluster_id = cluster
        self.identity.member_id = member

    def set_term(self, uint64_t term):
        self.identity.raft_term = term

    @property
    def stream_count(self):
        return self.streams.size()

    @property
    def slow(self):
        """The number of watchers that lag or whose stream is full."""
        return self.watchers - self.head.watchers.n

    @property
    def pending(self):
        """The number of main revisions not yet sent to the watchers at the head."""
        return max(self.revision + 1 - self.head.cursor, 0) if self.head.watchers.n else 0

    @property
    def next_due_us(self):
        """When progress notifications next need a turn, or None if no stream wants them."""
        return None if self.ticks.empty() else dereference(self.ticks.begin()).first

    def check(self) -> None:
        """Asserts that all counters and lists match the watchers. For tests, between turns."""
        cdef WatcherCensus census = WatcherCensus()
        for numbered in self.streams:
            census.add_stream(numbered.second)
            if numbered.second.with_progress:
                assert self.ticks.count(ProgressTick(numbered.second.due_us, numbered.first))
        for due in self.ticks:
            assert self.streams.count(due.second) and self.streams[due.second].due_us == due.first
        census.add_group(&self.head, AT_HEAD)
        for entry in self.lagging:
            assert entry.first == entry.second.cursor and not entry.second.served
            census.add_group(entry.second, AT_LAG)
        for group in self.served:
            assert self.phase == SEND and group.served
            assert group.created_in_batch < self.batch_number  # invariant 2
            census.add_group(group, AT_LAG)
        census.check_interests()
        assert self.watchers == census.alive == census.listed
        assert self.ids == census.ids <= self.watchers_max
        assert self.interest_bytes == census.interest_bytes <= self.interest_bytes_max
        assert self.phase == IDLE or not self.streams.empty()  # invariant 8
        if self.phase == IDLE:
            assert self.batch.touched.empty() and self.next_watcher == NULL
            assert self.index.check() == census.interests.size(), "the index has unwatched keys"

    cdef int use_snapshot(self, RangeReader reader, uint64_t now_us) except -1:
        """Uses the reader's read snapshot for this turn, opening one if necessary."""
        cdef Status rc = STATUS_OK if txn_is_open(reader.txn) else reader.renew_snapshot()
        if rc == STATUS_CORRUPT:
            raise CorruptionError("the store's revision metadata is corrupt")
        if rc != STATUS_OK:
            raise DiskError("could not open a snapshot of the store")
        self.reader = reader
        self.now_us = now_us
        self.revision = <int64_t> reader.heads.revision
        self.compacted = <int64_t> reader.heads.compacted
        # Garbage collection may have deleted records that reads below this revision need.
        self.freed = <int64_t> reader.heads.freed
        if self.head.watchers.n == 0 and not self.head_busy():
            self.head.cursor = self.revision + 1
        return 0

    # --- creating and ending watchers -----------------------------------------------------------

    cdef int open(self, CallHandle call) except -1:
        cdef WatchStream *stream = new WatchStream()
        stream.call = call
        self.streams[call.number] = stream
        stream.is_native = self.calls.is_native(call)
        return 0

    cdef tuple create(self, WatchStream *stream, WatchReq *request):
        """Creates a watcher as etcd does and sets request.watch_id. Returns (Code, reason)."""
        cdef kv_slice end = request.range_end
        cdef int kind = KEY_RANGE if end.n else SINGLE_KEY
        if end.n == 1 and end.p[0] == 0:
            kind = FROM_KEY
        if kind == KEY_RANGE and kv_slice_cmp(request.key, end) >= 0:
            return CODE_MALFORMED, b"mvcc: watcher range is empty"
        if request.watch_id and stream.watchers.count(request.watch_id):
            return CODE_MALFORMED, b"mvcc: duplicate watch ID provided on the WatchStream"
        cdef size_t interest_bytes = self.interest_bytes + request.key.n + end.n
        if self.ids >= self.watchers_max or interest_bytes > self.interest_bytes_max:
            report_refused_call("there are too many watches: raise --max-all-clients-bytes")
            return CODE_TOO_MANY_REQUESTS, b"etcdserver: too many requests"
        # ID 0 asks the server to choose one. Skip those that the client has chosen itself.
        if request.watch_id == 0:
            while stream.watchers.count(stream.next_id):
                stream.next_id += 1
            request.watch_id = stream.next_id
            stream.next_id += 1
        cdef Watcher *watcher = new Watcher()
        watcher.state = DEAD  # until `place`
        watcher.stream = stream
        watcher.id = request.watch_id
        stream.watchers[watcher.id] = watcher
        self.ids += 1
        watcher.start = request.start_revision
        # Start revision 0 means "from now on".
        watcher.first = watcher.start or self.revision + 1
        watcher.flags = flags_of(request)
        watcher.interest = self.index.acquire(request.key, end, kind)
        self.interest_bytes += watcher.interest.key.n + watcher.interest.end.n
        self.calls.charge(
            stream.call, WATCHER_BYTES + watcher.interest.key.n + watcher.interest.end.n
        )
        if request.prev_kv:
            watcher.interest.prevs += 1
        if request.stamps:
            watcher.interest.stamps += 1
        if request.metadata:
            watcher.interest.metadata += 1
        stream.alive += 1
        self.watchers += 1
        stream.start_max = max(stream.start_max, watcher.start)
        if request.progress_notify:
            stream.with_progress += 1
            self.schedule(stream)
        self.place(watcher)
        if watcher.state == AT_LAG and watcher.first >= self.compacted:
            # A watch from an old revision reads much data, like a list. So its client's rate limit
            # is charged for the scan here, and for the events when they are sent.
            watcher.flags |= W_REPLAY
            revisions = max(self.revision + 1 - watcher.first, 0)
            self.calls.count_replay(stream.call, size=0, work=WORK_RECORD * revisions)
        return CODE_OK, b""

    cdef void kill(self, Watcher *watcher) noexcept:
        """Stops a watcher's events. Its id stays in use."""
        if watcher.state == DEAD:
            return
        self.leave(watcher)
        cdef int64_t interest_bytes = watcher.interest.key.n + watcher.interest.end.n
        self.interest_bytes -= interest_bytes
        self.calls.charge(watcher.stream.call, -(WATCHER_BYTES + interest_bytes))
        if watcher.flags & W_PREV:
            watcher.interest.prevs -= 1
        if watcher.flags & W_STAMPS:
            watcher.interest.stamps -= 1
        if watcher.flags & W_METADATA:
            watcher.interest.metadata -= 1
        self.index.release(watcher.interest)
        watcher.stream.alive -= 1
        self.watchers -= 1
        if watcher.flags & W_PROGRESS:
            watcher.stream.with_progress -= 1

    cdef bint cancel(self, WatchStream *stream, int64_t id) except -1:
        """Frees a watcher at its client's request. Returns False if it does not exist."""
        if not stream.watchers.count(id):
            return False
        cdef Watcher *watcher = stream.watchers[id]
        self.kill(watcher)
        stream.watchers.erase(id)
        self.ids -= 1
        del watcher
        return True

    cdef void close(self, WatchStream *stream) noexcept:
        """Frees a stream and its watchers."""
        cdef WatcherGroup *group
        for entry in stream.watchers:
            self.kill(entry.second)
        self.ids -= stream.watchers.size()
        self.ticks.erase(ProgressTick(stream.due_us, stream.call.number))
        self.streams.erase(stream.call.number)
        free_stream(stream)
        if self.streams.empty():  # no further turn would finish the batch
            for group in self.served:
                del group
            self.served.clear()
            self.clear_batch()

    # --- groups ---------------------------------------------------------------------------------

    cdef void join(self, Watcher *watcher, WatcherGroup *group) noexcept:
        """Moves a watcher into a group."""
        self.leave(watcher)
        watcher.group = group
        watcher.state = AT_HEAD if group == &self.head else AT_LAG
        list_append(&group.watchers, watcher, IN_GROUP)
        list_append(&watcher.interest.watchers[watcher.state], watcher, IN_INTEREST)
        if watcher.state == AT_HEAD:
            watcher.stream.at_head += 1
            watcher.flags &= <uint16_t> ~W_REPLAY
            # etcd sends the history of a new watch in one response, and later revisions one by one.
            # So the flag is set only when the watcher has caught up.
            if not watcher.stream.is_native:
                watcher.flags |= W_BY_REVISION

    cdef void leave(self, Watcher *watcher) noexcept:
        """Removes a watcher from all lists, which leaves it DEAD."""
        if self.next_watcher == watcher:
            self.next_watcher = watcher.next[IN_INTEREST]
        if watcher.state == PARKED:
            list_remove(&watcher.stream.parked, watcher, IN_GROUP)
        elif watcher.state != DEAD:
            list_remove(&watcher.group.watchers, watcher, IN_GROUP)
            list_remove(&watcher.interest.watchers[watcher.state], watcher, IN_INTEREST)
        if watcher.state == AT_HEAD:
            watcher.stream.at_head -= 1
        watcher.state = DEAD

    cdef void park(self, Watcher *watcher, int64_t cursor) noexcept:
        self.leave(watcher)
        watcher.state = PARKED
        watcher.first = cursor
        list_append(&watcher.stream.parked, watcher, IN_GROUP)

    cdef int resume(self, WatchStream *stream) except -1:
        """Resumes the parked watchers of a stream."""
        while stream.parked.n:
            self.place(stream.parked.first)
        return 0

    cdef int place(self, Watcher *watcher) except -1:
        """Moves a watcher to the head, or to a lagging group if the head is past its `first`."""
        cdef int64_t head_cursor = self.end if self.head_busy() else self.head.cursor
        if watcher.first < head_cursor:
            self.join(watcher, self.lagging_group(watcher.first))
        else:
            self.join(watcher, &self.head)
        return 0

    cdef WatcherGroup *lagging_group(self, int64_t cursor) except NULL:
        """Returns the newest group with this cursor, or a new one if invariant 2 requires it."""
        cdef WatcherGroup *group
        after = self.lagging.upper_bound(cursor)
        if after != self.lagging.begin():
            group = dereference(predecrement(after)).second
            may_be_served = self.phase != IDLE and group.created_in_batch != self.batch_number
            if group.cursor == cursor and not may_be_served:
                return group
        group = new WatcherGroup()
        group.cursor = cursor
        group.created_in_batch = self.batch_number
        self.lagging.insert(GroupByCursor(cursor, group))
        return group

    cdef void merge(self, WatcherGroup *group, WatcherGroup *into) noexcept:
        """Moves all watchers of `group` into another group, and frees `group`."""
        cdef Watcher *watcher
        while group.watchers.n:
            watcher = group.watchers.first
            watcher.first = max(watcher.first, group.cursor)
            self.join(watcher, into)
        del group

    cdef int end_group(self, WatcherGroup *group, int64_t compact_revision, bytes reason) except -1:
        """Cancels the watchers of a group whose history is compacted or corrupt."""
        cdef Watcher *watcher
        cdef Watcher *rest = group.watchers.first
        while rest != NULL:
            watcher = rest
            rest = rest.next[IN_GROUP]
            # A watcher at the head may be waiting for a revision that the compaction has spared.
            if not compact_revision or watcher.first < compact_revision:
                self.end_watcher(watcher, compact_revision, reason)
        return 0

    cdef int end_watcher(self, Watcher *watcher, int64_t compact_revision, bytes reason) except -1:
        cdef WatchHead head = canceled_head(watcher.id, reason)
        head.compact_revision = compact_revision
        self.kill(watcher)
        return self.send_control(watcher.stream, revision=0, head=head)  # as in etcd

    # --- a batch: reading -----------------------------------------------------------------------

    cdef bint head_busy(self) noexcept:
        return self.phase != IDLE and self.side == AT_HEAD

    cdef void start_scan(self, int side, int64_t start, int64_t end) noexcept:
        """Starts a batch of the revisions [start, end). `side` is AT_HEAD or AT_LAG."""
        self.phase = SCAN
        self.side = side
        self.start = start
        self.end = end
        self.scan_main = start
        self.scan_sub = 0
        self.batch_work_spent = 0
        self.batch_number += 1

    cdef bint is_batch_compacted(self) noexcept:
        return self.freed > self.start or (self.side == AT_LAG and self.compacted > self.start)

    cdef bint start_batch(self) except -1:
        """Starts the next batch. Returns False if there is nothing to read."""
        # The head and the lagging groups alternate, so that neither starves.
        self.lag_first = not self.lag_first
        if self.lag_first and self.start_lag():
            return True
        return self.start_head() or self.start_lag()

    cdef bint start_head(self) except -1:
        """Starts a batch for the head. Returns False if there is nothing to read."""
        if self.head.watchers.n == 0 or self.head.cursor > self.revision:
            return False
        # A compaction right after a write can pass the head before it has read that write. etcd
        # keeps such watches, so they end only if the records are really gone (invariant 3).
        if self.head.cursor < self.compacted and self.freed > self.head.cursor:
            self.end_group(&self.head, self.compacted, reason=b"")
            self.head.cursor = self.compacted
            return self.start_head()
        self.start_scan(AT_HEAD, self.head.cursor, self.revision + 1)
        return True

    cdef bint start_lag(self) except -1:
        """Starts a batch for a lagging group. Returns False if no watcher needs one."""
        cdef WatcherGroup *group
        cdef Watcher *watcher
        cdef Watcher *rest
        cdef int lane
        while not self.lagging.empty():
            at = self.next_lagging(&lane)
            group = dereference(at).second
            if group.cursor < self.head.cursor:
                if group.cursor < self.compacted:
                    # The events that it needs next are compacted (invariant 3).
                    self.end_group(group, self.compacted, reason=b"")
                # Park the watchers whose streams are full now, so that nothing is read just for
                # them (invariant 5). Parking unlinks a watcher, so its successor is read first.
                rest = group.watchers.first
                while rest != NULL:
                    watcher = rest
                    rest = rest.next[IN_GROUP]
                    if self.calls.request_space(watcher.stream.call) <= 0:
                        self.park(watcher, group.cursor)
                if group.watchers.n:
                    self.lane = lane  # only now, so that a full stream costs no queue its turn
                    self.start_scan(AT_LAG, group.cursor, self.head.cursor)
                    return True
            # The group is empty or has caught up.
            self.lagging.erase(at)
            self.merge(group, &self.head)
        return False

    cdef LaggingEntry next_lagging(self, int *lane) noexcept:
        """Returns the group to serve next, and sets *lane to its queue. There must be a group."""
        cdef int64_t start, end
        # Lag tier t has the scan queue 2t, and the queue of late groups 2t + 1. `lane_at` has the
        # cursor from which each queue continues.
        lane[0] = self.lane
        while True:
            lane[0] = (lane[0] + 1) % LANES
            # The queue's tier has the cursors [start, end). It starts where the next older one
            # ends.
            start = self.lag_bucket_end(lane[0] // 2 + 1)
            end = self.lag_bucket_end(lane[0] // 2)
            if is_behind_sweep(lane[0]):
                # The queue before this one is the tier's scan queue. Only the groups below its
                # cursor are late.
                end = min(end, self.lane_at[lane[0] - 1])
            first = self.lagging.lower_bound(start)
            ahead = self.lagging.lower_bound(max(start, self.lane_at[lane[0]]))
            if ahead != self.lagging.end() and dereference(ahead).first < end:
                return ahead
            if first != self.lagging.end() and dereference(first).first < end:
                return first  # the queue starts again

    cdef int64_t lag_bucket_end(self, int lag_bucket) noexcept:
        """Returns the cursor just above a lag tier. Every cursor is in one; 0 is the nearest."""
        if lag_bucket == 0:
            return INT64_MAX
        if lag_bucket == LAG_BUCKETS:
            return INT64_MIN
        return self.head.cursor - (<int64_t> 1 << (lag_bucket * LAG_BUCKET_BITS))

    cdef Status scan(self, uint64_t work_max, uint64_t *work_spent) except STATUS_RAISED nogil:
        """Reads until the batch is full. Returns STATUS_PAUSED if it has yielded.

        A batch either ends, and is sent, or it yields: it sends nothing, and reads on in the next
        turn. It can end only between revisions (invariant 1), so it yields inside a large one.

        It also yields if real time has used up the turn (`is_late`), because of a slow disk or a
        busy processor. If it ended then, a stall of 5 ms would split a history of ten events into
        two responses, where etcd sends one. But the hub runs one batch at a time. So such a batch
        of lagging watchers does end if new events wait for the head.

        All these amounts are in units of work (shared/work):

            work_spent        what this call has done; `run` passes 0
            work_max          what is left of the turn; a full batch yields there
            batch_work_spent  what earlier calls have done for this batch
            turn_work         the work of the turn that started the batch; it is full at that much
            elapsed_units     the real time of this call; `is_late` from `step_work` on
        """
        cdef const kv_store *ops = &self.reader.store.ops
        cdef uint8_t seek[REC_KEY_BYTES]
        cdef kv_slice key, value
        cdef uint64_t main, counted_work = work_done()
        cdef uint64_t elapsed_units = 0, started_units = real_time_units()
        cdef uint32_t sub, chunk
        cdef void *cursor
        cdef bint full, is_late
        cdef bint head_waits = (
            self.side == AT_LAG and self.head.watchers.n != 0 and self.head.cursor <= self.revision
        )
        cdef Status rc = STATUS_OK
        cdef Status cursor_status
        # The revision of the last record that was read. It is 0 until there is one, unless the last
        # call yielded inside a revision. So a batch does not end before it has read anything.
        cdef int64_t last_main = self.scan_main if self.scan_sub else 0
        if store_cursor_open(self.reader.txn, TREE_REVS, &cursor) != STATUS_OK:
            return STATUS_FAILED
        cursor_status = ops.cursor_seek(
            cursor,
            record_key(seek, self.scan_main, self.scan_sub, chunk=0),
            kv_slice(NULL, 0),
            &key,
            &value,
        )
        while cursor_status == STATUS_OK:
            rc = decode_record_key(key, &main, &sub, &chunk)
            if rc != STATUS_OK or <int64_t> main >= self.end:
                break
            if chunk == 0:
                # A large record has several chunks. add_record reads them all, from the first.
                is_late = elapsed_units >= self.step_work
                full = (
                    self.batch_work_spent + work_spent[0] >= self.turn_work
                    or self.batch.bytes.n >= self.step_bytes
                    or (is_late and head_waits)
                )
                if full and last_main and <int64_t> main != last_main:
                    # A new revision starts here, so the batch can end before it.
                    self.end = <int64_t> main
                    break
                last_main = <int64_t> main
                # A full batch must read on to the end of its revision. It yields there once the
                # turn's work is used up. A sub-revision above 0 means "inside a revision".
                if is_late or (full and work_spent[0] >= work_max and sub):
                    self.scan_main = last_main
                    self.scan_sub = sub
                    rc = STATUS_PAUSED
                    break
                rc = self.add_record(value, last_main, sub, work_spent)
                if rc != STATUS_OK:
                    break
            # The store and the index add their own work to the thread's total, work_done().
            # `counted_work` is that total at the previous record, so this adds only the new part.
            work_spent[0] += WORK_RECORD + work_done() - counted_work
            counted_work = work_done()
            elapsed_units = real_time_units() - started_units
            cursor_status = ops.cursor_next(cursor, &key, &value)
        ops.cursor_close(cursor)
        # Real time counts against the turn, but not against the size of the batch.
        self.batch_work_spent += work_spent[0]
        work_spent[0] += elapsed_units
        if cursor_status != STATUS_OK and cursor_status != STATUS_NOT_FOUND:
            return STATUS_FAILED
        if rc == STATUS_OK and self.batch.bytes.err:
            return STATUS_NO_MEMORY
        return rc

    cdef Status add_record(
        self, kv_slice value, int64_t main, uint32_t sub, uint64_t *work_spent
    ) except STATUS_RAISED nogil:
        """Adds a record to the batch as an event if it has watchers."""
        cdef Record rec
        cdef kv_slice key
        cdef size_t before = self.batch.bytes.n
        cdef int64_t oldest_readable
        cdef bint wanted = False, prevs = False, stamps = False, metadata = False
        cdef Status rc = decode_record(value, <uint64_t> main, sub, &rec)
        if rc == STATUS_OK:
            rc = key_of_kv(rec.kv, &key)
        if rc != STATUS_OK:
            return rc
        self.events_read += 1
        self.index.find(key)
        for interest in self.index.matches:
            # A batch is either for the head or for lagging watchers, and ignores the others.
            if interest.watchers[self.side].n:
                wanted = True
                prevs = prevs or interest.prevs != 0
                stamps = stamps or interest.stamps != 0
                metadata = metadata or interest.metadata != 0
                self.batch.touch(interest)
        if wanted:
            # This decides whether the event still gets its prev_kv (invariant 4).
            oldest_readable = self.freed if self.side == AT_HEAD else self.compacted
            rc = self.batch.add(self.reader.txn, &rec, prevs, stamps, metadata, oldest_readable)
        work_spent[0] += self.index.matches.size() + (self.batch.bytes.n - before) // WORK_BYTES
        return rc

    cdef int end_scan(self) except -1:
        """Selects the groups that the batch serves, and switches from reading to sending."""
        cdef WatcherGroup *group
        at = self.lagging.lower_bound(self.start)
        while self.side == AT_LAG and at != self.lagging.end() and dereference(at).first < self.end:
            group = dereference(at).second
            # A group that was created during the scan may watch keys that the scan has already
            # passed over. So it waits for another batch (invariant 2).
            if group.created_in_batch < self.batch_number:
                group.served = True
                self.served.push_back(group)
                at = self.lagging.erase(at)
            else:
                preincrement(at)
        self.batch.end_reading(self.end - 1, self.revision)
        self.phase = SEND
        self.next_interest = 0
        return 0

    cdef int fail_batch(self) except -1:
        """Cancels the watchers of a batch that ran into a corrupt record."""
        self.corrupted += 1
        cdef WatcherGroup *group = &self.head
        if self.side == AT_HEAD:
            self.head.cursor = self.revision + 1
        else:
            group = dereference(self.lagging.lower_bound(self.start)).second
        self.end_group(group, compact_revision=0, reason=b"etcdserver: corrupt cluster")
        self.clear_batch()
        return 0

    cdef int end_largest_watchers(self) except -1:
        """Gives up a batch that outgrows the memory, and cancels the watchers that need the most.

        They are told that the revision is compacted, because their clients then read the keys anew.
        The next batch reads it again for the others.
        """
        cdef vector[WatcherBySize] sized
        cdef size_t plain_bytes, bytes_with_prevs, size, largest = 0
        cdef Watcher *watcher
        cdef int64_t resume_at
        for interest in self.batch.touched:
            plain_bytes = self.batch.bytes_of(interest, prevs=False)
            bytes_with_prevs = self.batch.bytes_of(interest, prevs=True)
            watcher = interest.watchers[self.side].first
            while watcher != NULL:
                size = bytes_with_prevs if watcher.flags & W_PREV else plain_bytes
                sized.push_back(WatcherBySize(size, watcher))
                largest = max(largest, size)
                watcher = watcher.next[IN_INTEREST]
        for entry in sized:
            if entry.first >= largest // 2:  # so a few attempts suffice, even for many watchers
                watcher = entry.second
                # The client is told to continue after the large revision, and never before the
                # position that the watcher has reached.
                resume_at = max(self.scan_main + 1, watcher.group.cursor, watcher.first)
                report_refused_call(LARGE_REVISION)
                self.end_watcher(watcher, resume_at, LARGE_REVISION.encode())
        self.clear_batch()
        return 0

    cdef void clear_batch(self) noexcept:
        self.batch.clear(self.index)
        self.phase = IDLE

    cdef int end_batch(self) except -1:
        """Advances the served groups to the batch's end and merges them into the largest."""
        cdef WatcherGroup *largest
        if self.side == AT_HEAD:
            self.head.cursor = self.end
        elif not self.served.empty():
            # The merged group gets the cursor `end`. A catch-up scan continues there, and so stays
            # with that group. The queue of late groups continues just above it, and so serves the
            # next group.
            self.lane_at[self.lane] = self.end + 1 if is_behind_sweep(self.lane) else self.end
            # Merging moves each watcher, so it is cheapest to keep the largest group.
            largest = self.served[0]
            for group in self.served:
                if group.watchers.n > largest.watchers.n:
                    largest = group
            for group in self.served:
                if group != largest:
                    self.merge(group, largest)
            self.served.clear()
            largest.cursor = self.end
            largest.served = False
            if largest.watchers.n == 0 or largest.cursor >= self.head.cursor:
                # The group has caught up, or is empty. Either way, this frees it.
                self.merge(largest, &self.head)
            else:
                self.lagging.insert(GroupByCursor(largest.cursor, largest))
        self.clear_batch()
        return 0

    # --- a batch: sending -----------------------------------------------------------------------

    cdef bint deliver(self, uint64_t work_max, uint64_t *work_spent) except -1:
        """Serves the watchers of the ranges with events. Returns False if `work_max` ran out."""
        cdef Watcher *watcher
        while self.next_watcher != NULL or self.next_interest < self.batch.touched.size():
            watcher = self.next_watcher
            if watcher == NULL:
                self.next_watcher = self.batch.touched[self.next_interest].watchers[self.side].first
                self.next_interest += 1
            elif work_spent[0] >= work_max:
                return False
            else:
                self.next_watcher = watcher.next[IN_INTEREST]
                work_spent[0] += 1
                # A watched range also lists the watchers of groups that this batch does not serve.
                if watcher.group.served:
                    self.serve(watcher, work_spent)
        return True

    cdef int encode_head(self, int64_t id, int64_t revision, bint fragment) except -1:
        """Sets `header` to the fields of a response that precede its events."""
        self.identity.revision = revision
        kv_buf_clear(&self.header)
        put_header(&self.header, &self.identity)
        put_int_field(&self.header, TAG_WATCH_RESPONSE_WATCH_ID, <uint64_t> id)
        put_int_field(&self.header, TAG_WATCH_RESPONSE_FRAGMENT, fragment)
        if self.header.err:
            raise MemoryError
        return 0

    cdef int serve(self, Watcher *watcher, uint64_t *work_spent) except -1:
        """Sends a watcher all of its events in the batch, or parks it and sends none."""
        # The batch may start before this watcher's position. Skip those events (invariant 1).
        cdef int64_t since = max(watcher.group.cursor, watcher.first)
        cdef uint32_t hit = self.batch.first_hit(watcher.interest, since, work_spent)
        if hit == NO_HIT:
            return 0
        cdef size_t head_bytes = 0, sent_bytes = 0
        if watcher.flags & W_FRAGMENT:
            # Where fragments are cut depends on the size of the fields before the events.
            self.encode_head(watcher.id, self.end - 1, fragment=False)
            head_bytes = self.header.n
        cdef SharedResponse *response = self.batch.response(
            hit, watcher.flags, head_bytes, work_spent
        )
        if response.parts.empty():  # its filters have removed every event
            return 0
        for part in response.parts:
            sent_bytes += part.events.n
        cdef bint is_queued = response.parts.front().events.sends != 0
        if not self.calls.request_shared(watcher.stream.call, sent_bytes, is_queued):
            # The stream is full. The watcher reads these events again later (invariant 5).
            self.park(watcher, since)
            return 0
        for part in response.parts:
            self.encode_head(watcher.id, part.revision, part.fragment)
            self.calls.send_shared(watcher.stream.call, self.header.p, self.header.n, part.events)
        self.calls.end_output(watcher.stream.call)
        if watcher.flags & W_REPLAY:
            self.calls.count_replay(watcher.stream.call, size=sent_bytes, work=0)
        watcher.flags &= <uint16_t> ~W_QUIET
        self.events_sent += response.events
        work_spent[0] += WORK_SEND * response.parts.size()
        return 0

    # --- a turn ---------------------------------------------------------------------------------

    cdef bint run(self, uint64_t work) except -1:
        """Does about this much work on this turn's snapshot. Returns True if more is left."""
        cdef uint64_t work_spent = 0, step_spent
        cdef Status rc
        while work_spent < work:
            step_spent = 0
            if self.phase == IDLE:
                self.turn_work = work  # a batch that yields keeps the size of its first turn
                if not self.start_batch():
                    break
            elif self.phase == SCAN and self.is_batch_compacted():
                self.clear_batch()  # its revisions were compacted since it yielded
                continue
            if self.phase == SCAN:
                with nogil:
                    rc = self.scan(work - work_spent, &step_spent)
                work_spent += step_spent
                if rc == STATUS_CORRUPT:
                    fail_read(rc)
                    self.fail_batch()
                elif rc == STATUS_NO_MEMORY:
                    raise MemoryError("watch")
                elif rc == STATUS_FAILED:
                    raise DiskError("could not read watch events from the store")
                elif rc == STATUS_OK:
                    self.end_scan()
                elif self.batch.memory_bytes() > self.revision_bytes_max:
                    # The batch has yielded, and is already too large (invariant 8).
                    self.end_largest_watchers()
            else:
                if self.deliver(work - work_spent, &step_spent):
                    self.end_batch()
                work_spent += step_spent + 1
        self.tick()
        cdef bint head_has_more = self.head.watchers.n != 0 and self.head.cursor <= self.revision
        return head_has_more or self.phase != IDLE or not self.lagging.empty()

    # --- control responses and progress ---------------------------------------------------------

    cdef int send_created(self, WatchStream *stream, int64_t id) except -1:
        cdef WatchHead head = plain_head(id)
        head.created = True
        return self.send_control(stream, self.revision, head)

    cdef int send_refusal(self, WatchStream *stream, bytes reason) except -1:
        """Answers a refused creation. As in etcd, the response is both created and canceled."""
        cdef WatchHead head = canceled_head(NO_WATCH_ID, reason)
        head.created = True
        return self.send_control(stream, self.revision, head)

    cdef int send_canceled(self, WatchStream *stream, int64_t id, bytes reason) except -1:
        return self.send_control(stream, self.revision, canceled_head(id, reason))

    cdef int send_control(self, WatchStream *stream, int64_t revision, WatchHead head) except -1:
        """Sends a response without events."""
        self.identity.revision = revision
        put_watch_head(self.calls.begin_message(stream.call), &self.identity, &head)
        return self.calls.end_message(stream.call)

    cdef bint synced(self) noexcept:
        """Whether the watchers at the head have been sent everything in this turn's snapshot."""
        return self.head.cursor == self.revision + 1 and not self.head_busy()

    cdef bint answer_progress(self, WatchStream *stream) except -1:
        """Handles a WatchProgressRequest. Returns False if it has to wait.

        Like etcd, this drops the request if the stream has no watcher or one that starts at a
        future revision.
        """
        if stream.alive == 0:
            return True
        if not self.synced() or stream.at_head < stream.alive:
            return False
        if self.calls.request_space(stream.call) <= 0:
            return False
        if stream.start_max > self.revision:
            for entry in stream.watchers:
                if entry.second.state == AT_HEAD and entry.second.start > self.revision:
                    return True
        self.send_control(stream, self.revision, plain_head(NO_WATCH_ID))
        return True

    cdef int schedule(self, WatchStream *stream) except -1:
        """Makes sure that the stream has a progress tick. Up to 10% jitter spreads the ticks.

        Ticks fall on multiples of 1% of the interval, so that many streams share one wake-up. With
        an interval of 5 s, any number of streams wakes the gateway at most 20 times a second.
        """
        cdef uint64_t step_us = self.progress_us // 100 or 1
        if stream.due_us == 0:
            stream.due_us = self.now_us + self.progress_us
            stream.due_us += (1 + xorshift(&self.random) % 10) * step_us - stream.due_us % step_us
            self.ticks.insert(ProgressTick(stream.due_us, stream.call.number))
        return 0

    cdef int tick(self) except -1:
        """Runs the progress ticks that are due."""
        cdef WatchStream *stream
        cdef ProgressTick due
        while self.synced() and not self.ticks.empty():
            due = dereference(self.ticks.begin())
            if due.first > self.now_us:
                break
            self.ticks.erase(due)
            stream = self.streams[due.second]
            stream.due_us = 0
            if stream.with_progress:
                self.notify_quiet(stream)
                self.schedule(stream)
        return 0

    cdef int notify_quiet(self, WatchStream *stream) except -1:
        """Sends progress to the progress_notify watchers that had no event since the last tick."""
        cdef Watcher *watcher
        for entry in stream.watchers:
            watcher = entry.second
            if not watcher.flags & W_PROGRESS or watcher.state != AT_HEAD:
                continue
            if watcher.flags & W_QUIET and watcher.start <= self.revision:
                if self.calls.request_space(stream.call) > 0:
                    self.send_control(stream, self.revision, plain_head(watcher.id))
            watcher.flags |= W_QUIET
        return 0
