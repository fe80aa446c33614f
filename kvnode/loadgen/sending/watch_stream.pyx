"""Runs a stream of watches, which all watch one set of keys.

`LoadWatchStream` creates the watches, and times their responses. With `--verify`, it also passes
each response to a `WatchVerifier`, which has no clock and sends nothing.

Each response is one sample. Its latency runs from the planned time of its oldest put. The load
generator writes that time, `planned_ns`, at the start of each value.

A server may ignore a progress request while a watch lags. So the stream repeats it every 100 ms, as
Kubernetes does, and its latency runs from the first attempt.
"""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.bytes.protobuf_fields cimport Fields, fields_of, next_repeated
from kvnode._core.codec.field_numbers cimport (
    FIELD_EVENT_KV,
    FIELD_EVENT_PREV_KV,
    FIELD_EVENT_TYPE,
    FIELD_WATCH_CREATE_KEY,
    FIELD_WATCH_CREATE_PREV_KV,
    FIELD_WATCH_CREATE_PROGRESS_NOTIFY,
    FIELD_WATCH_CREATE_RANGE_END,
    FIELD_WATCH_CREATE_REQUEST,
    FIELD_WATCH_CREATE_START_REVISION,
    FIELD_WATCH_CREATE_WATCH_ID,
    FIELD_WATCH_RESPONSE_CANCELED,
    FIELD_WATCH_RESPONSE_CANCEL_REASON,
    FIELD_WATCH_RESPONSE_COMPACT_REVISION,
    FIELD_WATCH_RESPONSE_CREATED,
    FIELD_WATCH_RESPONSE_EVENTS,
    FIELD_WATCH_RESPONSE_WATCH_ID,
    TAG_WATCH_PROGRESS_REQUEST,
)
from kvnode.loadgen.sending.history cimport (
    EventClaim,
    History,
    NoMissedEventClaim,
    PreviousValueClaim,
)
from kvnode.loadgen.sending.key_set cimport (
    KeySet,
    KeyValueFields,
    bytes_at,
    decode_record,
    header_revision,
    int_at,
    scatter,
    slice_of,
)
from kvnode.loadgen.sending.model cimport ABSENT, DELETE_PLANNED_NS, NO_INDEX, Observation
from kvnode.loadgen.sending.tally cimport UNKNOWN_LATENCY, Tally

from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.loadgen.sending.history import WRONG_PREVIOUS
from kvnode.loadgen.sending.model import MISSING_EVENTS
from kvnode.loadgen.sending.tally import TIMED_OUT

INCOMPLETE = "events did not arrive"
PROGRESS_REQUEST = bytes([TAG_WATCH_PROGRESS_REQUEST, 0])

cdef enum:
    ALL_WATCHES = -1  # the id in the answer to a progress request
    ASK_AGAIN_NS = 100_000_000
    PROBE_NS = 1_000_000_000  # between the progress requests that verification adds
    EVENT_PUT = 0
    EVENT_DELETE = 1

# What a watch has seen.
cdef struct WatchPosition:
    int64_t revision  # everything up to here
    int64_t last_revision  # of its last event, or the one before its start
    int64_t last_events  # of that revision
    int64_t last_index  # of its last event's key
    int64_t changes  # the count and the checksum of all events, to compare with the KeySet's
    uint64_t checksum


cdef inline uint64_t add_to_digest(uint64_t digest, Observation observed) noexcept:
    digest = scatter(scatter(digest + observed.index) + observed.revision)
    digest = scatter(scatter(digest + observed.created) + observed.version)
    return scatter(digest + observed.planned_ns)


cdef str check_order(WatchPosition *seen, int64_t index, int64_t at):
    """Returns why an event must not come next, or None. A transaction's keys are consecutive."""
    if at < seen.last_revision or (at == seen.last_revision and not seen.last_events):
        return "events are out of order"
    if at == seen.last_revision:
        if index != seen.last_index + 1:
            return MISSING_EVENTS
        if at <= seen.revision:
            return "a revision's events are split over several responses"
    elif at <= seen.revision:
        return "a progress notification came before its events"


cdef class LoadWatch:
    """The record that a stream keeps about one of its watches."""

    cdef WatchPosition seen
    cdef int64_t opened_after  # the revision before its start on this call
    cdef bint created  # on this call
    cdef bint is_probe  # it is not measured

    def __init__(self, KeySet keys, revision):
        self.seen = WatchPosition(
            revision=revision,
            last_revision=revision,
            last_events=0,
            last_index=0,
            changes=keys.changes,
            checksum=keys.checksum,
        )


cdef class WatchVerifier:
    """Checks what the watches of one stream receive, and reports problems under `number`.

    It checks the order of a watch's responses itself. Each event, and each stretch without one, is
    also a claim about the store, which history.pyx compares with the writes. A watch may lag too
    far for that, so `check_totals` compares its count and checksum with the acknowledged changes.
    """

    cdef int number
    cdef KeySet keys
    cdef Tally tally
    cdef bint prev_kv
    cdef int64_t lacks_previous  # the last event's revision that had no previous value

    def __init__(self, number, KeySet keys not None, Tally tally, prev_kv):
        self.number = number
        self.keys = keys
        self.tally = tally
        self.prev_kv = prev_kv

    cdef int report_wrong(self, str problem) except -1:
        self.tally.report_wrong(self.number, problem)

    cdef int check_progress(self, LoadWatch watch, int64_t revision) except -1:
        """Checks a progress notification, before the watch has advanced to it."""
        # A watch may have resumed on a member that lags, so only this call's responses count.
        if revision < watch.seen.revision and watch.seen.revision > watch.opened_after:
            self.report_wrong("a progress notification is behind what its watch has seen")
        self.keys.history.checked.notifications += 1
        if revision > watch.seen.revision:
            self.claim_quiet(&watch.seen, revision)

    cdef int check_response(self, LoadWatch watch, int64_t revision, int64_t events) except -1:
        """Checks a response as a whole, after the watch has advanced past its events."""
        self.keys.history.checked.events += events
        if not watch.created:
            self.report_wrong("events came before their watch was created")
        if revision < watch.seen.revision:
            self.report_wrong("an event is newer than its response")

    cdef int check_event(self, WatchPosition *seen, kv_slice event) except -1:
        """`seen.revision` is still that of the response before."""
        cdef KeySet keys = self.keys
        cdef KeyValueFields record = decode_record(bytes_at(event, FIELD_EVENT_KV))
        cdef Observation observed = keys.observation_of(record)
        cdef int64_t kind = int_at(event, FIELD_EVENT_TYPE)
        cdef int64_t at = record.revision
        cdef int64_t planned_ns = DELETE_PLANNED_NS
        problem = None
        if kind == EVENT_PUT:
            planned_ns = observed.planned_ns or 1  # a short value has no planned time
            problem = keys.check_record(record, observed.index, at, keys_only=False)
        elif kind != EVENT_DELETE or observed.index == NO_INDEX or record.value.n or record.version:
            problem = "an event is neither a put nor a delete of a known key"
        else:
            observed.revision = ABSENT
        problem = problem or check_order(seen, observed.index, at)
        if problem:
            self.report_wrong(problem)
        else:
            self.claim_event(
                seen, observed, decode_record(bytes_at(event, FIELD_EVENT_PREV_KV)), at
            )
        seen.last_events = seen.last_events + 1 if at == seen.last_revision else 1
        seen.last_revision = at
        seen.last_index = observed.index
        seen.checksum += keys.checksum_of(scatter(observed.index), at, planned_ns)

    cdef int claim_event(
        self, WatchPosition *seen, Observation observed, KeyValueFields previous, int64_t at
    ) except -1:
        cdef KeySet keys = self.keys
        cdef History history = keys.history
        cdef EventClaim claim
        cdef Observation before = observed
        # The digest includes the watch's previous event, because the claim that nothing was missed
        # depends on it.
        cdef uint64_t digest = add_to_digest(
            scatter(scatter(scatter(at) + seen.last_revision) + seen.last_events), observed
        )
        if previous.key.n:
            before = keys.observation_of(previous)
            if before.index != observed.index:
                return self.report_wrong(WRONG_PREVIOUS)
            if keys.check_record(previous, observed.index, at - 1, keys_only=False):
                return self.report_wrong(WRONG_PREVIOUS)
            digest = add_to_digest(digest, before)
        elif self.prev_kv and observed.version != 1:  # right if a compaction has discarded it
            self.lacks_previous = max(self.lacks_previous, at)
        # All watches get the same events, so equal claims are checked only once.
        if not history.add_digest(digest):
            return 0
        if at > seen.last_revision:
            # This is the revision's first event, so the watch must have missed nothing before it.
            self.claim_quiet(seen, at - 1)
        if previous.key.n:
            claim = PreviousValueClaim.__new__(PreviousValueClaim)
            claim.init(before)
            history.add(claim, keys.model, at - 1, self.number)
        claim = EventClaim.__new__(EventClaim)
        claim.init(observed)
        history.add(claim, keys.model, at, self.number)

    cdef int claim_quiet(self, WatchPosition *seen, int64_t until) except -1:
        cdef NoMissedEventClaim claim = NoMissedEventClaim.__new__(NoMissedEventClaim)
        claim.init(since=seen.last_revision, events=seen.last_events)
        self.keys.history.add(claim, self.keys.model, until, self.number)

    cdef int check_totals(self, LoadWatch watch) except -1:
        """Checks a watch that has caught up after the end of the load."""
        cdef int64_t extra = watch.seen.changes - self.keys.changes
        if not 0 <= extra <= self.keys.uncertain:  # a failed write may have been executed
            self.report_wrong(MISSING_EVENTS)
        elif not extra and watch.seen.checksum != self.keys.checksum:
            self.report_wrong(MISSING_EVENTS)
        elif watch.is_probe:
            self.keys.history.checked.resumptions += 1


cdef class LoadWatchStream:
    """A stream of `workload.Watchers`, whose watches see `keys` after `revision`.

    number: names the events in the tally. The next number names the progress requests.
    phase: the part of `progress_every` that passes before the first progress request.
    """

    cdef int number
    cdef int progress_number
    cdef KeySet keys
    cdef Tally tally
    cdef WatchVerifier verifier  # None without verification
    cdef dict watches  # by id
    cdef dict canceled  # the watches that the server has ended, by id
    cdef WatchPosition earlier  # what a watch had seen before the stream's last events
    cdef bint prev_kv, progress_notify
    cdef object call
    cdef double phase
    cdef int64_t ask_every  # 0 if it never asks for progress
    cdef int64_t ask_at  # when the next request or repetition is due; 0 before the load
    cdef int64_t asked_at  # 0 unless a request is unanswered
    cdef int64_t probe_at  # when verification may next ask for progress
    cdef readonly bint is_open
    cdef readonly str error  # why a watch or the stream last ended
    cdef readonly int64_t compacted  # the highest compact revision in a cancellation

    def __init__(self, number, KeySet keys not None, watchers, revision, Tally tally, phase):
        self.number = number
        self.progress_number = number + 1
        self.keys = keys
        self.tally = tally
        self.prev_kv = watchers.prev_kv
        self.progress_notify = watchers.progress_notify
        self.ask_every = int(watchers.progress_every * 1e9)
        self.phase = phase
        self.canceled = {}
        self.watches = {id: LoadWatch(keys, revision) for id in range(1, watchers.per_stream + 1)}
        if keys.verify:
            self.verifier = WatchVerifier(number, keys, tally, self.prev_kv)

    @property
    def lacks_previous(self):
        """The revision of the last verified event that lacked its previous value, or 0."""
        return 0 if self.verifier is None else self.verifier.lacks_previous

    def open(self, call):
        """Creates the watches on a new call. Each resumes after its last event or notification."""
        self.call = call
        self.is_open = True
        for id, watch in self.watches.items():
            self.create(id, watch)

    cdef int create(self, id, LoadWatch watch) except -1:
        watch.created = False
        watch.opened_after = watch.seen.revision
        create = encode_fields(
            [
                (FIELD_WATCH_CREATE_KEY, self.keys.prefix),
                (FIELD_WATCH_CREATE_RANGE_END, self.keys.end),
                (FIELD_WATCH_CREATE_START_REVISION, watch.opened_after + 1),
                (FIELD_WATCH_CREATE_PROGRESS_NOTIFY, self.progress_notify),
                (FIELD_WATCH_CREATE_PREV_KV, self.prev_kv),
                (FIELD_WATCH_CREATE_WATCH_ID, id),
            ]
        )
        self.call.send(encode_fields([(FIELD_WATCH_CREATE_REQUEST, create)]), last=False)

    def probe_resumption(self):
        """With verification, adds a watch in the past, which must get the last events again."""
        if self.verifier is None:
            return
        if self.is_open and self.earlier.revision and self.is_current():
            self.send_progress_request()  # so that even a short load gets a notification
            watch = LoadWatch(self.keys, self.earlier.revision)
            watch.seen = self.earlier
            watch.is_probe = True
            id = len(self.watches) + len(self.canceled) + 1
            self.watches[id] = watch
            self.create(id, watch)

    def ask_progress(self, int64_t now, bint running, int64_t timeout):
        """Sends a progress request if one is due, and returns whether it did.

        running: whether the load is running. Otherwise it only repeats an unanswered request.
        """
        if self.asked_at and now > self.asked_at + timeout:
            self.tally.give_up(self.progress_number, now, now - self.asked_at, TIMED_OUT)
            self.plan_next_request()
        if not (self.ask_every and (running or self.asked_at)):
            # The workload has no progress request to send or repeat, but verification adds its own.
            return self.verifier is not None and self.probe_progress(now)
        self.ask_at = self.ask_at or now + <int64_t> (self.phase * self.ask_every)
        if now < self.ask_at:
            return False
        self.asked_at = self.asked_at or now
        self.ask_at = now + ASK_AGAIN_NS
        return self.send_progress_request()

    cdef bint probe_progress(self, int64_t now) except -1:
        """Asks for a notification only to check it. Nothing waits for the answer."""
        if now < self.probe_at or not self.send_progress_request():
            return False
        self.probe_at = now + PROBE_NS
        return True

    cdef bint send_progress_request(self) except -1:
        """In etcd, the answer could overtake the events of a watch that is still being created."""
        cdef LoadWatch watch
        for watch in self.watches.values():
            if not watch.created:
                return False
        if self.is_open:
            self.call.send(PROGRESS_REQUEST, last=False)
        return self.is_open

    cdef void plan_next_request(self) noexcept:
        self.ask_at = self.asked_at + self.ask_every
        self.asked_at = 0

    def is_current(self):
        """Returns whether all watches exist, and no event or notification is outstanding."""
        cdef LoadWatch watch
        for watch in self.watches.values():
            if not watch.created or watch.seen.revision < self.keys.revision:
                return False
        return not self.asked_at

    def on_end(self, str error, int64_t now):
        self.is_open = False
        self.error = error
        self.tally.fail(self.number, now, error)

    def on_message(self, bytes message, int64_t now):
        """Returns whether the message had events."""
        cdef kv_slice response = slice_of(message)
        cdef bint has_events = bytes_at(response, FIELD_WATCH_RESPONSE_EVENTS).p != NULL
        id = int_at(response, FIELD_WATCH_RESPONSE_WATCH_ID)
        cdef LoadWatch watch = self.watches.get(id)
        if self.verifier is not None:
            self.keys.history.observe_revision(header_revision(response))
        if has_events and watch is not None:
            self.on_events(watch, response, now)
        elif int_at(response, FIELD_WATCH_RESPONSE_CANCELED):
            self.on_cancel(id, response, now)
        elif id == ALL_WATCHES and not has_events:
            for watch in self.watches.values():
                self.on_progress(watch, header_revision(response))
            if self.asked_at:
                self.tally.succeed(self.progress_number, now, now - self.asked_at, keys=0)
                self.plan_next_request()
        elif watch is None:
            if self.verifier is not None and id not in self.canceled:
                self.verifier.report_wrong("a response is for a watch that does not exist")
        elif int_at(response, FIELD_WATCH_RESPONSE_CREATED):
            if self.verifier is not None and watch.created:
                self.verifier.report_wrong("a watch was created twice")
            watch.created = True
        else:
            # A response without events or flags is a periodic progress notification.
            self.on_progress(watch, header_revision(response))
        return has_events

    cdef int on_progress(self, LoadWatch watch, int64_t revision) except -1:
        if watch.is_probe:  # this may answer a request from before the watch existed
            return 0
        if self.verifier is not None:
            self.verifier.check_progress(watch, revision)
        watch.seen.revision = max(watch.seen.revision, revision)

    cdef int on_cancel(self, id, kv_slice response, int64_t now) except -1:
        cdef kv_slice reason = bytes_at(response, FIELD_WATCH_RESPONSE_CANCEL_REASON)
        cdef int64_t compacted = int_at(response, FIELD_WATCH_RESPONSE_COMPACT_REVISION)
        cdef LoadWatch watch = self.watches.pop(id, None)
        cdef int64_t needed = 0
        if watch is not None:
            self.canceled[id] = watch
            # In etcd, a progress notification does not move a watch on.
            needed = max(watch.seen.last_revision, watch.opened_after) + 1
        # Without a reason, only a compaction of events that the watch still needs explains this.
        if not reason.n and compacted <= needed:
            self.error = "a watch was canceled without a reason"
            self.tally.report_wrong(self.number, self.error)
        elif watch is None or not watch.is_probe:
            self.error = reason.p[:reason.n].decode("utf-8", "replace") or "events were compacted"
            self.tally.fail(self.number, now, self.error)
        self.compacted = max(self.compacted, compacted)

    cdef int on_events(self, LoadWatch watch, kv_slice response, int64_t now) except -1:
        cdef Fields fields = fields_of(response.p, response.n)
        cdef kv_slice last = kv_slice(NULL, 0)
        cdef int64_t planned_ns = 0
        cdef int64_t count = 0
        cdef int64_t latency = UNKNOWN_LATENCY
        self.earlier = watch.seen
        while next_repeated(&fields, FIELD_WATCH_RESPONSE_EVENTS):
            last = fields.data
            # The first planned time counts. Deletes and short values have none, and give 0.
            planned_ns = planned_ns or self.keys.planned_ns_of(
                decode_record(bytes_at(last, FIELD_EVENT_KV)).value
            )
            count += 1
            if self.verifier is not None:
                self.verifier.check_event(&watch.seen, last)
        watch.seen.changes += count
        watch.seen.revision = decode_record(bytes_at(last, FIELD_EVENT_KV)).revision
        watch.seen.last_revision = watch.seen.revision
        if self.verifier is not None:
            self.verifier.check_response(watch, header_revision(response), count)
        if not watch.is_probe:
            if 0 < planned_ns <= now:
                latency = now - planned_ns
            self.tally.succeed(self.number, now, latency, count)

    def finish(self, int64_t now):
        """Compares what each watch saw with the acknowledged changes.

        Events may take any time. So a watch that is still behind is incomplete, but not wrong.
        """
        cdef LoadWatch watch
        for id, watch in (self.watches | self.canceled).items():
            if watch.is_probe and id in self.canceled:
                continue
            if watch.seen.revision < self.keys.revision:
                self.tally.fail(self.number, now, INCOMPLETE)
            elif self.verifier is not None:
                self.verifier.check_totals(watch)
            elif watch.seen.changes < self.keys.changes:
                self.tally.fail(self.number, now, INCOMPLETE)
