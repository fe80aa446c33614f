"""The client side of gRPC over one HTTP/2 connection, without I/O.

`start` adds a call, `next_output` returns bytes to write, and `receive` turns received bytes into
events. Sending can end a call too, so call `take_events` after `next_output`. The caller owns the
socket. Only one thread may use it at a time.

An event is (waiter, status, payload), where `waiter` is the object that was passed to `start`:

    status       meaning                                             payload
    MESSAGE      a stream received a message                         the message
    0            the call succeeded                                  the response; b"" for a stream
    1 .. 16      the server refused it with this gRPC status         the server's text
    LOST         it ended without a status and may have run          the reason
    UNPROCESSED  the server did not process it, so a retry is safe   the reason

Invariants:
  1. Each call gets exactly one final status. A cancelled call gets no further events.
  2. The server stops sending on a paused stream after STREAM_WINDOW bytes. Other calls continue.
  3. With `probe_bytes`, a liveness ping (see grpc_channel) is sent after every so many bytes of
     output, and the server must acknowledge it. So a server that is slowly receiving a long request
     is not taken for dead.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport int32_t, uint8_t, uint32_t
from libc.string cimport memcmp, memcpy

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_clear,
    kv_buf_free,
    kv_buf_grow,
    kv_buf_trim,
    kv_load_be32,
    kv_put_bytes,
    kv_store_be32,
)
from kvnode.net.nghttp2 cimport *

from kvnode.base.text.phrases import HTTP_STATUS

cdef enum:
    STREAM_WINDOW = 8 << 20
    CONN_WINDOW = 1 << 30  # only streams are paused, never the connection
    OUTPUT_BYTES = 256 << 10
    PREFIX_BYTES = 5  # before each message: u8 compressed, u32 big-endian length
    STATUS_NONE = -1
    STATUS_UNKNOWN = 2  # gRPC's
    HTTP_OK = 200
    FIXED_HEADERS = 6
    HEADERS_MAX = 16
    NO_COPY = NGHTTP2_NV_FLAG_NO_COPY_NAME | NGHTTP2_NV_FLAG_NO_COPY_VALUE

MESSAGE = -1
LOST = -2
UNPROCESSED = -3


cdef inline nghttp2_nv header_field(bytes name, bytes value, uint8_t flags=NO_COPY) noexcept:
    return nghttp2_nv(
        <uint8_t *> PyBytes_AS_STRING(name),
        <uint8_t *> PyBytes_AS_STRING(value),
        <size_t> PyBytes_GET_SIZE(name),
        <size_t> PyBytes_GET_SIZE(value),
        flags,
    )


@cython.final
@cython.freelist(256)
cdef class GrpcCall:
    """One call or stream."""

    cdef GrpcCalls calls
    cdef object waiter
    cdef int32_t id  # 0 after the call has ended
    cdef bint unary
    # sending
    cdef kv_buf out
    cdef size_t sent  # the bytes of `out` that nghttp2 has taken
    cdef bint last  # no message follows those in `out`
    cdef bint deferred  # nghttp2 asks for no output until `send` resumes the stream
    cdef bint headers_sent  # until then, the server can't have seen the call
    # receiving
    cdef uint8_t[PREFIX_BYTES] prefix
    cdef size_t prefix_got
    cdef bytes message  # the one that is arriving; None until its prefix is complete
    cdef size_t message_got
    cdef bytes response  # of a unary call; it is reported with the final status
    cdef int http_status  # 0 until the response's headers have arrived
    cdef bint has_other_type  # the content-type is not gRPC's
    cdef int status  # the gRPC status, or STATUS_NONE until it has arrived
    cdef bytes text
    cdef readonly bint paused
    cdef size_t unread_bytes  # received while paused; `resume` gives their window back

    def __dealloc__(self):
        kv_buf_free(&self.out)

    cpdef send(self, bytes body, bint last):
        """Queues a message. If `last` is set, no more messages will be sent."""
        cdef size_t n = len(body)
        if self.sent == self.out.n:
            kv_buf_clear(&self.out)
            self.sent = 0
        cdef uint8_t *dst = kv_buf_grow(&self.out, PREFIX_BYTES + n)
        if dst == NULL:
            raise MemoryError
        dst[0] = 0
        kv_store_be32(dst + 1, <uint32_t> n)
        memcpy(dst + PREFIX_BYTES, PyBytes_AS_STRING(body), n)
        self.last = last
        if self.deferred and self.id:
            self.deferred = False
            nghttp2_session_resume_data(self.calls.session, self.id)

    def cancel(self) -> None:
        """Resets the HTTP/2 stream. The call gets no further events."""
        if self.id:
            nghttp2_submit_rst_stream(
                self.calls.session, NGHTTP2_FLAG_NONE, self.id, NGHTTP2_CANCEL
            )
            self.detach()

    def pause(self) -> None:
        """Makes the server wait until `resume`, once it has used up its flow-control window."""
        self.paused = True

    def resume(self) -> None:
        """Lets the server send on a paused stream again."""
        if self.id and self.unread_bytes:
            nghttp2_session_consume_stream(self.calls.session, self.id, self.unread_bytes)
        self.paused = False
        self.unread_bytes = 0

    cdef bint submit(
        self, GrpcCalls calls, waiter, bytes body, nghttp2_nv *headers, size_t header_count
    ) except -1:
        """Opens the call's HTTP/2 stream. Returns False if the connection accepts no more."""
        self.calls = calls
        self.waiter = waiter
        self.status = STATUS_NONE
        if body is not None:
            self.unary = True
            self.send(body, last=True)
        self.id = nghttp2_submit_request(
            calls.session, NULL, headers, header_count, &calls.provider, <void *> self
        )
        return self.id >= 0

    cdef int detach(self) except -1:
        nghttp2_session_set_stream_user_data(self.calls.session, self.id, NULL)
        self.id = 0
        self.calls.open_calls.discard(self)

    cdef int report(self, status, bytes payload) except -1:
        self.calls.events.append((self.waiter, status, payload))

    cdef ssize_t take_output(self, uint8_t *buf, size_t length, uint32_t *flags) noexcept:
        """Fills the payload of a DATA frame, and returns its size."""
        # nghttp2 asks for a call's data only after it has written the call's headers.
        self.headers_sent = True
        cdef size_t n = min(length, self.out.n - self.sent)
        memcpy(buf, self.out.p + self.sent, n)
        self.sent += n
        if self.sent == self.out.n:
            if self.last:
                flags[0] = NGHTTP2_DATA_FLAG_EOF
            elif n == 0:
                # The stream stays open, but has nothing to send now.
                self.deferred = True
                return NGHTTP2_ERR_DEFERRED
        return n

    cdef void on_header(
        self, const uint8_t *name, size_t name_size, const uint8_t *value, size_t value_size
    ) noexcept:
        if name_size == 11 and memcmp(name, b"grpc-status", 11) == 0:
            self.status = parse_status(value, value_size)
        elif name_size == 12 and memcmp(name, b"grpc-message", 12) == 0:
            self.text = PyBytes_FromStringAndSize(<const char *> value, value_size)
        elif name_size == 7 and memcmp(name, b":status", 7) == 0:
            self.http_status = parse_status(value, value_size)
        elif name_size == 12 and memcmp(name, b"content-type", 12) == 0:
            self.has_other_type = value_size < 16 or memcmp(value, b"application/grpc", 16) != 0

    cdef int on_data(self, const uint8_t *p, size_t n) except -1:
        """Assembles messages from the bytes of DATA frames."""
        cdef size_t size
        if self.paused:
            # The stream's window is not given back, so the server has to stop (invariant 2).
            self.unread_bytes += n
        else:
            nghttp2_session_consume_stream(self.calls.session, self.id, n)
        if self.http_status != HTTP_OK or self.has_other_type:
            return 0  # a proxy's page, which `on_close` reports
        while n:
            if self.message is None:
                # A frame may end anywhere, even inside the prefix that has the next message's
                # length.
                size = min(n, PREFIX_BYTES - self.prefix_got)
                memcpy(self.prefix + self.prefix_got, p, size)
                self.prefix_got += size
                p += size
                n -= size
                if self.prefix_got < PREFIX_BYTES:
                    return 0
                self.prefix_got = 0
                if self.prefix[0]:
                    raise ValueError("the server sent an unexpected compressed message")
                self.message = PyBytes_FromStringAndSize(NULL, kv_load_be32(self.prefix + 1))
                self.message_got = 0
            size = min(n, <size_t> PyBytes_GET_SIZE(self.message) - self.message_got)
            memcpy(PyBytes_AS_STRING(self.message) + self.message_got, p, size)
            self.message_got += size
            p += size
            n -= size
            if self.message_got == <size_t> PyBytes_GET_SIZE(self.message):
                if self.unary:
                    self.response = self.message
                else:
                    self.report(MESSAGE, self.message)
                self.message = None

    cdef int on_close(self, uint32_t code) except -1:
        """Reports the final status of a closed stream. `code` is nonzero if it was reset."""
        status = self.status
        payload = self.text or b""
        if code == NGHTTP2_REFUSED_STREAM or not self.headers_sent:
            # HTTP/2 guarantees that a refused stream was not processed, so a retry is safe.
            status = UNPROCESSED
            payload = b"the server accepts no more calls on this connection"
        elif status == STATUS_NONE:
            # No gRPC status has arrived, so the call may have run. The text says what came instead.
            status = LOST
            if self.http_status != HTTP_OK and self.http_status:
                payload = f"{HTTP_STATUS} {self.http_status}".encode()
            elif self.has_other_type:
                payload = b"the server responded with a web page or other content that is not gRPC"
            else:
                payload = b"the call was reset with code %d" % code
        elif status == 0 and self.unary:
            payload = self.response
            if payload is None:
                status = LOST
                payload = b"the server reported success but sent no response"
        self.report(status, payload)
        self.detach()


# --- nghttp2's callbacks --------------------------------------------------------------------------


cdef inline GrpcCall call_of(nghttp2_session *session, int32_t stream_id):
    cdef void *user_data = nghttp2_session_get_stream_user_data(session, stream_id)
    return None if user_data == NULL else <GrpcCall> user_data


cdef int cb_header(
    nghttp2_session *session,
    const nghttp2_frame *frame,
    const uint8_t *name,
    size_t name_size,
    const uint8_t *value,
    size_t value_size,
    uint8_t flags,
    void *user,
) noexcept:
    cdef GrpcCall call = call_of(session, frame.hd.stream_id)
    if call is not None:
        call.on_header(name, name_size, value, value_size)
    return 0


cdef int parse_status(const uint8_t *p, size_t n) noexcept:
    """Parses up to 3 decimal digits. Returns STATUS_UNKNOWN for anything else."""
    cdef int number = 0
    cdef size_t i
    if n == 0 or n > 3:
        return STATUS_UNKNOWN
    for i in range(n):
        if p[i] < c"0" or p[i] > c"9":
            return STATUS_UNKNOWN
        number = number * 10 + p[i] - c"0"
    return number


cdef int cb_data(
    nghttp2_session *session,
    uint8_t flags,
    int32_t stream_id,
    const uint8_t *p,
    size_t n,
    void *user,
) noexcept:
    cdef GrpcCalls self = <GrpcCalls> user
    cdef GrpcCall call = call_of(session, stream_id)
    nghttp2_session_consume_connection(session, n)
    if call is None:
        return 0
    try:
        call.on_data(p, n)
    except BaseException as error:
        self.error = error
        return NGHTTP2_ERR_CALLBACK_FAILURE
    return 0


cdef int cb_frame(nghttp2_session *session, const nghttp2_frame *frame, void *user) noexcept:
    cdef GrpcCalls self = <GrpcCalls> user
    if frame.hd.type == NGHTTP2_GOAWAY:
        self.draining = True
    elif frame.hd.type == NGHTTP2_SETTINGS:
        self.got_settings = True
    elif frame.hd.type <= NGHTTP2_HEADERS and frame.hd.flags & NGHTTP2_FLAG_END_STREAM:
        # The response is complete. HTTP/2 would keep the stream open until the request is too.
        if nghttp2_session_get_stream_local_close(session, frame.hd.stream_id) == 0:
            nghttp2_submit_rst_stream(
                session, NGHTTP2_FLAG_NONE, frame.hd.stream_id, NGHTTP2_NO_ERROR
            )
    return 0


cdef int cb_close(nghttp2_session *session, int32_t stream_id, uint32_t code, void *user) noexcept:
    cdef GrpcCalls self = <GrpcCalls> user
    cdef GrpcCall call = call_of(session, stream_id)
    if call is None:
        return 0
    try:
        call.on_close(code)
    except BaseException as error:
        self.error = error
        return NGHTTP2_ERR_CALLBACK_FAILURE
    return 0


cdef ssize_t read_data(
    nghttp2_session *session,
    int32_t stream_id,
    uint8_t *buf,
    size_t length,
    uint32_t *flags,
    nghttp2_data_source *source,
    void *user,
) noexcept:
    cdef GrpcCall call = call_of(session, stream_id)
    if call is None:
        return NGHTTP2_ERR_TEMPORAL_CALLBACK_FAILURE
    return call.take_output(buf, length, flags)


@cython.final
cdef class GrpcCalls:
    """The calls of one connection."""

    cdef nghttp2_session *session
    cdef nghttp2_data_provider provider
    cdef bytes scheme
    cdef bytes authority
    cdef set open_calls
    cdef list events
    cdef object error  # raised in a callback, and kept until nghttp2 has returned
    cdef kv_buf scratch
    cdef size_t probe_bytes  # invariant 3; 0 means no liveness pings
    cdef size_t unprobed_bytes  # bytes of output since the last liveness ping
    cdef readonly bint draining
    """The connection accepts no more calls."""
    cdef readonly bint got_settings
    """The server's first frame has arrived, so it speaks HTTP/2."""

    def __cinit__(self, bytes scheme not None, bytes authority not None, size_t probe_bytes=0):
        cdef nghttp2_session_callbacks *callbacks = NULL
        cdef nghttp2_option *option = NULL
        cdef nghttp2_settings_entry[2] settings
        self.scheme = scheme
        self.authority = authority
        self.probe_bytes = probe_bytes
        self.open_calls = set()
        self.events = []
        self.provider.read_callback = read_data
        try:
            if nghttp2_session_callbacks_new(&callbacks) or nghttp2_option_new(&option):
                raise MemoryError
            nghttp2_session_callbacks_set_on_header_callback(callbacks, cb_header)
            nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks, cb_data)
            nghttp2_session_callbacks_set_on_frame_recv_callback(callbacks, cb_frame)
            nghttp2_session_callbacks_set_on_stream_close_callback(callbacks, cb_close)
            # `on_data` gives a stream's window back itself, so that a stream can be paused.
            nghttp2_option_set_no_auto_window_update(option, 1)
            nghttp2_option_set_max_send_header_block_length(option, 1 << 20)
            if nghttp2_session_client_new2(&self.session, callbacks, <void *> self, option):
                raise MemoryError
        finally:
            nghttp2_session_callbacks_del(callbacks)
            nghttp2_option_del(option)
        settings[0] = nghttp2_settings_entry(NGHTTP2_SETTINGS_ENABLE_PUSH, 0)
        settings[1] = nghttp2_settings_entry(NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, STREAM_WINDOW)
        nghttp2_submit_settings(self.session, NGHTTP2_FLAG_NONE, settings, 2)
        nghttp2_session_set_local_window_size(self.session, NGHTTP2_FLAG_NONE, 0, CONN_WINDOW)

    def __dealloc__(self):
        nghttp2_session_del(self.session)
        kv_buf_free(&self.scratch)

    def __len__(self) -> int:
        """Returns the number of open calls."""
        return len(self.open_calls)

    def start(self, bytes path not None, waiter, bytes body, tuple metadata) -> GrpcCall | None:
        """Starts a unary call, or a stream if `body` is None.

        `metadata` alternates names and values. Returns None if no more calls are accepted.
        """
        cdef GrpcCall call = GrpcCall.__new__(GrpcCall)
        cdef nghttp2_nv[HEADERS_MAX] headers
        cdef size_t n = FIXED_HEADERS
        cdef int i
        assert len(metadata) <= 2 * (HEADERS_MAX - FIXED_HEADERS)
        headers[0] = header_field(b":method", b"POST")
        headers[1] = header_field(b":scheme", self.scheme)
        # nghttp2 must copy the path and the metadata, which may be freed before they are sent.
        headers[2] = header_field(b":path", path, NGHTTP2_NV_FLAG_NO_COPY_NAME)
        headers[3] = header_field(b":authority", self.authority)
        headers[4] = header_field(b"content-type", b"application/grpc")
        headers[5] = header_field(b"te", b"trailers")
        for i in range(0, len(metadata), 2):
            headers[n] = header_field(metadata[i], metadata[i + 1], NGHTTP2_NV_FLAG_NONE)
            n += 1
        if not call.submit(self, waiter, body, headers, n):
            self.draining = True  # the stream ids are used up, or the server sent GOAWAY
            return None
        self.open_calls.add(call)
        return call

    def next_output(self) -> bytes:
        """Returns the next bytes to write, about 256 KiB at most, or b"" if there are none."""
        cdef const uint8_t *p
        cdef ssize_t n
        kv_buf_trim(&self.scratch, 4 * OUTPUT_BYTES)
        while self.scratch.n < OUTPUT_BYTES:
            n = nghttp2_session_mem_send(self.session, &p)
            if n <= 0:
                break
            kv_put_bytes(&self.scratch, p, n)
            self.unprobed_bytes += n
            if 0 < self.probe_bytes <= self.unprobed_bytes:
                self.probe()
        if self.scratch.err:
            raise MemoryError
        return PyBytes_FromStringAndSize(<char *> self.scratch.p, self.scratch.n)

    def receive(self, const uint8_t[::1] data not None) -> list:
        """Parses received bytes and returns their events. Errors: ValueError if not HTTP/2."""
        if not self.got_settings and data.shape[0] >= 12 and memcmp(&data[0], b"HTTP/1.", 7) == 0:
            status = parse_status(&data[9], 3)  # as in "HTTP/1.1 502"
            raise ValueError(f"{HTTP_STATUS} {status}, and not in HTTP/2")
        cdef ssize_t used = nghttp2_session_mem_recv(self.session, &data[0], data.shape[0])
        if self.error is not None:
            error = self.error
            self.error = None
            raise error
        if used < 0:
            raise ValueError((<bytes> nghttp2_strerror(<int> used)).decode())
        return self.take_events()

    def end(self, bytes reason not None) -> list:
        """Ends all open calls after the connection is lost, and returns their events."""
        cdef GrpcCall call
        for call in list(self.open_calls):
            call.report(LOST if call.headers_sent else UNPROCESSED, reason)
            call.detach()
        return self.take_events()

    cpdef list take_events(self):
        """Returns the events that no other method has returned yet."""
        cdef list events = self.events
        self.events = []
        return events

    cpdef probe(self):
        """Queues an empty SETTINGS frame, which the server acknowledges at once.

        A PING would do the same, but gRPC servers disconnect a client that pings every second.
        """
        self.unprobed_bytes = 0
        nghttp2_submit_settings(self.session, NGHTTP2_FLAG_NONE, NULL, 0)
