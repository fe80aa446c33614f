# distutils: language = c++
"""Streams of native clients: requests that get several responses, such as Watch.

Each stream is a local call (grpc/python_calls) to the matching gRPC method, so it has the same
implementation, limits and admission as a gRPC call. When the streams are flushed, the call's
messages become responses on the connection.

Invariants:
  1. A stream sends only while its connection has space (`NativeConnections.stream_space`) and its
     flow-control window is open. Other output waits in its call, where it is bounded and delays no
     other stream.
  2. A message above PART_BYTES is sent in parts. Parts of different streams may interleave.
  3. Exactly one response, the last, has neither RESPONSE_MORE nor RESPONSE_PART.
"""

from libc.string cimport memcpy

from kvnode._core.shared.codes cimport CODE_CANCELLED, CODE_OK, KIND_WATCH, Code
from kvnode.net.native_messages cimport RESPONSE_EXECUTED, RESPONSE_MORE, RESPONSE_PART, PART_BYTES
from kvnode.server.gateway.grpc.stream_state cimport Stream, has_finished
from kvnode.server.gateway.native.native_connections cimport in_use, key_of

from kvnode.base.codes import REQUESTS, code_of


cdef class NativeStream(LocalClient):
    """One stream of a native connection."""

    is_native = True

    cdef NativeStreams table
    cdef ClientConnection *conn
    cdef uint64_t key  # of the connection
    cdef uint32_t id
    cdef bint bounded  # the client set a flow-control window
    cdef int64_t window  # bytes that may still be sent
    cdef bint waiting  # in table.waiting

    cdef int open(self, NativeStreams table, ClientConnection *conn, const Item *item) except -1:
        self.table = table
        self.conn = conn
        self.key = key_of(conn)
        self.id = item.id
        self.bounded = item.window != 0
        self.window = item.window
        table.add(conn, self.id, self)
        cdef Stream *stream = self.start(table.streams, table.paths[item.kind], conn.account)
        if stream != NULL:
            stream.user = conn.user
            stream.has_token = True
            # A watch on a member without a leader would stall, and the client would not notice.
            stream.needs_leader = item.kind == KIND_WATCH
            self.streams.open_call(stream)
        return 0

    cdef int send(self, const uint8_t *p, size_t n) except -1:
        """Passes a request message to the method."""
        cdef Stream *stream = self.streams.find(self.call)
        if stream == NULL:
            return 0  # its last response is about to be sent
        self.feed(stream, p, n)
        if not has_finished(stream) and not stream.route.client_streams:
            self.streams.call_input.half_close(stream)
        return 0

    cdef int widen(self, uint32_t n) except -1:
        self.window += n
        return self.wake() if self.window > 0 else 0

    cdef int on_space(self) except -1:
        self.waiting = False
        return self.wake()

    cdef int drain(self, Stream *stream) except -1:
        cdef NativeConnections conns = self.table.conns
        cdef uint8_t *dst
        cdef size_t n
        if not in_use(self.conn) or key_of(self.conn) != self.key:
            return 0  # the connection closed; the table's flush cleans up
        while stream.queued:
            if self.bounded and self.window <= 0 and self.left == 0:
                return 0  # the window applies only between messages
            if conns.stream_space(self.conn) <= 0:
                if not self.waiting:
                    self.waiting = True
                    self.table.wait_for_space(self.conn, self)
                return 0
            n = self.next_chunk(stream, PART_BYTES)
            if n == 0 and self.left:
                # `left` counts the bytes of the current message that are still to be sent. Here
                # only the message's length prefix was queued, so there is no part to send yet.
                break
            dst = conns.add_response(
                self.conn, self.id, CODE_OK, RESPONSE_MORE | (RESPONSE_PART if self.left else 0), n
            )
            self.streams.take_output(stream, dst, n)
            self.window -= n  # a message that has begun may make it negative
        if has_finished(stream):
            code, detail = code_of(
                stream.status, stream.text.p[: stream.text.n].decode("utf-8", "replace")
            )
            self.finish(code, detail.encode())
        return 0

    cdef int finish(self, Code code, bytes detail) except -1:
        """Sends the last response and removes the stream."""
        cdef uint8_t *dst = self.table.conns.add_response(
            self.conn, self.id, code, RESPONSE_EXECUTED, len(detail)
        )
        memcpy(dst, <char *> detail, len(detail))
        self.table.remove(self.conn, self.id)
        return self.release()


cdef class NativeStreams(ResponseWriter):
    """The streams of all connections. It is a ResponseWriter only so that it gets flushed."""

    def __cinit__(self, InProcessStreams streams not None, NativeConnections conns not None):
        self.streams = streams
        self.conns = conns
        self.paths = {int(kind): row.rpc.encode() for kind, row in REQUESTS.items() if row.streams}
        self.open = {}
        self.waiting = {}

    cdef object find(self, ClientConnection *conn, uint32_t id):
        return self.open[key_of(conn)].get(id) if conn.streams else None

    cdef int add(self, ClientConnection *conn, uint32_t id, LocalClient stream) except -1:
        self.open.setdefault(key_of(conn), {})[id] = stream
        conn.streams += 1
        return 0

    cdef int remove(self, ClientConnection *conn, uint32_t id) except -1:
        key = key_of(conn)
        del self.open[key][id]
        conn.streams -= 1
        if conn.streams == 0:
            del self.open[key]
            self.waiting.pop(key, None)
        return 0

    cdef int wait_for_space(self, ClientConnection *conn, LocalClient stream) except -1:
        self.waiting.setdefault(key_of(conn), []).append(stream)
        return 0

    cdef int take(self, ClientConnection *conn, const Item *item, const uint8_t *p) except -1:
        """Handles a request that opens or continues a stream."""
        cdef NativeStream stream = self.find(conn, item.id)
        if stream is None:
            stream = NativeStream()
            stream.open(self, conn, item)
        return stream.send(p, item.size)

    cdef int widen(self, ClientConnection *conn, uint32_t id, uint32_t n) except -1:
        """Adds n bytes, which the client has consumed, to a stream's flow-control window."""
        cdef NativeStream stream = self.find(conn, id)
        if stream is not None:
            stream.widen(n)
        return 0

    cdef bint cancel(self, ClientConnection *conn, uint32_t id) except -1:
        """Ends a stream at its client's request. Returns False if there is no such stream."""
        cdef NativeStream stream = self.find(conn, id)
        if stream is not None:
            stream.finish(CODE_CANCELLED, b"")
        return stream is not None

    cdef bint flush(self) except? True:
        """Ends the streams of closed connections and resumes those that have space again.

        Returns True while any stream waits for space, because libzmq does not report progress.
        """
        cdef NativeStream stream
        cdef uint64_t key
        for key in self.conns.ended:
            self.waiting.pop(key, None)
            for stream in self.open.pop(key, {}).values():
                stream.release()
        self.conns.ended.clear()
        if not self.waiting:
            return False
        for key in list(self.waiting):
            if self.conns.stream_space(self.conns.conns[<uint32_t> key]) > 0:
                for stream in self.waiting.pop(key):
                    stream.on_space()
        return True
