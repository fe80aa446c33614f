# distutils: language = c++
"""Flow control for the requests of one HTTP/2 connection: a client with many large ones waits.

In HTTP/2, a client may send only as many bytes as the server has allowed: its flow-control
window. Each stream has one, and so has the connection. A client that starts 1,000 puts of 1 MiB
sends a little of each in turn. With open windows, it would reach its memory limit before any put is
complete.

A gRPC message starts with its length. So the gateway reserves the whole message, and only then
extends the window to its end. By default about 16 of those puts arrive at once, and the others wait
in the client. Meanwhile, streams start with a reduced window of 2 KiB instead of 64. The socket is
read all the time, so keep-alives and small calls pass an upload that waits.

Invariants:
  1. A stream's window covers the rest of a message only after that message is reserved. A large
     one needs the pool of requests for that.
  2. A connection makes no further reservation above what the accounts allow it (`upload_room`).
     Small messages are counted apart, so they never wait for large ones.
  3. While streams wait for a reservation, all windows are reduced.
  4. If calls are queued too (`call_queue`), they get no window until they start. A client sends a
     little on each call in turn, so thousands of large requests would all be incomplete at once.
  5. The data of queued calls never uses up the part of the connection's window that open calls
     need.
"""

from functools import partial

from cython.operator cimport dereference

from kvnode.net.nghttp2 cimport *
from kvnode.server.gateway.grpc.calls cimport PREFIX_BYTES
from kvnode.server.gateway.grpc.response_frames cimport stream_of
from kvnode.server.gateway.grpc.stream_state cimport is_open, missing_input
from kvnode.server.gateway.memory.accounts cimport AccountHolder, holdings_of
from kvnode.server.gateway.memory.pools cimport REQUESTS

cdef enum:
    REDUCED_WINDOW = 2048
    WINDOW_MAX = 1 << 30


cdef void grant(nghttp2_session *session, Stream *stream, int64_t position) noexcept:
    cdef int32_t increment = <int32_t> (position - stream.granted)
    nghttp2_submit_window_update(session, NGHTTP2_FLAG_NONE, stream.id, increment)
    stream.granted = position


cdef void give_own_window(nghttp2_session *session, Stream *stream) noexcept:
    """Gives a started call a reduced window that does not depend on the initial one.

    An initial window of 0 is meant for queued calls, but HTTP/2 applies it to all streams.
    """
    if not (stream.has_own_window or stream.half_closed):
        stream.has_own_window = True
        nghttp2_submit_window_update(session, NGHTTP2_FLAG_NONE, stream.id, REDUCED_WINDOW)


cdef void send_window_update_if_due(nghttp2_session *session) noexcept:
    """nghttp2 checks the connection's window when bytes are consumed, so this consumes 0."""
    nghttp2_session_consume_connection(session, 0)


cdef class RequestWindows:
    """The flow-control windows of the connection that owns `holder`.

    `request_write()` is called when a pool has let a window open.
    """

    def __cinit__(self, AccountHolder holder not None, request_write):
        self.accounts = holder.accounts
        self.account = holder.account
        self.request_write = request_write
        self.initial = self.accounts.limits.stream_window

    cdef void attach(self, nghttp2_session *session) noexcept:
        self.session = session

    cdef void close(self) noexcept:
        self.request_write = None  # the cycle would need garbage collection

    cdef void begin(self, Stream *stream, int64_t data_bytes) noexcept:
        """Lets a new call send. It has sent `data_bytes` while queued, maybe in a wider window."""
        if self.initial == 0 or (self.was_closed and data_bytes):
            give_own_window(self.session, stream)
        if data_bytes > REDUCED_WINDOW:
            grant(self.session, stream, data_bytes)

    cdef int extend(self, Stream *stream) except -1:
        """Lets the client continue after a DATA frame, or makes the stream wait."""
        # `received` counts the request's bytes so far, and `granted` is the sum of the window
        # updates. The client may send `granted` bytes, plus the window that the stream started
        # with.
        if stream.received < stream.granted or stream.upload.owner != NULL:
            return 0  # inside a reserved message, or one that waits for the pool
        if stream.route.raw:
            return 0  # the method reserves the memory for a body itself, and calls `widen`
        self.end_reservation(stream)
        cdef int64_t missing = missing_input(stream)
        if missing > REDUCED_WINDOW:
            # The rest of the message needs a reservation first (invariant 1).
            stream.wants_window = True
            if <int64_t> stream.input.n + missing > PREFIX_BYTES + self.accounts.limits.small:
                self.large.waiting.insert(stream.id)
            else:
                self.small.waiting.insert(stream.id)
            self.reserve()
        elif stream.received - stream.granted >= REDUCED_WINDOW // 2:
            # Tiny messages need no reservation. Their window is renewed in steps of 1 KiB or more.
            grant(self.session, stream, stream.received)
        return 0

    cdef void widen(self, Stream *stream, int64_t n) noexcept:
        """Lets the client of a web request send n more bytes than it has, besides its window."""
        if stream.received + n > stream.granted and not stream.half_closed:
            grant(self.session, stream, stream.received + n)

    cdef void end_reservation(self, Stream *stream) noexcept:
        """Forgets a stream's current message. `Streams.drop_input` frees its part of the pool."""
        if stream.wants_window:
            stream.wants_window = False
            self.in_pool_queue -= stream.reserved != 0
            self.small.waiting.erase(stream.id)
            self.large.waiting.erase(stream.id)
        if stream.reserved > PREFIX_BYTES + self.accounts.limits.small:
            self.large.reserved -= stream.reserved
        else:
            self.small.reserved -= stream.reserved
        stream.reserved = 0

    cdef int reserve(self) except -1:
        """Reserves the messages of the oldest waiting streams."""
        if self.small.waiting.empty() and self.large.waiting.empty():
            return 0
        cdef int64_t room = self.accounts.upload_room(self.account)
        self.reserve_oldest(&self.small, room)
        return self.reserve_oldest(&self.large, room)

    cdef int reserve_oldest(self, Uploads *uploads, int64_t room) except -1:
        cdef Stream *stream
        # The last reservation may exceed the limit, so a limit of 0 allows one message at a time.
        while not uploads.waiting.empty() and uploads.reserved <= room:
            stream = stream_of(self.session, dereference(uploads.waiting.begin()))
            self.end_reservation(stream)
            if not is_open(stream):
                continue
            stream.reserved = stream.input.n + missing_input(stream)
            uploads.reserved += stream.reserved
            if uploads == &self.small or self.accounts.pools.reserve(
                &stream.upload,
                holdings_of(self.account),
                REQUESTS,
                stream.reserved,
                partial(self.on_granted, stream.id),
            ):
                self.open_window(stream)
            else:
                stream.wants_window = True
                self.in_pool_queue += 1
        return 0

    def on_granted(self, int32_t stream_id) -> None:
        """Lets the client send a message for which the pool has made room."""
        cdef Stream *stream = stream_of(self.session, stream_id)
        if stream.wants_window:
            stream.wants_window = False
            self.in_pool_queue -= 1
        self.open_window(stream)
        self.request_write()

    cdef void open_window(self, Stream *stream) noexcept:
        if stream.upload.owner != NULL:
            self.accounts.pools.set_awaited(&stream.upload, True)
            self.accounts.count_in(self.account, -<int64_t> stream.input.n)
            stream.is_input_covered = True
        grant(self.session, stream, stream.received + missing_input(stream))

    cdef void resize(self, Stream *first, CallQueue queue) noexcept:
        """Enforces invariants 3 to 5. `first` starts the connection's list of streams."""
        cdef int64_t total = self.accounts.limits.window
        cdef bint has_waiting = not (self.small.waiting.empty() and self.large.waiting.empty())
        cdef bint narrow = (
            has_waiting or self.in_pool_queue or self.accounts.upload_room(self.account) < 0
        )
        cdef int32_t initial = REDUCED_WINDOW if narrow else self.accounts.limits.stream_window
        # Above this, queued calls get no window, so that the open ones keep theirs.
        cdef bint has_much_data = queue.data_bytes > total // 4
        # Invariant 4. Once the initial window is 0, it stays 0 until the queue is empty.
        if not queue.calls.empty() and (narrow or has_much_data or self.initial == 0):
            initial = 0
            # Queued data uses up the connection's window, and nghttp2 can't give back what it has
            # not seen. It renews a window only when half is used, so the data counts twice.
            total = min(total + 2 * queue.data_bytes, WINDOW_MAX)
        if initial != self.initial:
            self.set_initial(first, initial)
        if total != self.total:
            self.total = total
            nghttp2_session_set_local_window_size(self.session, NGHTTP2_FLAG_NONE, 0, total)
            send_window_update_if_due(self.session)

    cdef void set_initial(self, Stream *first, int32_t initial) noexcept:
        cdef Stream *stream = first
        self.initial = initial
        cdef nghttp2_settings_entry setting
        setting = nghttp2_settings_entry(NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, initial)
        nghttp2_submit_settings(self.session, NGHTTP2_FLAG_NONE, &setting, 1)
        if initial == 0:
            self.was_closed = True
            while stream != NULL:
                give_own_window(self.session, stream)
                stream = stream.next

    cdef int check(self, Stream *first) except -1:
        """Asserts that the totals match the connection's list of streams. For tests."""
        cdef Stream *stream = first
        cdef int64_t reserved = 0
        waiting = set()
        while stream != NULL:
            reserved += stream.reserved
            if stream.wants_window:
                waiting.add(stream.id)
            stream = stream.next
        assert reserved == self.small.reserved + self.large.reserved
        queued = {*self.small.waiting, *self.large.waiting}
        assert waiting >= queued and len(waiting - queued) == self.in_pool_queue
        return 0
