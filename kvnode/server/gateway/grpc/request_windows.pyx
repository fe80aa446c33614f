# distutils: language = c++
"""Flow control for the requests of one HTTP/2 connection: a client with many large ones waits.

In HTTP/2, a client may send only as many bytes as the server has allowed: its flow-control
window. Each stream has one, and so has the connection. A client that starts 1,000 puts of 1 MiB
sends a little of each in turn. With open windows, it would reach its memory limit before any put is
complete.

A gRPC message starts with its length. So the gateway reserves the whole message, and only then
extends the window to its end. By default about 16 of those puts arrive at once, and the others wait
in the client. Meanwhile, streams start with a reduced window of 2 KiB instead of 1 MiB. That is
enough for a small request.

Invariants:
  1. A stream's window covers the rest of a large message only after that message is reserved.
  2. A connection makes no further reservation above what the accounts allow it (`upload_room`).
  3. While streams wait for a reservation, all windows are reduced, so that only small requests
     pass.
  4. If calls are queued too (`call_queue`), they get no window until they start. A client sends a
     little on each call in turn, so thousands of large requests would all be incomplete at once.
  5. The data of queued calls never uses up the part of the connection's window that open calls
     need.
"""

from cython.operator cimport dereference

from kvnode.net.nghttp2 cimport *
from kvnode.server.gateway.grpc.response_frames cimport stream_of
from kvnode.server.gateway.grpc.stream_state cimport is_open, missing_input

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
    """The flow-control windows of the connection that owns `holder`."""

    def __cinit__(self, AccountHolder holder not None):
        self.holder = holder
        self.initial = STREAM_WINDOW

    cdef void begin(self, nghttp2_session *session, Stream *stream, int64_t data_bytes) noexcept:
        """Lets a new call send. It has sent `data_bytes` while queued, maybe in a wider window."""
        if self.initial == 0 or (self.was_closed and data_bytes):
            give_own_window(session, stream)
        if data_bytes > REDUCED_WINDOW:
            grant(session, stream, data_bytes)

    cdef int extend(self, nghttp2_session *session, Stream *stream) except -1:
        """Lets the client continue after a DATA frame, or makes the stream wait."""
        # `received` counts the request's bytes so far, and `granted` is the sum of the window
        # updates. The client may send `granted` bytes, plus the window that the stream started
        # with.
        if stream.received < stream.granted:
            return 0  # inside a reserved message
        self.end_reservation(stream)
        if missing_input(stream) > REDUCED_WINDOW:
            # The rest of the message is large, so it needs a reservation first (invariant 1).
            stream.wants_window = True
            self.waiting.insert(stream.id)
            self.reserve(session)
        elif stream.received - stream.granted >= REDUCED_WINDOW // 2:
            # Small messages need no reservation. Their window is renewed in steps of 1 KiB or more.
            grant(session, stream, stream.received)
        return 0

    cdef void end_reservation(self, Stream *stream) noexcept:
        self.reserved -= stream.reserved
        stream.reserved = 0
        if stream.wants_window:
            stream.wants_window = False
            self.waiting.erase(stream.id)

    cdef void reserve(self, nghttp2_session *session) noexcept:
        """Reserves the messages of the oldest waiting streams."""
        cdef int64_t room = self.holder.accounts.upload_room(self.holder.account)
        # The last reservation may exceed the limit, so a limit of 0 allows one message at a time.
        while not self.waiting.empty() and self.reserved <= room:
            stream = stream_of(session, dereference(self.waiting.begin()))
            self.end_reservation(stream)
            if is_open(stream):
                stream.reserved = stream.input.n + missing_input(stream)
                self.reserved += stream.reserved
                grant(session, stream, stream.received + missing_input(stream))

    cdef void resize(self, nghttp2_session *session, Stream *first, CallQueue queue) noexcept:
        """Enforces invariants 3 to 5. `first` starts the connection's list of streams."""
        cdef int64_t total = self.holder.accounts.limits.window
        cdef int64_t room = self.holder.accounts.upload_room(self.holder.account)
        cdef bint narrow = room < 0 or not self.waiting.empty()
        cdef int32_t initial = REDUCED_WINDOW if narrow else STREAM_WINDOW
        cdef bint has_much_data = queue.data_bytes > self.holder.accounts.limits.queued_data
        # Invariant 4. Once the initial window is 0, it stays 0 until the queue is empty.
        if not queue.calls.empty() and (narrow or has_much_data or self.initial == 0):
            initial = 0
            # Queued data uses up the connection's window, and nghttp2 can't give back what it has
            # not seen. It renews a window only when half is used, so the data counts twice.
            total = min(total + 2 * queue.data_bytes, WINDOW_MAX)
        if initial != self.initial:
            self.set_initial(session, first, initial)
        if total != self.total:
            self.total = total
            nghttp2_session_set_local_window_size(session, NGHTTP2_FLAG_NONE, 0, total)
            send_window_update_if_due(session)

    cdef void set_initial(self, nghttp2_session *session, Stream *first, int32_t initial) noexcept:
        cdef Stream *stream = first
        self.initial = initial
        cdef nghttp2_settings_entry setting
        setting = nghttp2_settings_entry(NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, initial)
        nghttp2_submit_settings(session, NGHTTP2_FLAG_NONE, &setting, 1)
        if initial == 0:
            self.was_closed = True
            while stream != NULL:
                give_own_window(session, stream)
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
        assert reserved == self.reserved
        assert waiting == {stream_id for stream_id in self.waiting}
        return 0
