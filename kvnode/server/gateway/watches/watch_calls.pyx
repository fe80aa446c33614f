# distutils: language = c++
"""The Watch method: passes the clients' requests to the hub and responds as etcd does.

A request is validated when it arrives and then waits in its stream's inbox. The gateway calls
`turn()` after its other work, with a new read snapshot. So a watch created after an acknowledged
write starts after that write, whichever gateway acknowledged it.

`watch_hub` finds and sends the events. WATCHING is this gateway's shared counter for the lowest
revision that the hub's head group needs.

Invariants:
1. A stream's requests are answered in order, and a watch's `created` precedes its events.
2. The requests of a full stream wait until it has space. They are charged to its client.
3. The deterministic behaviour of etcd 3.7.1 (v3rpc/watch.go) is matched: watch ids, error texts,
   the response to a refused creation, and events continuing on a half-closed stream.
4. A watch ends before it would get events from a snapshot in which its user may not read its keys.
5. While a watch is up to date or is being created, WATCHING is below the revision of its next
   event, whose prev_kv is read there. Garbage collection waits for that (server/applier/gc_job).

etcd drops a progress request if one of the stream's watchers lags. Here it waits until none does,
and until the stream's other requests are answered.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memmove
from libcpp.list cimport list as linked_list

from kvnode._core.bytes.buf cimport kv_buf_trim, kv_load_u32, kv_put_bytes, kv_put_u32, kv_slice
from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.shared.codes cimport (
    CODE_COMPACTED,
    CODE_INVALID_AUTH_TOKEN,
    CODE_MALFORMED,
    CODE_OK,
    CODE_RAISED,
    USER_UNRESOLVED,
    Code,
)
from kvnode._core.shared.counters cimport WATCHING, SharedCounters, gateway_slot
from kvnode.server.gateway.admission.admission cimport Admission
from kvnode.server.gateway.grpc.calls cimport (
    GRPC_UNAVAILABLE,
    CallHandle,
    CallTransport,
    MethodHandler,
)
from kvnode.server.gateway.watches.watch_hub cimport WatchHub
from kvnode.server.gateway.watches.watch_messages cimport (
    WATCH_CANCEL,
    WATCH_CREATE,
    WATCH_PROGRESS,
    WatchReq,
    decode_watch,
)
from kvnode.server.gateway.watches.watch_structs cimport DEAD, PARKED, WatchStream, Watcher

from kvnode.base.codes import AUTH_WAS_ENABLED, STATUS

cdef enum:
    TURN_REQUESTS = 2048  # per turn, over all streams: about 1.5 ms
    RESUMING_US = 1000  # the next watch of a client that resumes many arrives within this time
    SHORT_TURN_PART = 16  # of a batch
    FULL_TURN_US = 4000  # the longest time with only short turns
    LENGTH_BYTES = 4  # before each request in an inbox
    INBOX_KEEP_BYTES = 1 << 14

LOGIN_ENDED = b"kvnode: the user's password was set, or the user was deleted: log in again"


cdef bytes reason_of(Code code):
    """Formats a refusal as Go formats a gRPC error. clientv3 matches this text."""
    status, text = STATUS[code]
    name = "".join(word.title() for word in status.name.split("_"))
    return f"rpc error: code = {name} desc = {text}".encode()


cdef class WatchCalls(MethodHandler):
    """The Watch streams of one gateway. With `counters`, it publishes WATCHING for `gateway`."""

    cdef readonly WatchHub hub
    cdef CallTransport calls
    cdef Admission admission
    cdef SharedCounters counters
    cdef int watching_slot
    cdef uint64_t epoch  # the auth epoch in which permissions were last checked
    cdef bint auth_enabled  # in that epoch
    cdef linked_list[WatchStream *] ready  # streams that need the next turn
    cdef set progress_requests  # the call numbers of streams with an unanswered one
    cdef uint64_t now_us
    cdef uint64_t resuming_until_us  # until then, turns are short (`allot_work`)
    cdef uint64_t full_turn_due_us  # from then on, one turn is a full one anyway

    def __cinit__(
        self,
        WatchHub hub not None,
        Admission admission=None,
        SharedCounters counters=None,
        int gateway=0,
    ):
        self.hub = hub
        self.counters = counters
        self.watching_slot = gateway_slot(WATCHING, gateway)
        self.admission = Admission() if admission is None else admission
        self.calls = hub.calls
        self.progress_requests = set()

    @property
    def wants_turn(self):
        """Whether a stream has queued requests or has just been unblocked."""
        return not self.ready.empty()

    @property
    def idle(self):
        """Whether no stream is open, so that a turn would do nothing."""
        return self.hub.streams.empty()

    def turn(self, RangeReader reader not None, unsigned long long now_us):
        """Handles queued requests, then sends about 1 ms of events. Returns True if more is left.

        The reader's snapshot must be newer than every queued request. If the reader has none, one
        is opened here and the caller closes it. Blocking: no.
        Errors: DiskError, and CorruptionError for the store's metadata. A corrupt record only ends
        the watchers that need it.
        """
        cdef WatchStream *stream
        cdef int requests_left = TURN_REQUESTS
        cdef uint32_t number
        self.now_us = now_us
        self.hub.use_snapshot(reader, now_us)
        self.admission.use_snapshot(reader)
        # The epoch changes with users, roles and whether authentication is on. All watches are then
        # checked again, before this snapshot's events are sent (invariant 4).
        if self.epoch != self.admission.grants.epoch:
            self.epoch = self.admission.grants.epoch
            if self.admission.auth_enabled:
                self.ask_for_logins()
                self.end_forbidden()
            self.auth_enabled = self.admission.auth_enabled
        while not self.ready.empty() and requests_left > 0:
            stream = self.ready.front()
            self.ready.pop_front()
            stream.ready = False
            requests_left = self.serve_inbox(stream, requests_left)
        cdef bint more = self.hub.run(self.allot_work())
        if self.progress_requests:
            for number in list(self.progress_requests):
                stream = self.hub.streams[number]
                # It waits until the stream's other requests are answered and no watcher lags.
                if stream.inbox.n == 0 and self.hub.answer_progress(stream):
                    self.progress_requests.remove(number)
        self.publish_cursor()
        return more or not self.ready.empty()

    cdef void publish_cursor(self) noexcept:
        """Keeps invariant 5.

        A queued request may create a watch. It counts already, because the gateway could pause
        between the snapshot that this watch starts from and the end of that turn. Without watches,
        the head's watch cursor may be old, which only makes garbage collection wait for that turn.
        """
        cdef bint is_needed = self.hub.head.watchers.n != 0 or not self.ready.empty()
        if self.counters is not None:
            self.counters.store(self.watching_slot, self.hub.head.cursor - 1 if is_needed else 0)

    cdef uint64_t allot_work(self) noexcept:
        """Returns the hub's work for this turn, which is short while watches are being resumed.

        Go's client resumes each watch when the one before is confirmed. With full turns, each
        would wait for two batches of the history that the earlier ones read.
        """
        if self.now_us < min(self.resuming_until_us, self.full_turn_due_us):
            return self.hub.step_work // SHORT_TURN_PART + 1
        self.full_turn_due_us = self.now_us + FULL_TURN_US
        return self.hub.step_work

    def check(self) -> None:
        """Asserts that the queues match the streams, and checks the hub. For tests."""
        cdef WatchStream *stream
        ready = {stream.call.number for stream in self.ready}
        numbers = set()
        for entry in self.hub.streams:
            stream = entry.second
            numbers.add(entry.first)
            assert stream.ready == (entry.first in ready)
            assert stream.inbox_at <= stream.inbox.n
        assert <size_t> len(ready) == self.ready.size()
        assert numbers >= ready | self.progress_requests, "a closed stream is queued"
        self.hub.check()

    def census(self) -> list:
        """Returns (account, user, watches, lag in revisions) for each stream that has watches."""
        cdef WatchStream *stream
        rows = []
        for entry in self.hub.streams:
            stream = entry.second
            if stream.alive:
                account = self.calls.account(stream.call)
                rows.append((account, self.calls.user(stream.call), stream.alive, self.lag(stream)))
        return rows

    cdef int64_t lag(self, WatchStream *stream) noexcept:
        """Returns the number of revisions that the stream's slowest watcher has yet to read."""
        cdef Watcher *watcher
        cdef int64_t cursor = self.hub.revision + 1
        if stream.at_head == stream.alive:
            return max(cursor - self.hub.head.cursor, 0)
        for entry in stream.watchers:
            watcher = entry.second
            # A PARKED watcher has a full stream and no group, and resumes at `first`. No watcher
            # gets events below its `first`. A DEAD one was ended by the server.
            if watcher.state == PARKED:
                cursor = min(cursor, watcher.first)
            elif watcher.state != DEAD:
                cursor = min(cursor, max(watcher.first, watcher.group.cursor))
        return self.hub.revision + 1 - cursor

    def finish_all(self, int status, bytes text not None):
        """Ends every stream with this gRPC status."""
        streams = self.hub.streams  # a copy
        for entry in streams:
            self.calls.finish(entry.second.call, status, text)
            self.close(entry.second)

    cdef WatchStream *find(self, CallHandle call) noexcept:
        if not self.hub.streams.count(call.number):
            return NULL
        cdef WatchStream *stream = self.hub.streams[call.number]
        return stream if stream.call.reuse_count == call.reuse_count else NULL

    cdef int mark_ready(self, WatchStream *stream) except -1:
        if not stream.ready:
            stream.ready = True
            stream.ready_at = self.ready.insert(self.ready.end(), stream)
            self.publish_cursor()
        return 0

    cdef int close(self, WatchStream *stream) except -1:
        if stream.ready:
            self.ready.erase(stream.ready_at)
        self.progress_requests.discard(stream.call.number)
        self.hub.close(stream)
        self.publish_cursor()
        return 0

    # --- handler callbacks ----------------------------------------------------------------------

    cdef int on_open(self, CallHandle call, int method) except -1:
        return self.hub.open(call)

    cdef int on_message(self, CallHandle call, int method, const uint8_t *p, size_t n) except -1:
        cdef WatchStream *stream = self.find(call)
        cdef WatchReq request
        if stream == NULL:
            return 0
        if decode_watch(p, n, &request) != CODE_OK:
            self.close(stream)
            return self.calls.finish_code(call, CODE_MALFORMED, streaming=True)
        if request.kind == WATCH_PROGRESS:
            # One response answers all of them, so they don't pile up in a full stream's inbox.
            self.progress_requests.add(call.number)
            return self.mark_ready(stream)
        # The bytes before `inbox_at` are answered requests. Drop them once they fill half the
        # inbox.
        if stream.inbox_at > stream.inbox.n // 2:
            stream.inbox.n -= stream.inbox_at
            memmove(stream.inbox.p, stream.inbox.p + stream.inbox_at, stream.inbox.n)
            stream.inbox_at = 0
        kv_put_u32(&stream.inbox, <uint32_t> n)
        kv_put_bytes(&stream.inbox, p, n)
        if stream.inbox.err:
            raise MemoryError
        self.calls.charge(call, n + LENGTH_BYTES)
        return self.mark_ready(stream)

    cdef int on_gone(self, CallHandle call, int method) except -1:
        cdef WatchStream *stream = self.find(call)
        return self.close(stream) if stream != NULL else 0

    cdef int on_space(self, CallHandle call, int method) except -1:
        cdef WatchStream *stream = self.find(call)
        if stream != NULL:
            self.hub.resume(stream)
            self.mark_ready(stream)  # even without requests, its watchers need a turn
        return 0

    # --- requests -------------------------------------------------------------------------------

    cdef int serve_inbox(self, WatchStream *stream, int requests_left) except -1:
        """Answers up to `requests_left` requests while the stream has space.

        Returns `requests_left` minus the number that it has answered.
        """
        cdef uint32_t n
        while stream.inbox_at < stream.inbox.n and requests_left > 0:
            if self.calls.request_space(stream.call) <= 0:
                return requests_left  # on_space marks it ready again
            n = kv_load_u32(stream.inbox.p + stream.inbox_at)
            self.respond(stream, kv_slice(stream.inbox.p + stream.inbox_at + LENGTH_BYTES, n))
            stream.inbox_at += LENGTH_BYTES + n
            self.calls.charge(stream.call, -<int64_t> (n + LENGTH_BYTES))
            requests_left -= 1
        if stream.inbox_at == stream.inbox.n:
            stream.inbox_at = 0
            kv_buf_trim(&stream.inbox, INBOX_KEEP_BYTES)
        else:
            self.mark_ready(stream)
        return requests_left

    cdef int respond(self, WatchStream *stream, kv_slice body) except -1:
        cdef WatchHub hub = self.hub
        cdef WatchReq request
        decode_watch(body.p, body.n, &request)
        if request.kind == WATCH_CREATE:
            return self.on_create(stream, &request, body)
        if request.kind == WATCH_CANCEL and hub.cancel(stream, request.watch_id):
            hub.send_canceled(stream, request.watch_id, reason=b"")
        return 0

    cdef int ask_for_logins(self) except -1:
        """Ends the gRPC and JSON streams that a new login could help.

        Configuration tools set a user's password in each run, which ends that user's logins. And a
        client can't log in before authentication is enabled. If its watches were canceled, Go's
        client would take that as final. After UNAVAILABLE, it logs in and resumes all watches of
        the stream. Native clients do that after the cancellation by `end_forbidden`.

        A stream with a permitted watch stays open, because some clients never resume.
        """
        cdef WatchStream *stream
        streams = self.hub.streams  # a copy
        for entry in streams:
            stream = entry.second
            if stream.is_native:
                continue
            # `auth_enabled` is still that of the previous epoch. So if it is false, authentication
            # has just been enabled.
            if not self.auth_enabled and self.has_only_forbidden_watches(stream):
                text = AUTH_WAS_ENABLED.encode()
            elif self.has_login_ended(stream):
                text = LOGIN_ENDED
            else:
                continue
            self.calls.finish(stream.call, GRPC_UNAVAILABLE, text)
            self.close(stream)
        return 0

    cdef bint has_login_ended(self, WatchStream *stream) except -1:
        cdef uint32_t user = self.calls.user(stream.call)
        # The login is checked before the key, so any key shows whether it has ended.
        cdef kv_slice any_key = slice_of(b"")
        cdef Code code = self.admission.admit_read(self.hub.reader, user, any_key, any_key)
        # Numbers from USER_UNRESOLVED on are no users, so such a stream never had a valid login.
        return code == CODE_INVALID_AUTH_TOKEN and user < USER_UNRESOLVED

    cdef bint has_only_forbidden_watches(self, WatchStream *stream) except -1:
        for entry in stream.watchers:
            if entry.second.state != DEAD and self.admit(entry.second) == CODE_OK:
                return False
        return stream.alive > 0

    cdef Code admit(self, Watcher *watcher) except CODE_RAISED:
        cdef uint32_t user = self.calls.user(watcher.stream.call)
        return self.admission.admit_read(
            self.hub.reader, user, watcher.interest.key, watcher.interest.end
        )

    cdef int end_forbidden(self) except -1:
        """Cancels the watches whose users have lost permission to read their keys."""
        cdef WatchHub hub = self.hub
        cdef Watcher *watcher
        cdef Code code
        for stream in hub.streams:
            for entry in stream.second.watchers:
                watcher = entry.second
                if watcher.state == DEAD:
                    continue
                code = self.admit(watcher)
                if code:
                    self.calls.report_message(watcher.stream.call, slice_of(b""), code)
                    hub.kill(watcher)
                    hub.send_canceled(watcher.stream, watcher.id, reason_of(code))
        return 0

    cdef int on_create(self, WatchStream *stream, WatchReq *request, kv_slice body) except -1:
        cdef WatchHub hub = self.hub
        cdef Code code
        if request.key.n == 0:
            request.key = slice_of(b"\0")
        if request.start_revision < 0:
            code = CODE_COMPACTED
            error = b"etcdserver: mvcc: required revision has been compacted"
        else:
            code = self.admission.admit_read(
                hub.reader, self.calls.user(stream.call), request.key, request.range_end
            )
            code, error = (code, reason_of(code)) if code else hub.create(stream, request)
        self.calls.report_message(stream.call, body, code)
        if code != CODE_OK:
            return hub.send_refusal(stream, error)
        if 0 < request.start_revision <= hub.revision:
            self.resuming_until_us = self.now_us + RESUMING_US
        return hub.send_created(stream, request.watch_id)
