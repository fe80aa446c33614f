"""Times and checks the events of a stream of watches, which all watch one set of keys.

Each response is one sample. Its latency runs from the planned time of its oldest put. With
verification, every watch must see each acknowledged change once and in order. Counts and checksums
show that without a record of the changes. Caller: send_loop.

A server may ignore a progress request while a watch lags. So the stream repeats it every 100 ms, as
Kubernetes does, and its latency runs from the first attempt.
"""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice, kv_slice_cmp
from kvnode._core.bytes.protobuf_fields cimport Fields, fields_of, next_repeated
from kvnode._core.loadgen.key_set cimport (
    KeySet, Record, bytes_at, decode_record, header_revision, int_at, whole,
)
from kvnode._core.loadgen.tally cimport Tally

from kvnode.base.protobuf_wire import encode_fields

INCOMPLETE = "events did not arrive"
PROGRESS_REQUEST = b"\x1a\x00"

cdef enum:
    ALL_WATCHES = -1           # the id in the answer to a progress request
    ASK_AGAIN_NS = 100_000_000


cdef class Watch:
    cdef int64_t revision      # it has seen everything up to here
    cdef int64_t notified      # the revision of the last progress notification
    cdef bint created
    cdef int64_t changes       # these two follow the fields of the KeySet
    cdef uint64_t checksum

    def __init__(self, KeySet keys, revision):
        self.revision = revision
        self.changes = keys.changes
        self.checksum = keys.checksum

    cdef void on_progress(self, int64_t revision) noexcept:
        self.notified = revision
        self.revision = max(self.revision, revision)


cdef class WatchStream:
    """A stream of `workload.Watchers`, whose watches see `keys` after `revision`.

    number: names the events in the tally. The next number names the progress requests.
    phase: the part of `progress_every` that passes before the first progress request.
    """

    cdef int number
    cdef KeySet keys
    cdef Tally tally
    cdef dict watches          # by id
    cdef list canceled
    cdef bint prev_kv, progress_notify
    cdef object call
    cdef double phase
    cdef int64_t ask_every     # 0 if it never asks for progress
    cdef int64_t ask_at        # when the next request or repetition is due; 0 before the load
    cdef int64_t asked_at      # 0 unless a request is unanswered
    cdef readonly bint is_open
    cdef readonly str error    # why a watch or the stream last ended
    cdef readonly int64_t lacks_previous    # the last event's revision that had no previous value

    def __init__(self, number, KeySet keys not None, watchers, revision, Tally tally, phase):
        self.number = number
        self.keys = keys
        self.tally = tally
        self.prev_kv = watchers.prev_kv
        self.progress_notify = watchers.progress_notify
        self.ask_every = int(watchers.progress_every * 1e9)
        self.phase = phase
        self.canceled = []
        self.watches = {id: Watch(keys, revision) for id in range(1, watchers.per_stream + 1)}

    def open(self, call):
        """Creates the watches on a new call. Each resumes after its last event or notification."""
        cdef Watch watch
        self.call = call
        self.is_open = True
        for id, watch in self.watches.items():
            create = encode_fields([
                (1, self.keys.prefix), (2, self.keys.end), (3, watch.revision + 1),
                (4, self.progress_notify), (6, self.prev_kv), (7, id)])
            call.send(encode_fields([(1, create)]), False)

    def ask_progress(self, int64_t now, bint running, int64_t timeout):
        """Sends a progress request if one is due, and returns whether it did.

        running: whether the load is running. Otherwise it only repeats an unanswered request.
        """
        if self.asked_at and now > self.asked_at + timeout:
            self.tally.give_up(self.number + 1, now, now - self.asked_at, "timed out")
            self.plan_next_request()
        if not (self.ask_every and (running or self.asked_at)):
            return False
        self.ask_at = self.ask_at or now + <int64_t> (self.phase * self.ask_every)
        if now < self.ask_at:
            return False
        self.asked_at = self.asked_at or now
        self.ask_at = now + ASK_AGAIN_NS
        if self.is_open:
            self.call.send(PROGRESS_REQUEST, False)
        return self.is_open

    cdef void plan_next_request(self) noexcept:
        self.ask_at = self.asked_at + self.ask_every
        self.asked_at = 0

    def is_current(self):
        """Returns whether all watches exist, and no event or notification is outstanding."""
        cdef Watch watch
        for watch in self.watches.values():
            if not watch.created or watch.revision < self.keys.revision:
                return False
        return not self.asked_at

    def on_end(self, str error, int64_t now):
        self.is_open = False
        self.error = error
        self.tally.fail(self.number, now, error)

    def on_message(self, bytes message, int64_t now):
        cdef kv_slice response = whole(message)
        id = int_at(response, 2)
        cdef Watch watch = self.watches.get(id)
        if bytes_at(response, 11).p != NULL and watch is not None:
            self.on_events(watch, response, now)
        elif int_at(response, 4):
            self.on_cancel(id, response, now)
        elif id == ALL_WATCHES:
            for watch in self.watches.values():
                watch.on_progress(header_revision(response))
            if self.asked_at:
                self.tally.succeed(self.number + 1, now, now - self.asked_at, 0)
                self.plan_next_request()
        elif watch is not None and int_at(response, 3):
            watch.created = True
        elif watch is not None:
            watch.on_progress(header_revision(response))

    cdef int on_cancel(self, id, kv_slice response, int64_t now) except -1:
        cdef kv_slice reason = bytes_at(response, 6)
        cdef int64_t compacted = int_at(response, 5)
        cdef Watch watch = self.watches.pop(id, None)
        if watch is not None:
            self.canceled.append(watch)
        if reason.n or compacted > (watch.revision + 1 if watch else 0):
            self.error = reason.p[:reason.n].decode("utf-8", "replace") or "events were compacted"
            self.tally.fail(self.number, now, self.error)
        else:
            self.error = "a watch was canceled without a reason"
            self.tally.wrong(self.number, self.error)

    cdef int on_events(self, Watch watch, kv_slice response, int64_t now) except -1:
        cdef Fields f = fields_of(response.p, response.n)
        cdef kv_slice last = kv_slice(NULL, 0)
        cdef int64_t stamp = 0, count = 0
        while next_repeated(&f, 11):
            last = f.data
            stamp = stamp or self.keys.stamp_of(decode_record(bytes_at(last, 2)).value)
            count += 1
            if self.keys.verify:
                self.check_event(watch, last)
        watch.changes += count
        watch.revision = decode_record(bytes_at(last, 2)).revision
        self.tally.succeed(self.number, now, now - stamp if 0 < stamp <= now else -1, count)

    cdef int check_event(self, Watch watch, kv_slice event) except -1:
        cdef Record record = decode_record(bytes_at(event, 2))
        cdef Record previous = decode_record(bytes_at(event, 3))
        cdef bint deleted = int_at(event, 1)
        if record.revision <= watch.notified:
            self.tally.wrong(self.number, "a progress notification came before its events")
        elif record.revision < watch.revision:
            self.tally.wrong(self.number, "events are out of order")
        if self.keys.index_of(record.key) < 0 or not (deleted or self.keys.is_intact(record)):
            self.tally.wrong(self.number, "a value was never written to its key")
        if self.prev_kv and record.version != 1:
            if not previous.key.n:      # this is right if a compaction has discarded it
                self.lacks_previous = max(self.lacks_previous, record.revision)
            elif not (self.keys.is_intact(previous) and previous.revision < record.revision
                      and kv_slice_cmp(previous.key, record.key) == 0
                      and (deleted or previous.version == record.version - 1)):
                self.tally.wrong(self.number, "an event has the wrong previous value")
        watch.revision = record.revision
        watch.checksum += self.keys.checksum_of(
            self.keys.id_of(record.key), record.revision,
            0 if deleted else self.keys.stamp_of(record.value) or 1)

    def finish(self, int64_t now):
        """Compares what each watch saw with the acknowledged changes."""
        cdef Watch watch
        cdef KeySet keys = self.keys
        for watch in [*self.watches.values(), *self.canceled]:
            if not (keys.verify and self.is_open) or watch in self.canceled:
                if watch.changes < keys.changes:
                    self.tally.fail(self.number, now, INCOMPLETE)
            elif not 0 <= watch.changes - keys.changes <= keys.uncertain or (
                    watch.changes == keys.changes and watch.checksum != keys.checksum):
                self.tally.wrong(self.number, "events are missing, repeated or changed")
