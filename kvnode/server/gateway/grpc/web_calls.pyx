# distutils: language = c++
"""Lets Python read and respond to HTTP/2 requests that are not gRPC calls.

`WebCalls` receives all such requests on connections created with `web`. They share streams, flow
control and memory limits with gRPC calls. http/http2 passes them to the application.

Invariants:
  1. The unread part of a request body stays in the stream and is charged to the client, like an
     incomplete message. Only `take` lets the client send more.
  2. A response body is sent like a long message of unknown length. An aborted response resets the
     stream, so no client mistakes it for a complete one.
"""

from libc.stdint cimport UINT64_MAX, int64_t, uint8_t

from kvnode.server.gateway.grpc.calls cimport GRPC_OK, CallHandle, MethodHandler
from kvnode.server.gateway.grpc.stream_state cimport CALL_RESET, Stream, metadata_of
from kvnode.server.gateway.grpc.streams cimport Streams
from kvnode.server.gateway.memory.accounts cimport author_of_account

from kvnode._core.shared import connection_errors

HOP_BY_HOP = frozenset((b"connection", b"keep-alive", b"transfer-encoding", b"upgrade"))
"""Headers that HTTP/2 forbids."""


cdef class WebCall:
    """One request. `on_change` is called when more of its body arrives, when the response has
    space again, and when the client goes away."""

    cdef WebCalls calls
    cdef Streams http2
    cdef CallHandle call
    cdef readonly str method
    cdef readonly bytes target  # path and query
    cdef readonly bytes name  # the user that the client's certificate names
    cdef readonly object peer  # the client's address
    cdef readonly object connection  # the AccountHolder of its connection
    cdef readonly bytes author  # of its writes (base/connections/authors)
    cdef readonly list headers  # [(name, value)], without pseudo-headers
    cdef readonly bint whole  # the whole body has arrived
    cdef readonly bint gone  # the stream was reset
    cdef public object on_change

    cdef int attach(self, WebCalls calls, Stream *stream) except -1:
        fields = metadata_of(stream)
        self.calls = calls
        self.http2 = calls.http2
        self.call = stream.call
        self.method = dict(fields).get(b":method", b"POST").decode("latin-1")
        self.target = dict(fields).get(b":path", b"")
        self.name = <bytes> stream.name
        self.peer = (<object> stream.conn).peer
        self.connection = (<object> stream.conn).holder
        self.author = author_of_account(stream.account)
        self.headers = [(name, value) for name, value in fields if not name.startswith(b":")]
        return 0

    cdef int on_body_end(self) except -1:
        self.whole = True
        return self.report_change()

    cdef int report_change(self) except -1:
        if self.on_change is not None:
            self.on_change()
        return 0

    def take(self, int64_t ahead_bytes=0) -> bytes:
        """Returns the part of the body that has arrived since the last call.

        The client may then send `ahead_bytes` more, besides the stream's window.
        """
        cdef Stream *stream = self.http2.find(self.call)
        if stream == NULL:
            return b""
        data = stream.input.p[:stream.input.n]
        self.http2.drop_input(stream)
        if not self.whole and stream.received + ahead_bytes > stream.granted:
            (<object> stream.conn).widen(stream.id, ahead_bytes)
        return data

    def start(self, int status, list headers not None) -> None:
        """Sends the response's status and its [(name, value)] headers.

        A status of 1xx is interim, so another call must follow.
        """
        cdef Stream *stream = self.http2.find(self.call)
        if stream != NULL:
            fields = [
                (key.lower(), value) for key, value in headers if key.lower() not in HOP_BY_HOP
            ]
            (<object> stream.conn).send_headers(stream.id, [(b":status", b"%d" % status), *fields])

    def listen(self, on_change) -> None:
        self.on_change = on_change

    def send_window(self) -> int:
        """Returns how many more bytes the response accepts. If <= 0, wait for on_change."""
        return self.http2.request_space(self.call)

    def write(self, bytes data not None) -> None:
        """Appends to the response body."""
        self.http2.add_long(self.call, data, len(data))

    def end(self) -> None:
        """Completes the response. on_change is not called again."""
        cdef Stream *stream = self.http2.find(self.call)
        if stream != NULL:
            # `long_left` counts the bytes that a long message still lacks. Unless it is 0, `finish`
            # takes the response for incomplete, and resets the stream (invariant 2).
            stream.long_left = 0
            self.calls.forget(self.call)
            self.http2.finish(self.call, GRPC_OK, b"")

    def abort(self) -> None:
        """Resets the stream, so that the client sees an error."""
        if self.http2.alive(self.call):
            self.reset()

    cdef int reset(self) except -1:
        cdef Stream *stream = self.http2.streams[self.call.number]
        self.calls.forget(self.call)
        self.gone = True
        return 0 if stream.phase == CALL_RESET else (<object> stream.conn).reset_stream(stream.id)


cdef class WebCalls(MethodHandler):
    """Calls `handler(WebCall)` whenever the headers of a request have arrived."""

    cdef Streams http2
    cdef object handler
    cdef dict open  # by stream number

    def __init__(self, Streams http2 not None, handler):
        http2.routes.add_web(self)
        self.http2 = http2
        self.handler = handler
        self.open = {}

    cdef int forget(self, CallHandle call) except -1:
        del self.open[call.number]
        return 0

    cdef int on_open(self, CallHandle call, int method) except -1:
        cdef Stream *stream = self.http2.find(call)
        cdef WebCall web_call = WebCall()
        web_call.attach(self, stream)
        stream.long_left = UINT64_MAX  # invariant 2
        self.open[call.number] = web_call
        try:
            self.handler(web_call)
        except Exception as error:
            connection_errors.report(error)
            web_call.abort()
        return 0

    cdef int on_message(self, CallHandle call, int method, const uint8_t *p, size_t n) except -1:
        """Reports that the stream has buffered another chunk of the body."""
        return (<WebCall> self.open[call.number]).report_change()

    cdef int on_half_close(self, CallHandle call, int method) except -1:
        return (<WebCall> self.open[call.number]).on_body_end()

    cdef int on_gone(self, CallHandle call, int method) except -1:
        """Handles a client that went away or exceeded its memory limit."""
        cdef WebCall web_call = self.open[call.number]
        web_call.reset()
        return web_call.report_change()

    cdef int on_space(self, CallHandle call, int method) except -1:
        return (<WebCall> self.open[call.number]).report_change()
