# distutils: language = c++
"""Streams of native clients: requests that get several responses, such as Watch.

Each stream is a local call (`http2.python_calls`) to the matching gRPC method, so it has the same
implementation, limits and admission as a gRPC call. `native_requests` passes in the client's
requests. When the streams are flushed, the call's messages become responses on the connection.

Invariants:
  1. A stream sends only while its connection has space (`NativeConnections.stream_space`) and its
     own window is open. Other output waits in its call, where it is bounded and delays no other
     stream.
  2. A message above PART_BYTES is sent in parts. Parts of different streams may interleave.
  3. Exactly one response, the last, has neither RESPONSE_MORE nor RESPONSE_PART.
  4. A watch may ask for progress although its client is above the memory limit, because a single
     revision can be larger. Further requests are then dropped until the stream has sent something.
"""

from libc.string cimport memcpy

from kvnode._core.codec.field_numbers cimport TAG_WATCH_PROGRESS_REQUEST
from kvnode._core.codec.native cimport RESPONSE_EXECUTED, RESPONSE_MORE, RESPONSE_PART, PART_BYTES
from kvnode._core.gateway.native_connections cimport key_of
from kvnode._core.http2.streams cimport Stream
from kvnode._core.shared.codes cimport CODE_CANCELLED, KIND_WATCH

from kvnode.base.codes import REQUESTS, code_of

# gRPC's prefix, and a request for progress
cdef bytes PROGRESS_MESSAGE = b"\0\0\0\0\2" + bytes([TAG_WATCH_PROGRESS_REQUEST, 0])


cdef class NativeStream(LocalClient):
    """One stream of a native connection."""

    cdef NativeStreams table
    cdef Conn *conn
    cdef uint64_t key  # of the connection
    cdef uint32_t id
    cdef bint is_watch
    cdef bint asked  # for progress, since the stream has last sent something
    cdef bint bounded  # the client set a window
    cdef int64_t window  # bytes that may still be sent
    cdef bint waiting  # in table.waiting

    cdef int open(self, NativeStreams table, Conn *conn, const Item *item) except -1:
        self.table = table
        self.conn = conn
        self.key = key_of(conn)
        self.id = item.id
        self.is_watch = item.kind == KIND_WATCH
        self.bounded = item.window != 0
        self.window = item.window
        table.open.setdefault(self.key, {})[self.id] = self
        conn.streams += 1
        cdef Stream *stream = self.start(table.streams, table.paths[item.kind], conn.account)
        if stream != NULL:
            stream.user = conn.user
            stream.has_token = True
            # A watch on a member without a leader would stall, and the client would not notice.
            stream.needs_leader = self.is_watch
            self.streams.open_call(stream)
        return 0

    cdef int drain(self, Stream *stream) except -1:
        cdef NativeConnections conns = self.table.conns
        cdef uint8_t *dst
        cdef size_t n
        if not self.conn.used or key_of(self.conn) != self.key:
            return 0  # the connection closed; the table's flush cleans up
        while stream.queued:
            if self.bounded and self.window <= 0 and self.left == 0:
                return 0  # the window applies only between messages
            if conns.stream_space(self.conn) <= 0:
                if not self.waiting:
                    self.waiting = True
                    self.table.waiting.setdefault(self.key, []).append(self)
                return 0
            n = self.next_chunk(stream, PART_BYTES)
            if n == 0 and self.left:
                break
            dst = conns.add_response(
                self.conn, self.id, 0, RESPONSE_MORE | (RESPONSE_PART if self.left else 0), n
            )
            self.streams.take_output(stream, dst, n)
            self.window -= n
            self.asked = False
        if stream.finished:
            code, detail = code_of(
                stream.status, stream.text.p[: stream.text.n].decode("utf-8", "replace")
            )
            self.finish(code, detail.encode())
        return 0

    cdef int finish(self, int code, bytes detail) except -1:
        """Sends the last response and removes the stream."""
        cdef uint8_t *dst = self.table.conns.add_response(
            self.conn, self.id, code, RESPONSE_EXECUTED, len(detail)
        )
        memcpy(dst, <char *> detail, len(detail))
        del self.table.open[self.key][self.id]
        self.conn.streams -= 1
        if self.conn.streams == 0:
            del self.table.open[self.key]
            self.table.waiting.pop(self.key, None)
        return self.release()


cdef class NativeStreams(ResponseWriter):
    """The streams of all connections. It is a ResponseWriter only so that it gets flushed."""

    def __cinit__(self, PythonStreams streams not None, NativeConnections conns not None):
        self.streams = streams
        self.conns = conns
        self.paths = {int(k): row.rpc.encode() for k, row in REQUESTS.items() if row.streams}
        self.open = {}
        self.waiting = {}

    cdef object find(self, Conn *conn, uint32_t id):
        return self.open[key_of(conn)].get(id) if conn.streams else None

    cdef int take(self, Conn *conn, const Item *item, const uint8_t *p) except -1:
        cdef NativeStream stream = self.find(conn, item.id)
        cdef bint asks_progress = (
            stream is not None
            and stream.is_watch
            and item.size == 2
            and p[:2] == PROGRESS_MESSAGE[-2:]
        )
        if stream is None:
            stream = NativeStream()
            stream.open(self, conn, item)
        cdef Stream *s = self.streams.find(stream.call)
        if s == NULL:
            return 0  # its last response is about to be sent
        if asks_progress:  # invariant 4
            if stream.asked and self.streams.accounts.over_limit(s.account):
                return 0
            stream.asked = True
            return self.streams.feed(s, PROGRESS_MESSAGE, len(PROGRESS_MESSAGE))
        stream.feed(s, p, item.size)
        if not s.finished and not s.route.client_streams:
            self.streams.half_close(s)
        return 0

    cdef int widen(self, Conn *conn, uint32_t id, uint32_t n) except -1:
        cdef NativeStream stream = self.find(conn, id)
        if stream is not None:
            stream.window += n
            if stream.window > 0:
                stream.wake()
        return 0

    cdef bint cancel(self, Conn *conn, uint32_t id) except -1:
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
                    stream.waiting = False
                    stream.wake()
        return True
