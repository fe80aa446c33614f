# distutils: language = c++
"""gRPC over HTTP/2: connections, request headers and the scheduling of writes.

This is the top layer of the gRPC server, built on nghttp2. It does no I/O itself:
`server/gateway/etcd_port/listener` owns the sockets and passes their bytes to a `Connection`, and each turn
of the gateway calls `Http2.flush`, which writes to the asyncio transports. It is not thread-safe.

nghttp2 reports a call's headers (`on_header`, then `on_headers_end`, with grpc-go's checks, codes
and texts), its data (`feed`) and its end (`half_close`). Responses queue up in the stream. The next
flush submits the stream to nghttp2, which sizes each DATA frame as flow control allows
(`size_data`) and then has it copied (`send_data`).

Invariants:
  1. nghttp2 is never re-entered. Upcalls run inside it with `busy` set, which makes `flush` do
     nothing. The next flush writes their output.
  2. A flush writes at most about WRITE_BYTES to a connection, and nothing while its transport is
     paused. The data ahead of a small response is therefore bounded by that amount, the transport's
     limit and the kernel's (TCP_NOTSENT_LOWAT, set by the listener).
  3. All memory held for a connection is charged to its account. Reading stops while its transport
     is paused and it uses half of its limit. Above the limit calls are refused, and a client that
     keeps calling is disconnected. One watch's events are excused: a revision is queued whole.
  4. A client that sends too many resets, pings or useless frames gets GOAWAY with
     ENHANCE_YOUR_CALM. Its transport is closed LINGER_US later, so that it can read the reason.
  5. A client with many large requests waits. A stream's window covers the rest of a large message
     only after that is reserved, and a connection reserves up to a quarter of its limit. While
     streams wait for this, all windows are narrow, so that only small requests pass.
  6. Input gets one share of work between two flushes. Connections with more take turns.
"""

from cython.operator cimport dereference
from libc.stdint cimport int32_t, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy
from libcpp.set cimport set as ordered_set
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_clear,
    kv_buf_free,
    kv_buf_grow,
    kv_buf_trim,
    kv_put_bytes,
    kv_slice,
    kv_slice_cmp,
)
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.admission.memory_accounts cimport Account, MemoryAccounts, Holder
from kvnode._core.http2.calls cimport (
    GRPC_CODES,
    GRPC_DEADLINE_EXCEEDED,
    GRPC_INTERNAL,
    GRPC_INVALID_ARGUMENT,
    GRPC_UNIMPLEMENTED,
    GRPC_UNKNOWN,
)
from kvnode._core.http2.header_fields cimport is_base64, parse_timeout, starts_with, static_field
from kvnode._core.http2.nghttp2 cimport *
from kvnode._core.http2.python_calls cimport PythonStreams
from kvnode._core.http2.streams cimport (
    RESERVE_BYTES,
    Route,
    Stream,
    add_metadata,
    equals,
    is_open,
    metadata_of,
    missing_input,
)
from kvnode._core.shared.work cimport QUEUE_WORK, work_done

from kvnode._core.shared import connection_errors, metrics
from kvnode.base.limits import CONNECTION_BYTES, TLS_CONNECTION_BYTES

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
    FRAME_HEADER_BYTES = 9
    READ_BYTES = 262144
    PIECE_BYTES = 2048  # the work is checked after this much input
    SHORT_READ_BYTES = 16384  # for a connection that may have to pause
    LARGE_HEADERS_BYTES = 4096  # HPACK fits thousands of these into one read
    PING_BYTES = 30  # grpc-go sends a WINDOW_UPDATE and a PING after each response
    WRITE_BYTES = 262144
    SCRATCH_KEEP = 1048576
    STREAM_WINDOW = 1048576
    NARROW_WINDOW = 2048
    CONN_WINDOW = 8388608
    CONN_WINDOW_PART = 8  # of a client's memory, if that is less
    RESETS_BURST = 2000
    RESETS_PER_SECOND = 200
    USELESS_FRAMES_MAX = 10000
    REFUSALS_MAX = 100
    STRIKES_MAX = 2
    READ_US = 2000  # a connection is read for this long, then the others
    LINGER_US = 1000000
    SWEEP_US = 400000
    IDLE_PING_US = 7200000000

cdef const char **STATUS_TEXT = [
    b"0",
    b"1",
    b"2",
    b"3",
    b"4",
    b"5",
    b"6",
    b"7",
    b"8",
    b"9",
    b"10",
    b"11",
    b"12",
    b"13",
    b"14",
    b"15",
    b"16",
]

# The findings from a request's headers. A connection receives one header block at a time.
cdef struct Headers:
    Stream *stream  # NULL between requests
    size_t size  # of the header list, as HTTP/2 counts it
    bint is_post
    bint is_grpc
    bint malformed
    int64_t timeout_us  # -1 if there is none


# --- nghttp2's callbacks; `user` is the Connection ------------------------------------------------


cdef inline Stream *stream_of(nghttp2_session *session, int32_t stream_id) noexcept:
    return <Stream *> nghttp2_session_get_stream_user_data(session, stream_id)


cdef int defer_error(void *user, error) noexcept:
    """Saves an exception until nghttp2 has returned."""
    (<Connection> user).error = error
    return NGHTTP2_ERR_CALLBACK_FAILURE


cdef int cb_begin_headers(
    nghttp2_session *session, const nghttp2_frame *frame, void *user
) noexcept:
    try:
        return (<Connection> user).on_headers_begin(frame)
    except BaseException as error:
        return defer_error(user, error)


cdef int cb_header(
    nghttp2_session *session,
    const nghttp2_frame *frame,
    const uint8_t *name,
    size_t n,
    const uint8_t *value,
    size_t m,
    uint8_t flags,
    void *user,
) noexcept:
    cdef Stream *stream = (<Connection> user).headers.stream
    if stream == NULL or stream.id != frame.hd.stream_id or stream.reset:
        return 0
    try:
        return (<Connection> user).on_header(stream, kv_slice(name, n), kv_slice(value, m))
    except BaseException as error:
        return defer_error(user, error)


cdef int cb_error(
    nghttp2_session *session, int code, const char *text, size_t n, void *user
) noexcept:
    """Explains a refusal whose client sees only PROTOCOL_ERROR. nghttp2 can't be made to accept
    this header while it validates any, and it reports the header only in this text."""
    try:
        _, found, rest = text[:n].partition(b"name: [:authority], value: [")
        if found:
            connection_errors.report_authority(rest.removesuffix(b"]"), (<Connection> user).peer)
        return 0
    except BaseException as error:
        return defer_error(user, error)


cdef int cb_frame(nghttp2_session *session, const nghttp2_frame *frame, void *user) noexcept:
    try:
        return (<Connection> user).on_frame(frame)
    except BaseException as error:
        return defer_error(user, error)


cdef inline int64_t event_bytes(const Stream *stream) noexcept:  # only events are not in `out`
    return 0 if stream == NULL else max(0, <int64_t> (stream.queued + stream.out_at - stream.out.n))


cdef int cb_data(
    nghttp2_session *session,
    uint8_t flags,
    int32_t stream_id,
    const uint8_t *p,
    size_t n,
    void *user,
) noexcept:
    cdef Connection conn = <Connection> user
    cdef Stream *stream = stream_of(session, stream_id)
    nghttp2_session_consume_connection(session, n)
    if stream == NULL or not is_open(stream) or conn.closing:
        return 0
    try:
        conn.http2.feed(stream, p, n)
        return conn.refuse_over_limit(stream) if conn.must_refuse() else 0
    except BaseException as error:
        return defer_error(user, error)


cdef int cb_close(nghttp2_session *session, int32_t stream_id, uint32_t code, void *user) noexcept:
    cdef Stream *stream = stream_of(session, stream_id)
    try:
        return (<Connection> user).close_stream(stream) if stream != NULL else 0
    except BaseException as error:
        return defer_error(user, error)


cdef ssize_t size_data(
    nghttp2_session *session,
    int32_t stream_id,
    uint8_t *buf,
    size_t length,
    uint32_t *flags,
    nghttp2_data_source *source,
    void *user,
) noexcept:
    """Returns the size of a stream's next DATA frame. `send_data` copies its bytes."""
    cdef Stream *stream = stream_of(session, stream_id)
    cdef nghttp2_nv trailers[2]
    if stream == NULL or (stream.truncated and stream.queued == 0):
        return NGHTTP2_ERR_TEMPORAL_CALLBACK_FAILURE
    length = min(length, stream.queued)
    flags[0] = NGHTTP2_DATA_FLAG_NO_COPY
    if length == stream.queued and stream.finished and not stream.truncated:
        flags[0] |= NGHTTP2_DATA_FLAG_EOF
        if not stream.route.raw:
            flags[0] |= NGHTTP2_DATA_FLAG_NO_END_STREAM
            nghttp2_submit_trailer(session, stream.id, trailers, fill_trailers(trailers, stream))
    elif length == 0:
        stream.deferred = True
        return NGHTTP2_ERR_DEFERRED
    return length


cdef int send_data(
    nghttp2_session *session,
    nghttp2_frame *frame,
    const uint8_t *head,
    size_t length,
    nghttp2_data_source *source,
    void *user,
) noexcept:
    cdef Connection conn = <Connection> user
    cdef Stream *stream = stream_of(session, frame.hd.stream_id)
    if conn.http2.scratch.n >= WRITE_BYTES:
        return NGHTTP2_ERR_WOULDBLOCK
    if stream == NULL or stream.queued < length:
        return NGHTTP2_ERR_TEMPORAL_CALLBACK_FAILURE
    cdef uint8_t *dst = kv_buf_grow(&conn.http2.scratch, FRAME_HEADER_BYTES + length)
    if dst == NULL:
        return NGHTTP2_ERR_CALLBACK_FAILURE
    memcpy(dst, head, FRAME_HEADER_BYTES)
    conn.http2.take_output(stream, dst + FRAME_HEADER_BYTES, length)
    # A client may send a ping for each DATA frame: grpc-go measures bandwidth that way.
    conn.sent_since_ping = True
    return 0


cdef int cb_sent(nghttp2_session *session, const nghttp2_frame *frame, void *user) noexcept:
    """Resets a stream whose response is complete while its client is still sending.

    This cannot happen earlier, because nghttp2 sends no headers on a stream with a pending reset.
    """
    if frame.hd.type <= NGHTTP2_HEADERS and frame.hd.flags & NGHTTP2_FLAG_END_STREAM:
        stream = stream_of(session, frame.hd.stream_id)
        if stream != NULL and not stream.half_closed:
            nghttp2_submit_rst_stream(session, NGHTTP2_FLAG_NONE, stream.id, NGHTTP2_NO_ERROR)
    return 0


cdef nghttp2_session_callbacks *callbacks
cdef nghttp2_option *option
cdef nghttp2_data_provider provider
if nghttp2_session_callbacks_new(&callbacks) or nghttp2_option_new(&option):
    raise MemoryError
nghttp2_session_callbacks_set_on_begin_headers_callback(callbacks, cb_begin_headers)
nghttp2_session_callbacks_set_on_header_callback(callbacks, cb_header)
nghttp2_session_callbacks_set_error_callback2(callbacks, cb_error)
nghttp2_session_callbacks_set_on_frame_recv_callback(callbacks, cb_frame)
nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks, cb_data)
nghttp2_session_callbacks_set_on_stream_close_callback(callbacks, cb_close)
nghttp2_session_callbacks_set_on_frame_send_callback(callbacks, cb_sent)
nghttp2_session_callbacks_set_send_data_callback(callbacks, send_data)
nghttp2_option_set_no_closed_streams(option, 1)
nghttp2_option_set_no_auto_window_update(option, 1)
# nghttp2's limit (1,000, then 33 a second) would disconnect clients that cancel often.
# `Connection.on_reset` has a higher one.
kv_own_reset_limit(option)
provider.read_callback = size_data


# --- header fields --------------------------------------------------------------------------------


cdef size_t fill_trailers(nghttp2_nv *fields, Stream *stream) noexcept:
    """Fills in two fields and returns how many of them to send."""
    cdef int status = stream.status if 0 <= stream.status < GRPC_CODES else GRPC_UNKNOWN
    fields[0] = static_field(b"grpc-status", STATUS_TEXT[status])
    fields[1] = nghttp2_nv(<uint8_t *> b"grpc-message", stream.text.p, 12, stream.text.n,
                           NGHTTP2_NV_FLAG_NO_COPY_NAME | NGHTTP2_NV_FLAG_NO_INDEX)
    return 2 if stream.text.n else 1


cdef class Http2(PythonStreams):
    """All HTTP/2 connections of a gateway."""

    cdef dict conns  # the open Connections, as keys
    cdef list dirty  # connections that may have output
    cdef list backlog  # connections with unread input; the first is next
    cdef uint64_t input_work  # since the last flush
    cdef kv_buf scratch  # the bytes of the next write
    cdef readonly bytearray buffer  # all connections read into this
    cdef readonly object short_buffer  # its first SHORT_READ_BYTES
    cdef uint32_t max_streams
    cdef uint32_t header_bytes_max
    cdef uint64_t ping_min_us
    cdef uint64_t ping_interval_us
    cdef uint64_t ping_timeout_us
    cdef readonly uint64_t goaways  # clients disconnected for misbehaving
    cdef bint draining
    cdef readonly bint reading  # input is being processed, and on_work will follow
    cdef public object on_unblocked  # called instead of on_work after on_space upcalls
    cdef uint64_t swept_us
    cdef uint64_t flushes

    def __cinit__(
        self,
        *,
        uint64_t max_streams=0xffffffff,
        uint32_t header_bytes_max=65536,
        uint64_t ping_min_us=5000000,
        uint64_t ping_interval_us=7200000000,
        uint64_t ping_timeout_us=20000000,
        **_,
    ):
        self.max_streams = <uint32_t> min(max_streams, 0xffffffff)
        self.header_bytes_max = header_bytes_max
        self.ping_min_us = ping_min_us
        self.ping_interval_us = ping_interval_us
        self.ping_timeout_us = ping_timeout_us
        self.buffer = bytearray(READ_BYTES)
        self.short_buffer = memoryview(self.buffer)[:SHORT_READ_BYTES]
        self.conns = {}
        self.backlog = []
        self.dirty = []

    def __dealloc__(self):
        kv_buf_free(&self.scratch)

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self.conns)

    @property
    def idle(self) -> bool:
        """Whether no call is in progress and all output has left the transports."""
        return not (self.open_streams or self.dirty or any([c.has_output() for c in self.conns]))

    def hold(self, bint on) -> None:
        """Stops or resumes reading from all connections. An overloaded gateway uses this."""
        self.accounts.overloaded = on
        for conn in self.conns:
            (<Connection> conn).throttle()

    def attach(self, *, on_work, on_unblocked, on_parked) -> None:
        """Sets the callbacks of the gateway that runs the turns."""
        self.on_work = on_work
        self.on_unblocked = on_unblocked
        self.on_parked = on_parked

    def drain(self) -> None:
        """Sends GOAWAY on every connection. Calls in progress continue."""
        self.draining = True
        for conn in self.conns:
            (<Connection> conn).start_shutdown()
        self.request_flush()

    cpdef bint flush(self) except? True:
        """Writes queued output, delivers it to local calls and makes the on_space upcalls.

        Returns True if output is left for another flush, which has then been requested.
        """
        cdef bint unblocked = False
        if self.busy:
            return True
        self.busy = True
        self.flush_requested = False
        self.flushes += 1
        try:
            for _ in range(4):
                self.write_output()
                unblocked |= self.notify_space()
                if self.touched.empty():
                    break
        finally:
            self.busy = False
            kv_buf_trim(&self.scratch, SCRATCH_KEEP)
        self.input_work = 0
        while self.backlog and self.input_work < QUEUE_WORK:
            (<Connection> self.backlog.pop(0)).resume_input()
        # An unblocked method may need another turn. A caller that is in the middle of a turn would
        # assume that on_work refers to the current one.
        if unblocked and self.on_unblocked is not None:
            self.on_unblocked()
        elif unblocked:
            self.request_flush()
        if self.touched.size() or self.dirty or self.backlog:
            self.request_flush()
            return True
        return False

    cdef int write_output(self) except -1:
        cdef vector[Stream *] touched
        touched.swap(self.touched)
        for stream in touched:
            stream.touched = False
            if stream.used and stream.conn == NULL:
                self.drain_local(stream)
            elif stream.used and not stream.reset:
                (<Connection> stream.conn).submit(stream)
        if self.dirty:
            dirty, self.dirty = self.dirty, []
            for conn in dirty:
                try:
                    (<Connection> conn).write_output()
                except Exception as error:
                    (<Connection> conn).fail(error)
        return 0

    def tick(self) -> None:
        """Enforces deadlines, sends keep-alive pings, closes connections. Call it periodically."""
        cdef uint64_t now = self.now()
        self.expire(now)
        if now - self.swept_us >= SWEEP_US:
            self.swept_us = now
            for conn in list(self.conns):
                (<Connection> conn).check_timers(now)
            if self.dirty:
                self.request_flush()


cdef class Connection:
    """One HTTP/2 connection, as an asyncio BufferedProtocol.

    With `web` it also serves requests that are not gRPC calls (web_calls). `name` is the user that
    the client's certificate names, `peer` is its address, and `author` signs its writes.
    """

    cdef Http2 http2
    cdef nghttp2_session *session  # NULL once the connection is lost
    cdef object transport
    cdef bytes name
    cdef readonly object peer
    cdef bint web
    cdef Holder holder
    cdef Account *account
    cdef Stream *streams  # the first of a linked list
    cdef object error  # raised in a callback
    cdef bytes unread  # input that waits for a turn, or None
    cdef bint dirty  # in Http2.dirty
    cdef bint write_paused
    cdef bint read_paused
    cdef bint closing  # further input is ignored
    cdef bint goaway_sent  # the final GOAWAY of a shutdown
    cdef uint64_t full_flush  # the last flush in which it wrote WRITE_BYTES
    cdef uint64_t read_us  # when input last arrived
    cdef uint64_t reading_us  # spent on its input since the last flush
    cdef uint64_t ping_sent_us  # when our unanswered ping was sent, or 0
    cdef uint64_t close_us  # when lingering ends, or 0
    # Flow control (invariant 5).
    cdef int64_t reserved  # the sum over its streams
    cdef ordered_set[int32_t] wanting  # the ids of the streams that wait for a reservation
    cdef bint narrow
    # Flood protection.
    cdef uint64_t ping_received_us
    cdef int ping_strikes
    cdef bint sent_since_ping
    cdef int64_t resets_left
    cdef uint64_t resets_us
    cdef uint32_t useless_frames  # since the last message
    cdef uint32_t refusals  # since it last used less than half of its limit
    cdef Stream *excused  # its events refuse no call (invariant 3); or NULL
    # The request whose headers are arriving. The three texts are empty for a valid gRPC call.
    cdef Headers headers
    cdef bytes fault
    cdef bytes bad_content_type
    cdef bytes bad_encoding
    # Clients tend to repeat a method, so the last route is cached.
    cdef bytes last_path
    cdef Route *last_route

    def __cinit__(
        self,
        Http2 http2 not None,
        transport,
        bint web=False,
        bytes name not None=b"",
        peer=None,
        bytes author not None=b"",
    ):
        cdef nghttp2_settings_entry[3] settings = [
            nghttp2_settings_entry(NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, STREAM_WINDOW),
            nghttp2_settings_entry(NGHTTP2_SETTINGS_MAX_HEADER_LIST_SIZE, http2.header_bytes_max),
            nghttp2_settings_entry(NGHTTP2_SETTINGS_MAX_CONCURRENT_STREAMS, http2.max_streams),
        ]
        self.http2 = http2
        self.transport = transport
        self.name = name
        self.peer = peer
        self.web = web and http2.web_route != NULL
        self.resets_left = RESETS_BURST
        self.read_us = self.resets_us = http2.now()
        if nghttp2_session_server_new2(&self.session, callbacks, <void *> self, option):
            raise MemoryError
        self.holder = Holder(
            http2.accounts, transport.abort, TLS_CONNECTION_BYTES if web else CONNECTION_BYTES
        )
        self.holder.author = author
        self.holder.set_peer(peer)
        self.account = self.holder.account
        http2.conns[self] = None
        nghttp2_submit_settings(self.session, NGHTTP2_FLAG_NONE, settings, 3)
        # A client may send this much before it learns that it must wait.
        window = min(http2.accounts.one_max // CONN_WINDOW_PART, <int64_t> CONN_WINDOW)
        nghttp2_session_set_local_window_size(self.session, NGHTTP2_FLAG_NONE, 0, window)
        self.throttle()
        if http2.draining:
            self.start_shutdown()
        self.request_write()

    def __dealloc__(self):
        nghttp2_session_del(self.session)

    # --- asyncio's protocol -----------------------------------------------------------------------

    def connection_made(self, transport) -> None:
        """Does nothing: the constructor has received the transport."""

    def get_buffer(self, size_hint):
        if self.http2.accounts.congested() and not self.holder.admitted:
            return self.http2.short_buffer
        return self.http2.buffer

    def buffer_updated(self, size_t n):
        assert n <= READ_BYTES
        self.process_input(<const uint8_t *> <char *> self.http2.buffer, n)

    def received(self, bytes data not None):
        """Processes bytes that were read before the protocol was known to be HTTP/2."""
        self.process_input(data, len(data))

    def eof_received(self):
        return False

    def pause_writing(self):
        self.write_paused = True
        self.holder.set_buffered(2 * WRITE_BYTES)

    def resume_writing(self):
        if self.session != NULL:
            self.write_paused = False
            self.holder.set_buffered(0)
            self.throttle()
            self.request_write()

    def connection_lost(self, error):
        if self.session == NULL:
            return
        assert not self.http2.busy
        while self.streams != NULL:
            self.close_stream(self.streams)
        nghttp2_session_del(self.session)
        self.session = NULL
        self.holder.close()
        self.transport = None
        del self.http2.conns[self]
        self.http2.request_flush()

    # --- input ------------------------------------------------------------------------------------

    cdef int process_input(self, const uint8_t *p, size_t n) except -1:
        cdef Http2 http2 = self.http2
        assert not http2.busy
        if self.session == NULL or self.closing:
            return 0
        self.read_us = http2.now()
        self.ping_sent_us = 0
        http2.busy = http2.reading = True
        cdef bint failed = False
        cdef bint may_be_ping = n <= PING_BYTES and self.streams == NULL
        cdef int32_t last_id = nghttp2_session_get_last_proc_stream_id(self.session)
        cdef size_t piece, before
        while n and not failed and self.unread is None and http2.input_work < QUEUE_WORK:
            piece, before = min(n, <size_t> PIECE_BYTES), work_done()
            failed = nghttp2_session_mem_recv(self.session, p, piece) != <ssize_t> piece
            http2.input_work += work_done() - before
            p, n = p + piece, n - piece
        http2.busy = http2.reading = False
        self.raise_deferred()
        if failed:
            # The input is not HTTP/2, or nghttp2 is out of memory. No error can be sent.
            self.close()
            return http2.request_flush()
        if n:
            if self.unread is None:
                http2.backlog.append(self)
            self.unread = (self.unread or b"") + p[:n]
            self.holder.add(n)
        elif may_be_ping and not self.dirty:
            if nghttp2_session_get_last_proc_stream_id(self.session) == last_id:
                return self.write_output()  # no call has started, so no turn is needed
        self.reading_us += http2.now() - self.read_us
        http2.accounts.check()
        self.throttle()
        return self.request_write()

    cdef int resume_input(self) except -1:
        unread, self.unread = self.unread, None
        self.holder.add(-len(unread))
        try:
            self.received(unread)
        except Exception as error:
            self.fail(error)
        return 0

    cdef int raise_deferred(self) except -1:
        if self.error is not None:
            error, self.error = self.error, None
            raise error
        return 0

    cdef bint uses_half_of_limit(self) noexcept:
        return self.account.in_bytes + self.account.out_bytes > self.http2.accounts.one_max // 2

    cpdef int throttle(self) except -1:
        """Pauses or resumes reading (invariants 3 and 5)."""
        if self.session == NULL:
            return 0
        cdef bint pause = (
            self.http2.accounts.overloaded
            or self.reading_us > READ_US
            or self.unread is not None
            or (self.write_paused and self.uses_half_of_limit())
        )
        if self.reserved > SHORT_READ_BYTES:
            pause = pause or self.holder.must_wait((<object> self).throttle)
        elif self.wanting.empty():
            self.holder.message_done()
        if pause and not self.read_paused:
            self.transport.pause_reading()
        elif self.read_paused and not pause:
            self.transport.resume_reading()
        self.read_paused = pause
        return 0

    cdef int on_headers_begin(self, const nghttp2_frame *frame) except -1:
        self.headers.stream = NULL
        if (
            self.closing
            or frame.hd.type != NGHTTP2_HEADERS
            or frame.headers.cat != NGHTTP2_HCAT_REQUEST
        ):
            return 0
        cdef Stream *stream = self.http2.new_stream(self.account)
        stream.id = frame.hd.stream_id
        stream.conn = <void *> self
        stream.name = <void *> self.name
        stream.next = self.streams
        stream.link = &self.streams
        if stream.next != NULL:
            stream.next.link = &stream.next
        self.streams = stream
        self.headers = Headers(
            stream=stream, size=0, is_post=False, is_grpc=False, malformed=False, timeout_us=-1
        )
        self.fault = self.bad_content_type = self.bad_encoding = b""
        nghttp2_session_set_stream_user_data(self.session, stream.id, stream)
        return 0

    cdef int close_stream(self, Stream *stream) except -1:
        try:
            return self.http2.abandon(stream)
        finally:
            nghttp2_session_set_stream_user_data(self.session, stream.id, NULL)
            if self.headers.stream == stream:
                self.headers.stream = NULL
            self.excused = <Stream *> NULL if self.excused == stream else self.excused
            self.end_reservation(stream)
            stream.link[0] = stream.next
            if stream.next != NULL:
                stream.next.link = stream.link
            self.http2.release(stream)

    cdef int on_pseudo_header(self, Stream *stream, kv_slice name, kv_slice value) except -1:
        if equals(name, b":path"):
            if self.last_route == NULL or kv_slice_cmp(value, slice_of(self.last_path)):
                self.last_path = bytes_of(value)
                self.last_route = self.http2.find_route(self.last_path)
            stream.route = self.last_route
            if stream.route == NULL:
                add_metadata(stream, name, value)
        elif equals(name, b":method"):
            self.headers.is_post = equals(value, b"POST")
            if not self.headers.is_post:
                add_metadata(stream, name, value)
                self.note_fault(
                    b'Received a HEADERS frame with :method "%s" which should be POST', value
                )
        return 0

    cdef int on_header(self, Stream *stream, kv_slice name, kv_slice value) except -1:
        cdef Headers *headers = &self.headers
        headers.size += name.n + value.n + 32
        if headers.size > self.http2.header_bytes_max:
            return self.reset_stream(stream.id, NGHTTP2_FRAME_SIZE_ERROR)
        if name.p[0] == c':':
            return self.on_pseudo_header(stream, name, value)
        if stream.route == NULL:
            add_metadata(stream, name, value)  # a web request needs all of its headers
            if equals(name, b"content-length"):  # nghttp2 has checked that it is a number
                stream.body_end = min(int(bytes_of(value)[-18:]), 2 * self.http2.max_message_bytes)
        if equals(name, b"content-type"):
            headers.is_grpc = starts_with(value, b"application/grpc") and (
                value.n == 16 or value.p[16] in b"+;"
            )
            if not headers.is_grpc:
                self.bad_content_type = bytes_of(value)
        elif equals(name, b"grpc-timeout"):
            headers.timeout_us = parse_timeout(value)
            if headers.timeout_us < 0:
                headers.malformed = True
                self.note_fault(b'malformed grpc-timeout: transport: not a timeout: "%s"', value)
        elif equals(name, b"grpc-encoding"):
            stream.gzip = equals(value, b"gzip")
            is_known = stream.gzip or equals(value, b"identity")
            self.bad_encoding = b"" if is_known else bytes_of(value)
        elif (
            name.n > 4
            and equals(kv_slice(name.p + name.n - 4, 4), b"-bin")
            and not is_base64(value)
        ):
            headers.malformed = True
            self.note_fault(b'malformed binary metadata "%s"', value)
        elif not (name.n > 5 and starts_with(name, b"grpc-") or equals(name, b"te")):
            self.http2.on_metadata(stream, name, value)
        return 0

    cdef int note_fault(self, bytes template, kv_slice value) except -1:
        """Records a fault in the headers. Only the first is reported."""
        self.fault = self.fault or template % bytes_of(value)[:1024]
        return 0

    cdef int on_headers_end(self, Stream *stream) except -1:
        """Opens the call, or refuses it."""
        cdef Http2 http2 = self.http2
        cdef Headers *headers = &self.headers
        headers.stream = NULL
        if stream.reset or self.closing:
            stream.reset = True  # the rest of the request must be ignored too
            return 0
        http2.charge(stream.call, headers.size)
        if headers.size > LARGE_HEADERS_BYTES:
            http2.accounts.check()
        if self.must_refuse():
            return self.refuse_over_limit(stream)
        if self.web and stream.route == NULL and not headers.is_grpc:
            stream.route = http2.web_route
            return http2.open_call(stream)
        if not headers.is_grpc:
            stream.http_status = b"415"
            return http2.refuse(
                stream,
                GRPC_INVALID_ARGUMENT,
                b'invalid gRPC request content-type "%s"' % self.bad_content_type,
            )
        if headers.malformed or not headers.is_post:
            stream.http_status = <const char *>b"400" if headers.malformed else <const char *>b"405"
            return http2.refuse(stream, GRPC_INTERNAL, self.fault)
        if headers.timeout_us == 0:
            return http2.refuse(stream, GRPC_DEADLINE_EXCEEDED, b"context deadline exceeded")
        if stream.route == NULL:
            return http2.refuse_unknown(stream, dict(metadata_of(stream)).get(b":path", b""))
        if self.bad_encoding:
            return http2.refuse(
                stream,
                GRPC_UNIMPLEMENTED,
                b'grpc: Decompressor is not installed for grpc-encoding "%s"' % self.bad_encoding,
            )
        if not self.uses_half_of_limit():
            self.refusals = 0
        if headers.timeout_us > 0:
            http2.deadlines_us[stream.call.number] = stream.started_us + headers.timeout_us
        return http2.open_call(stream)

    cdef int on_frame(self, const nghttp2_frame *frame) except -1:
        cdef Stream *stream = self.headers.stream
        cdef int kind = frame.hd.type
        cdef bint last = kind <= NGHTTP2_HEADERS and frame.hd.flags & NGHTTP2_FLAG_END_STREAM
        if kind == NGHTTP2_HEADERS and stream != NULL and stream.id == frame.hd.stream_id:
            self.on_headers_end(stream)
        elif kind == NGHTTP2_DATA and (frame.hd.length or last):
            self.useless_frames = 0
        elif kind in (NGHTTP2_DATA, NGHTTP2_SETTINGS, NGHTTP2_PRIORITY):
            self.useless_frames += 1
            if self.useless_frames > USELESS_FRAMES_MAX:
                self.disconnect(b"too many frames that carry no request")
        elif kind == NGHTTP2_PING and not frame.hd.flags & NGHTTP2_FLAG_ACK:
            self.on_ping()
        elif kind == NGHTTP2_PING and self.http2.draining:
            self.finish_shutdown()
        elif kind == NGHTTP2_RST_STREAM:
            self.on_reset()
        if kind != NGHTTP2_DATA and not last:
            return 0
        stream = stream_of(self.session, frame.hd.stream_id)
        if stream == NULL:
            return 0
        if last:
            self.end_reservation(stream)
            return self.http2.half_close(stream)
        stream.received += frame.hd.length
        return self.extend_window(stream) if is_open(stream) and not self.closing else 0

    # --- flow control -----------------------------------------------------------------------------

    cdef int extend_window(self, Stream *stream) except -1:
        """Lets the client continue after a DATA frame, or makes the stream wait."""
        if stream.received < stream.granted:
            return 0  # inside a reserved message
        self.end_reservation(stream)
        if missing_input(stream) > NARROW_WINDOW:
            stream.wants_window = True
            self.wanting.insert(stream.id)
            self.reserve()
        elif stream.received - stream.granted >= NARROW_WINDOW // 2:
            self.grant(stream, stream.received)
        return 0

    cdef void grant(self, Stream *stream, int64_t position) noexcept:
        nghttp2_submit_window_update(
            self.session, NGHTTP2_FLAG_NONE, stream.id, <int32_t> (position - stream.granted)
        )
        stream.granted = position

    cdef void end_reservation(self, Stream *stream) noexcept:
        self.reserved -= stream.reserved
        stream.reserved = 0
        if stream.wants_window:
            stream.wants_window = False
            self.wanting.erase(stream.id)

    cdef void reserve(self) noexcept:
        """Reserves the messages of the oldest waiting streams, and sets the others' windows."""
        cdef MemoryAccounts accounts = self.http2.accounts
        cdef int64_t most = 0 if accounts.congested() else accounts.one_max // 4
        cdef bint backlog = (
            not self.account.waiting.empty() and self.account.in_bytes > accounts.one_max // 4
        )
        cdef nghttp2_settings_entry window
        while not self.wanting.empty() and self.reserved <= most and not backlog:
            stream = stream_of(self.session, dereference(self.wanting.begin()))
            self.end_reservation(stream)
            if is_open(stream):
                stream.reserved = stream.input.n + missing_input(stream)
                self.reserved += stream.reserved
                self.grant(stream, stream.received + missing_input(stream))
        if self.narrow != (backlog or not self.wanting.empty()):
            self.narrow = not self.narrow
            window = nghttp2_settings_entry(
                NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE,
                NARROW_WINDOW if self.narrow else STREAM_WINDOW,
            )
            nghttp2_submit_settings(self.session, NGHTTP2_FLAG_NONE, &window, 1)

    # --- flood protection -------------------------------------------------------------------------

    cdef bint must_refuse(self) noexcept:
        """Checks the memory limit, and excuses the stream with the most unsent events."""
        cdef Stream *stream = self.streams if self.exceeds_limit() else NULL
        while stream != NULL:
            if event_bytes(stream) > event_bytes(self.excused):
                self.excused = stream
            stream = stream.next
        return self.exceeds_limit()

    cdef bint exceeds_limit(self) noexcept:
        self.account.out_bytes -= event_bytes(self.excused)
        cdef bint over = self.http2.accounts.over_limit(self.account)
        self.account.out_bytes += event_bytes(self.excused)
        return over

    cdef int refuse_over_limit(self, Stream *stream) except -1:
        """Refuses a call of a client above its memory limit, and disconnects one that persists."""
        self.refusals += 1
        if self.refusals > REFUSALS_MAX and not self.closing:
            metrics.CLIENTS_ENDED.add()
            self.disconnect(b"too many unread responses")
        return self.http2.refuse_for_memory(stream)

    cdef void on_ping(self) noexcept:
        """Applies grpc-go's rule: an early ping is a strike, and output clears the strikes."""
        cdef uint64_t now = self.http2.now()
        cdef uint64_t interval = self.http2.ping_min_us
        if interval and self.streams == NULL:
            interval = IDLE_PING_US
        if self.sent_since_ping:
            self.sent_since_ping = False
            self.ping_strikes = 0
        elif self.ping_received_us and self.ping_received_us + interval > now:
            self.ping_strikes += 1
        self.ping_received_us = now
        if self.ping_strikes > STRIKES_MAX:
            self.disconnect(b"too_many_pings")

    cdef void on_reset(self) noexcept:
        """Limits the client's RST_STREAM frames with a token bucket."""
        cdef uint64_t now = self.http2.now()
        cdef int64_t refill = <int64_t> ((now - self.resets_us) * RESETS_PER_SECOND // 1000000)
        if refill > 0:
            self.resets_left = min(<int64_t> RESETS_BURST, self.resets_left + refill)
            self.resets_us = now
        self.resets_left -= 1
        if self.resets_left < 0:
            self.disconnect(b"too many resets")

    cdef void disconnect(self, bytes reason) noexcept:
        """Sends GOAWAY to a misbehaving client and ignores its further input (invariant 4)."""
        if not self.closing:
            self.closing = True
            self.http2.goaways += 1
            self.close_us = self.http2.now() + LINGER_US
            self.send_goaway(NGHTTP2_ENHANCE_YOUR_CALM, reason)

    # --- output -----------------------------------------------------------------------------------

    cdef int mark_dirty(self) except -1:
        if not self.dirty:
            self.dirty = True
            self.http2.dirty.append(self)
        return 0

    cdef int request_write(self) except -1:
        self.mark_dirty()
        return self.http2.request_flush()

    def has_output(self):
        """Whether the transport still holds unsent bytes."""
        return self.write_paused or self.transport.get_write_buffer_size() > 0

    cdef int submit(self, Stream *stream) except -1:
        """Notifies nghttp2 of a stream's new output."""
        cdef nghttp2_nv fields[4]
        if not stream.submitted:
            fields[0] = static_field(b":status", stream.http_status)
            fields[1] = static_field(b"content-type", b"application/grpc")
            if stream.queued:
                nghttp2_submit_response(self.session, stream.id, fields, 2, &provider)
            elif stream.finished:
                nghttp2_submit_response(
                    self.session, stream.id, fields, 2 + fill_trailers(&fields[2], stream), NULL
                )
            else:
                return 0
            stream.submitted = True
        elif stream.deferred:
            stream.deferred = False
            nghttp2_session_resume_data(self.session, stream.id)
        self.sent_since_ping = True
        return self.mark_dirty()

    def send_headers(self, int32_t stream_id, list headers not None) -> None:
        """Starts the response to a web request with these (name, value) pairs."""
        cdef vector[nghttp2_nv] fields
        cdef bytes name, value
        for name, value in headers:
            fields.push_back(nghttp2_nv(name, value, len(name), len(value), NGHTTP2_NV_FLAG_NONE))
        nghttp2_submit_response(self.session, stream_id, fields.data(), fields.size(), &provider)
        stream_of(self.session, stream_id).submitted = True
        self.request_write()

    cpdef int reset_stream(self, int32_t stream_id, uint32_t code=NGHTTP2_INTERNAL_ERROR) except -1:
        """Sends RST_STREAM on an existing stream. No upcall follows."""
        stream_of(self.session, stream_id).reset = True
        nghttp2_submit_rst_stream(self.session, NGHTTP2_FLAG_NONE, stream_id, code)
        return self.request_write()

    cdef int write_output(self) except -1:
        """Writes pending frames (invariant 2). The connection stays dirty if there are more."""
        cdef kv_buf *out = &self.http2.scratch
        cdef const uint8_t *p
        cdef ssize_t n = 0
        self.dirty = False
        self.reading_us = 0
        if self.read_paused:
            self.throttle()
        if self.session == NULL or self.write_paused:
            return 0
        if self.full_flush == self.http2.flushes:
            return self.mark_dirty()
        self.reserve()
        kv_buf_clear(out)
        while out.n < WRITE_BYTES:
            n = nghttp2_session_mem_send(self.session, &p)
            if n <= 0:
                break
            kv_put_bytes(out, p, <size_t> n)
        self.raise_deferred()
        if out.n:
            self.transport.write(out.p[:out.n])
        if n < 0 or out.err:
            return self.close()
        if self.account.starved and self.account.out_bytes <= self.http2.accounts.one_max // 8:
            self.unblock_streams()
        if out.n >= WRITE_BYTES:
            self.full_flush = self.http2.flushes
            self.mark_dirty()
        elif not (
            self.closing
            or nghttp2_session_want_read(self.session)
            or nghttp2_session_want_write(self.session)
        ):
            self.close()  # the final GOAWAY is written and no call is left
        return 0

    cdef void unblock_streams(self) noexcept:
        """Unblocks the streams that waited for the client to read its other responses."""
        cdef Stream *stream = self.streams
        self.account.starved = False
        while stream != NULL:
            self.http2.unblock(stream, RESERVE_BYTES // 2)
            stream = stream.next

    # --- closing ----------------------------------------------------------------------------------

    cdef int close(self) except -1:
        """Closes the transport, which then calls `connection_lost`."""
        self.closing = True
        self.close_us = 0
        self.transport.close()
        return 0

    cdef int fail(self, error) except -1:
        """Reports an error of this connection and aborts it."""
        connection_errors.report(error)
        self.closing = self.write_paused = True
        self.transport.abort()
        return 0

    cdef void send_goaway(self, uint32_t code, bytes reason) noexcept:
        cdef int32_t last_id = nghttp2_session_get_last_proc_stream_id(self.session)
        nghttp2_submit_goaway(self.session, NGHTTP2_FLAG_NONE, last_id, code, reason, len(reason))

    cdef int start_shutdown(self) except -1:
        """Sends the first of two GOAWAYs and a ping. Calls are accepted until the ping's ACK."""
        nghttp2_submit_shutdown_notice(self.session)
        nghttp2_submit_ping(self.session, NGHTTP2_FLAG_NONE, <const uint8_t *> b"goodbye!")
        self.close_us = self.http2.now() + LINGER_US
        return self.mark_dirty()

    cdef int finish_shutdown(self) except -1:
        if not self.goaway_sent:
            self.goaway_sent = True
            self.send_goaway(NGHTTP2_NO_ERROR, b"")
        return self.mark_dirty()

    cdef int check_timers(self, uint64_t now) except -1:
        if self.narrow:
            self.mark_dirty()  # a reservation may have become possible
        if self.close_us and now >= self.close_us:
            self.close_us = 0
            if self.closing:
                self.transport.abort()  # close() would wait for the client to read
            else:
                self.finish_shutdown()  # even if the ping was never acknowledged
        elif self.ping_sent_us:
            if 0 < self.http2.ping_timeout_us <= now - self.ping_sent_us:
                self.close()
        elif 0 < self.http2.ping_interval_us <= now - self.read_us:
            self.ping_sent_us = now
            nghttp2_submit_ping(self.session, NGHTTP2_FLAG_NONE, NULL)
            self.mark_dirty()
        return 0
