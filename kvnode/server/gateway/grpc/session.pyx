# distutils: language = c++
"""The HTTP/2 protocol of one connection: an nghttp2 session, and the calls on its streams.

It takes and returns bytes. Its owner, in `connection`, has the transport and decides when to read
and write.

nghttp2 reports a call's headers (`request_headers`), its data (`CallInput.feed`) and its end.
Responses queue up in the stream. The next flush submits the stream to nghttp2, which sizes each
DATA frame as flow control allows (`response_frames`) and then has it copied (`send_data`).

While the connection has no free slot, new calls wait as unparsed bytes in `call_queue`.

Invariants:
  1. Above the connection's memory limit calls are refused, and a client that keeps calling without
     reading is disconnected.
  2. A client that sends too many pings or useless frames (`flood_detector`) gets GOAWAY with
     ENHANCE_YOUR_CALM.
  3. A client with many calls (`call_queue`) or many large requests (`request_windows`) waits.
  4. Frames, decompressed headers and the resets of unanswered calls all count as work.
"""

from libc.stdint cimport uint8_t
from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_buf_grow, kv_put_bytes
from kvnode._core.shared.work cimport DECODED_PER_WORK, WORK_STEP, count_work, work_done
from kvnode.net.nghttp2 cimport *
from kvnode.server.gateway.grpc.allocator cimport sparing_allocator
from kvnode.server.gateway.grpc.call_queue cimport FRAME_HEADER_BYTES
from kvnode.server.gateway.grpc.ping_acks cimport ack_ping, is_ack_due, send_delayed_ack
from kvnode.server.gateway.grpc.response_frames cimport (
    cb_sent,
    ends_stream,
    stream_of,
    submit_output,
    submit_web_headers,
)
from kvnode.server.gateway.grpc.stream_state cimport (
    BRIEF,
    CALL_RESET,
    LASTING,
    NO_SLOT,
    NOT_SUBMITTED,
    Route,
    is_open,
)
from kvnode.server.gateway.memory.accounts cimport GO, REFUSE, AccountHolder, MemoryAccounts
from kvnode.server.gateway.memory.pools cimport CHUNKS

from kvnode._core.shared import refusals
from kvnode.base.connections.source_address import address_of

cdef extern from *:
    """
    #include <nghttp2/nghttp2.h>
    extern "C" void nghttp2_option_set_stream_reset_rate_limit(nghttp2_option *, uint64_t, uint64_t)
      __attribute__((weak));
    /* Older versions of nghttp2 have neither the function nor the limit. */
    static inline void kv_own_reset_limit(nghttp2_option *option) {
      if (nghttp2_option_set_stream_reset_rate_limit)
        nghttp2_option_set_stream_reset_rate_limit(option, (uint64_t)1 << 40, (uint64_t)1 << 40);
    }
    """
    void kv_own_reset_limit(nghttp2_option *option) noexcept

cdef enum:
    UNSENT_FRAME_BYTES = 256  # the cost of a frame in nghttp2's queue
    SETTING_BYTES = 6
    READING_WINDOW = 1048576  # the most that gRPC for C opens at once for a message that it reads
    WORK_HEADER = 2  # besides its bytes
    WORK_RESET = 64  # of a call that has no response yet


# --- nghttp2's callbacks; `user` is the Http2Session ----------------------------------------------


cdef int cb_begin_headers(
    nghttp2_session *handle, const nghttp2_frame *frame, void *user
) noexcept:
    try:
        return (<Http2Session> user).on_headers_begin(frame)
    except BaseException as error:
        return (<Http2Session> user).defer_error(error)


cdef int cb_header(
    nghttp2_session *handle,
    const nghttp2_frame *frame,
    const uint8_t *name,
    size_t name_bytes,
    const uint8_t *value,
    size_t value_bytes,
    uint8_t flags,
    void *user,
) noexcept:
    cdef Http2Session session = <Http2Session> user
    count_work(WORK_HEADER + (name_bytes + value_bytes) // DECODED_PER_WORK)
    try:
        code = session.headers.add(kv_slice(name, name_bytes), kv_slice(value, value_bytes))
        if code == NGHTTP2_NO_ERROR:
            return 0
        stream = stream_of(handle, frame.hd.stream_id)
        if stream != NULL:
            if code == NGHTTP2_FRAME_SIZE_ERROR:
                refusals.report_refused_call(refusals.LARGE_HEADERS)
            session.reject(stream, code)
        return NGHTTP2_ERR_TEMPORAL_CALLBACK_FAILURE  # nghttp2 skips the rest of the block
    except BaseException as error:
        return session.defer_error(error)


cdef int cb_frame(nghttp2_session *handle, const nghttp2_frame *frame, void *user) noexcept:
    try:
        return (<Http2Session> user).on_frame(frame)
    except BaseException as error:
        return (<Http2Session> user).defer_error(error)


cdef inline bint waits_for_another_call(const Route *route) noexcept:
    """Whether it is Lock or Campaign, the only unary methods that may not end soon."""
    return not (route.ends_soon or route.client_streams or route.server_streams)


cdef int cb_data(
    nghttp2_session *handle,
    uint8_t flags,
    int32_t stream_id,
    const uint8_t *p,
    size_t n,
    void *user,
) noexcept:
    cdef Http2Session session = <Http2Session> user
    cdef Stream *stream = stream_of(handle, stream_id)
    # The connection's window is given back at once, also for data that is ignored. A stream's
    # window is extended separately, by `request_windows`.
    nghttp2_session_consume_connection(handle, n)
    if stream == NULL or not is_open(stream) or session.closing:
        return 0
    try:
        session.calls_changed = True
        stream.content_left -= n
        if stream.has_content_length and stream.content_left < 0:
            return session.reject(stream, NGHTTP2_PROTOCOL_ERROR)
        session.streams.call_input.feed(stream, p, n)
        session.refuse_if_over_limit(stream)
        return 0
    except BaseException as error:
        return (<Http2Session> user).defer_error(error)


cdef int cb_close(nghttp2_session *handle, int32_t stream_id, uint32_t code, void *user) noexcept:
    cdef Stream *stream = stream_of(handle, stream_id)
    try:
        return (<Http2Session> user).close_stream(stream) if stream != NULL else 0
    except BaseException as error:
        return (<Http2Session> user).defer_error(error)


cdef int send_data(
    nghttp2_session *handle,
    nghttp2_frame *frame,
    const uint8_t *head,
    size_t length,
    nghttp2_data_source *source,
    void *user,
) noexcept:
    cdef Http2Session session = <Http2Session> user
    cdef Stream *stream = stream_of(handle, frame.hd.stream_id)
    if session.out.n >= session.out_bytes_max:
        # This write is full. nghttp2 offers the frame again in the next `take_frames`.
        return NGHTTP2_ERR_WOULDBLOCK
    if stream == NULL or stream.queued < length:
        return NGHTTP2_ERR_TEMPORAL_CALLBACK_FAILURE  # nghttp2 resets only this stream
    cdef uint8_t *dst = kv_buf_grow(session.out, FRAME_HEADER_BYTES + length)
    if dst == NULL:
        return NGHTTP2_ERR_CALLBACK_FAILURE
    memcpy(dst, head, FRAME_HEADER_BYTES)
    session.streams.take_output(stream, dst + FRAME_HEADER_BYTES, length)
    # A client may send a ping for each DATA frame: grpc-go measures bandwidth that way.
    session.flood_detector.on_output()
    session.ping_acks.sent_bytes += length
    return 0


cdef nghttp2_session_callbacks *callbacks
cdef nghttp2_option *option
cdef nghttp2_mem allocator = sparing_allocator()
if nghttp2_session_callbacks_new(&callbacks) or nghttp2_option_new(&option):
    raise MemoryError
nghttp2_session_callbacks_set_on_begin_headers_callback(callbacks, cb_begin_headers)
nghttp2_session_callbacks_set_on_header_callback(callbacks, cb_header)
nghttp2_session_callbacks_set_on_frame_recv_callback(callbacks, cb_frame)
nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks, cb_data)
nghttp2_session_callbacks_set_on_stream_close_callback(callbacks, cb_close)
nghttp2_session_callbacks_set_on_frame_send_callback(callbacks, cb_sent)
nghttp2_session_callbacks_set_send_data_callback(callbacks, send_data)
nghttp2_option_set_no_closed_streams(option, 1)
nghttp2_option_set_no_http_messaging(option, 1)  # `request_headers` has these checks
nghttp2_option_set_no_auto_ping_ack(option, 1)
nghttp2_option_set_no_auto_window_update(option, 1)
# nghttp2's limit (1,000, then 33 a second) would disconnect clients that cancel often.
kv_own_reset_limit(option)


cdef class SessionOwner:
    """What a session needs from its connection."""

    cdef int request_write(self) except -1:
        """Is called when the session has new frames for `take_frames`."""
        raise NotImplementedError

    cdef int on_ping_ack(self) except -1:
        """Is called when the client has acknowledged a ping."""
        raise NotImplementedError

    cdef int on_disconnect(self) except -1:
        """Is called when the client has misbehaved, and gets GOAWAY.

        The owner must close the transport later.
        """
        raise NotImplementedError


cdef class Http2Session:
    """Serves one client's calls in `streams`, and charges them to `holder`.

    `evict()` ends the connection. `Connection` and `Http2` have the other arguments too.
    """

    def __cinit__(
        self,
        SessionOwner owner not None,
        InProcessStreams streams not None,
        AccountHolder holder not None,
        *,
        evict,
        bint web,
        bytes name not None,
        peer,
        uint32_t max_streams,
        uint32_t header_bytes_max,
        uint64_t ping_min_us,
    ):
        cdef uint32_t stream_window = streams.accounts.limits.stream_window
        cdef nghttp2_settings_entry[3] settings = [
            nghttp2_settings_entry(NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, stream_window),
            nghttp2_settings_entry(NGHTTP2_SETTINGS_MAX_HEADER_LIST_SIZE, header_bytes_max),
            nghttp2_settings_entry(NGHTTP2_SETTINGS_MAX_CONCURRENT_STREAMS, max_streams),
        ]
        self.owner = owner
        self.streams = streams
        self.holder = holder
        self.account = holder.account
        self.name = name
        self.peer = peer
        self.web = web and streams.routes.web != NULL
        self.headers = RequestHeaders(streams.call_input, header_bytes_max)
        self.flood_detector = FloodDetector(ping_min_us)
        self.windows = RequestWindows(holder, self.request_write)
        self.queue = CallQueue(streams.accounts, evict)
        if nghttp2_session_server_new3(&self.handle, callbacks, <void *> self, option, &allocator):
            raise MemoryError
        nghttp2_submit_settings(self.handle, NGHTTP2_FLAG_NONE, settings, 3)
        self.windows.attach(self.handle)
        self.windows.resize(self.first, self.queue)

    def request_write(self) -> None:
        self.owner.request_write()

    def __dealloc__(self):
        nghttp2_session_del(self.handle)

    cdef int close(self) except -1:
        """Ends all calls, because the connection is lost."""
        while self.first != NULL:
            self.close_stream(self.first)
        nghttp2_session_del(self.handle)
        self.handle = NULL
        self.owner = None  # the cycle would need garbage collection
        self.windows.close()
        return self.queue.close()

    cdef int check(self) except -1:
        """Asserts that the flow-control windows and the queue match the streams. For tests."""
        self.windows.check(self.first)
        return self.queue.check(self.first)

    cdef bint tick(self, uint64_t now_us) noexcept:
        """Does the periodic work. Returns whether there may be new output."""
        cdef bint has_ack = self.ping_acks.is_delayed
        send_delayed_ack(&self.ping_acks, self.handle, now_us)
        self.free_lasting_slots()
        # Streams start with a smaller window while large requests wait for memory
        # (request_windows). There may be room for one by now, and its window update is output.
        return has_ack or self.windows.initial < self.streams.accounts.limits.stream_window

    cdef int defer_error(self, error) noexcept:
        """Saves a callback's exception until nghttp2 has returned."""
        self.error = error
        return NGHTTP2_ERR_CALLBACK_FAILURE

    cdef int raise_deferred(self) except -1:
        if self.error is not None:
            error, self.error = self.error, None
            raise error
        return 0

    # --- input ------------------------------------------------------------------------------------

    cdef bint receive(self, kv_slice *unread, uint64_t work_max) except -1:
        """Passes input and queued calls to nghttp2, until they have taken more than `work_max`.

        Leaves the rest of the input in `unread`. Returns False if nghttp2 has failed.
        """
        cdef kv_slice piece
        cdef bint is_ok = True
        cdef uint64_t until = work_done() + work_max
        self.calls_changed = False
        while is_ok and work_done() <= until and (unread.n or self.queue.is_ready()):
            piece = self.queue.next_piece(unread)
            if piece.n:
                is_ok = nghttp2_session_mem_recv(self.handle, piece.p, piece.n) >= 0
        self.raise_deferred()
        return is_ok

    cdef bint has_work_for_calls(self) noexcept:
        """Whether the latest input may have affected a call, or calls or responses are waiting."""
        return self.calls_changed or not self.queue.calls.empty() or self.account.queued_bytes > 0

    cdef int on_headers_begin(self, const nghttp2_frame *frame) except -1:
        # Without a stream, a header block is validated and then ignored. That applies to trailers,
        # and to all blocks once the connection is closing.
        self.headers.begin(NULL)
        if (
            self.closing
            or frame.hd.type != NGHTTP2_HEADERS
            or frame.headers.cat != NGHTTP2_HCAT_REQUEST
        ):
            return 0
        cdef Stream *stream = self.streams.new_stream(self.account)
        stream.id = frame.hd.stream_id
        stream.conn = <void *> self
        stream.name = <void *> self.name
        # The list has the newest stream first, on which `is_awaited` relies.
        stream.next = self.first
        stream.link = &self.first
        if stream.next != NULL:
            stream.next.link = &stream.next
        self.first = stream
        self.stream_count += 1
        self.headers.begin(stream)
        nghttp2_session_set_stream_user_data(self.handle, stream.id, stream)
        return 0

    cdef int close_stream(self, Stream *stream) except -1:
        self.calls_changed = True
        try:
            return self.streams.abandon(stream)
        finally:
            nghttp2_session_set_stream_user_data(self.handle, stream.id, NULL)
            if self.headers.stream == stream:
                self.headers.end()
            self.windows.end_reservation(stream)
            self.queue.set_slot(stream, NO_SLOT)
            self.stream_count -= 1
            stream.link[0] = stream.next
            if stream.next != NULL:
                stream.next.link = stream.link
            self.streams.release(stream)

    cdef int on_headers_end(self, Stream *stream) except -1:
        """Opens the call, or refuses it."""
        cdef RequestHeaders headers = self.headers
        headers.end()
        # The stream's window must cover the DATA that the client sent while the call was queued.
        self.windows.begin(stream, self.queue.early_data_bytes)
        # The reset of a queued call follows its message, which must not run before that.
        if stream.phase == CALL_RESET or self.closing or self.queue.was_reset:
            stream.phase = CALL_RESET  # the rest of the request must be ignored too
            return 0
        self.streams.charge(stream.call, headers.size)
        if self.refuse_if_over_limit(stream):
            return 0
        if stream.route != NULL and stream.route.ends_soon:
            self.queue.set_slot(stream, BRIEF)
        elif self.must_slow_down():
            # A stream may last for ever, so it can't keep a slot. But Go's KeepAliveOnce opens one
            # for a single message, and a burst of those must queue up too. So it takes a slot
            # until the next `tick`.
            self.queue.set_slot(stream, LASTING)
        if stream.route != NULL and waits_for_another_call(stream.route):
            # Each Lock starts a Python task, which counts as 1/16 of QUEUE_WORK. So this has the
            # next calls queued. Otherwise a keep-alive that arrives after 200 Locks would wait
            # until all have started.
            self.queue.queue_next_call()
        if self.web and stream.route == NULL and not headers.is_grpc:
            stream.route = self.streams.routes.web
            return self.streams.open_call(stream)
        if headers.refuse_invalid(stream):
            return 0
        if not self.must_slow_down():
            self.flood_detector.forget_refusals()
        if headers.has_timeout:
            self.streams.set_timeout(stream, headers.timeout_us)
        return self.streams.open_call(stream)

    cdef int on_frame(self, const nghttp2_frame *frame) except -1:
        cdef Stream *stream = stream_of(self.handle, frame.hd.stream_id)
        cdef int kind = frame.hd.type
        cdef bint last = ends_stream(frame)
        if stream != NULL or kind == NGHTTP2_SETTINGS:
            self.calls_changed = True
        if stream != NULL and is_open(stream) and not self.headers.allow_frame(stream, kind, last):
            self.reject(stream, NGHTTP2_PROTOCOL_ERROR)
        if kind == NGHTTP2_HEADERS and stream != NULL and stream == self.headers.stream:
            self.on_headers_end(stream)
        elif kind == NGHTTP2_DATA and (frame.hd.length or last):
            self.flood_detector.on_request_data()
        elif kind in (NGHTTP2_DATA, NGHTTP2_SETTINGS, NGHTTP2_PRIORITY):
            # These frames carry no request, so they are limited (invariant 2). DATA is empty here.
            if kind == NGHTTP2_SETTINGS:  # each setting may change the window of every stream
                count_work(frame.hd.length // SETTING_BYTES * self.stream_count * WORK_STEP)
            if self.flood_detector.count_useless_frame() and not self.closing:
                refusals.report_ended_client(
                    "it sent too many frames that carry no request", address_of(self.peer)
                )
                self.disconnect(b"too many frames that carry no request")
        elif kind == NGHTTP2_PING and not frame.hd.flags & NGHTTP2_FLAG_ACK:
            now = self.streams.now()
            if ack_ping(&self.ping_acks, self.handle, frame.ping.opaque_data, now) != 0:
                return NGHTTP2_ERR_CALLBACK_FAILURE
            if self.flood_detector.count_ping(now) and not self.closing:
                refusals.report_ended_client(refusals.TOO_MANY_PINGS, address_of(self.peer))
                self.disconnect(b"too_many_pings")
        elif kind == NGHTTP2_PING:
            self.owner.on_ping_ack()
        elif kind == NGHTTP2_RST_STREAM:
            if stream != NULL and stream.response == NOT_SUBMITTED:
                # Starting a call and resetting it at once costs the client little (invariant 4).
                count_work(WORK_RESET)
        # The rest handles a request's progress: its end, or the window for its next DATA frame.
        if kind != NGHTTP2_DATA and not last:
            return 0
        stream = stream_of(self.handle, frame.hd.stream_id)
        if stream == NULL:
            return 0
        if last:
            self.windows.end_reservation(stream)
            return self.streams.call_input.half_close(stream)
        stream.received += frame.hd.length
        if is_open(stream) and not self.closing:
            self.windows.extend(stream)
        return 0

    # --- limits -----------------------------------------------------------------------------------

    cdef bint must_slow_down(self) noexcept:
        return self.streams.accounts.for_request(self.account) != GO

    cdef void free_lasting_slots(self) noexcept:
        cdef Stream *stream = self.first
        while self.queue.slots_taken[<int> LASTING]:
            if stream.slot == LASTING:
                self.queue.set_slot(stream, NO_SLOT)
            stream = stream.next

    cdef bint refuse_if_over_limit(self, Stream *stream) except -1:
        """Enforces invariant 1. Returns whether it has refused the call."""
        if self.streams.accounts.for_request(self.account) != REFUSE:
            return False
        # If no further large response would fit, the client has left many unread.
        cdef MemoryAccounts accounts = self.streams.accounts
        cdef bint is_behind = self.account.queued_bytes >= min(
            accounts.share_of(CHUNKS), accounts.limits.unread // 2
        )
        cdef bint is_not_reading = self.owner.write_paused or is_behind
        if is_not_reading and self.flood_detector.count_refusal() and not self.closing:
            refusals.report_ended_client(refusals.NO_MEMORY, address_of(self.peer))
            self.disconnect(b"too many unread responses")
        self.streams.refuse_for_memory(stream)
        return True

    cdef int disconnect(self, bytes reason) except -1:
        """Sends GOAWAY to a misbehaving client and ignores its further input (invariant 2)."""
        if not self.closing:
            self.closing = True
            self.owner.on_disconnect()
            self.send_goaway(NGHTTP2_ENHANCE_YOUR_CALM, reason)
        return 0

    # --- output -----------------------------------------------------------------------------------

    cdef bint submit(self, Stream *stream) noexcept:
        """Notifies nghttp2 of a stream's new output. Returns whether there is any to write."""
        if not submit_output(self.handle, stream):
            return False
        self.flood_detector.on_output()
        return True

    cdef bint take_frames(self, kv_buf *out, size_t bytes_max) except -1:
        """Replaces the content of `out` with pending frames, until it has reached `bytes_max`.

        Returns False if nghttp2 has failed, or memory has run out.
        """
        cdef const uint8_t *p
        cdef ssize_t n = 0
        self.windows.reserve()
        self.windows.resize(self.first, self.queue)
        if is_ack_due(&self.ping_acks, self.account.queued_bytes):
            send_delayed_ack(&self.ping_acks, self.handle, self.streams.now())
        kv_buf_clear(out)
        self.out = out
        self.out_bytes_max = bytes_max
        # This returns all frames except DATA, which `send_data` appends to `out` during the call.
        while out.n < bytes_max:
            n = nghttp2_session_mem_send(self.handle, &p)
            if n <= 0:
                break
            kv_put_bytes(out, p, <size_t> n)
        self.raise_deferred()
        return n >= 0 and not out.err

    cdef size_t unsent_bytes(self) noexcept:
        """Estimates the memory of the frames that were taken last, and of those that wait."""
        cdef size_t frames = nghttp2_session_get_outbound_queue_size(self.handle)
        return self.out_bytes_max + frames * UNSENT_FRAME_BYTES

    cdef bint is_awaited(self, Stream *stream, int64_t n) noexcept:
        """Guesses whether the client is reading this call now, whose message lacks n bytes.

        Such a stream may go on although the client's unread ones have used up its share.
        When it reads, gRPC for Go and C opens the stream's window for the message, or for 1 MiB.
        Other libraries give no sign. So a method's oldest call always counts as awaited.
        """
        cdef Stream *older = stream.next
        while older != NULL and older.route != stream.route:
            older = older.next
        cdef int64_t window = nghttp2_session_get_stream_remote_window_size(self.handle, stream.id)
        return older == NULL or window - <int64_t> stream.queued >= min(n, <int64_t> READING_WINDOW)

    def send_headers(self, int32_t stream_id, list headers not None) -> None:
        """Starts the response to a web request with these (name, value) pairs."""
        submit_web_headers(self.handle, stream_of(self.handle, stream_id), headers)
        self.owner.request_write()

    def widen(self, int32_t stream_id, int64_t n) -> None:
        """Lets the client of a web request send n more bytes of its body."""
        self.windows.widen(stream_of(self.handle, stream_id), n)
        self.owner.request_write()

    cpdef int reset_stream(self, int32_t stream_id, uint32_t code=NGHTTP2_INTERNAL_ERROR) except -1:
        """Sends RST_STREAM on an existing stream. No handler callback follows."""
        stream_of(self.handle, stream_id).phase = CALL_RESET
        nghttp2_submit_rst_stream(self.handle, NGHTTP2_FLAG_NONE, stream_id, code)
        return self.owner.request_write()

    cdef int reject(self, Stream *stream, uint32_t code) except -1:
        """Resets the stream of an invalid request. If the call has started, its method is told."""
        self.streams.abandon(stream)
        return self.reset_stream(stream.id, code)

    cdef void send_ping(self) noexcept:
        nghttp2_submit_ping(self.handle, NGHTTP2_FLAG_NONE, NULL)

    cdef void send_shutdown_notice(self) noexcept:
        """Sends a GOAWAY that still allows new calls, and a ping."""
        nghttp2_submit_shutdown_notice(self.handle)
        nghttp2_submit_ping(self.handle, NGHTTP2_FLAG_NONE, <const uint8_t *> b"goodbye!")

    cdef void send_goaway(self, uint32_t code, bytes reason) noexcept:
        cdef int32_t last_id = nghttp2_session_get_last_proc_stream_id(self.handle)
        nghttp2_submit_goaway(self.handle, NGHTTP2_FLAG_NONE, last_id, code, reason, len(reason))

    cdef bint is_finished(self) noexcept:
        """Whether the final GOAWAY has been taken, and no call is left."""
        if self.closing or nghttp2_session_want_read(self.handle):
            return False
        return not nghttp2_session_want_write(self.handle)
