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

from kvnode._core.codec.native cimport RESPONSE_EXECUTED, RESPONSE_MORE, RESPONSE_PART, PART_BYTES
from kvnode._core.gateway.native_connections cimport key_of
from kvnode._core.http2.streams cimport Stream
from kvnode._core.shared.codes cimport CODE_CANCELLED, KIND_WATCH

from kvnode.base.codes import REQUESTS, code_of

cdef bytes PROGRESS_MESSAGE = b"\0\0\0\0\2\x1a\0"     # gRPC's prefix, and a request for progress


cdef class NativeStream(LocalClient):
    """One stream of a native connection."""

    cdef NativeStreams table
    cdef Conn *conn
    cdef uint64_t key          # of the connection
    cdef uint32_t id
    cdef bint is_watch
    cdef bint asked            # for progress, since the stream has last sent something
    cdef bint bounded          # the client set a window
    cdef int64_t window        # bytes that may still be sent
    cdef bint waiting          # in table.waiting

    cdef int open(self, NativeStreams table, Conn *c, const Item *item) except -1:
        self.table = table
        self.conn = c
        self.key = key_of(c)
        self.id = item.id
        self.is_watch = item.kind == KIND_WATCH
        self.bounded = item.window != 0
        self.window = item.window
        table.open.setdefault(self.key, {})[self.id] = self
        c.streams += 1
        cdef Stream *s = self.start(table.streams, table.paths[item.kind], c.account)
        if s != NULL:
            s.user = c.user
            s.has_token = True
            # A watch on a member without a leader would stall, and the client would not notice.
            s.needs_leader = self.is_watch
            self.streams.open_call(s)
        return 0

    cdef int drain(self, Stream *s) except -1:
        cdef NativeConnections conns = self.table.conns
        cdef uint8_t *d
        cdef size_t n
        if not self.conn.used or key_of(self.conn) != self.key:
            return 0                         # the connection closed; the table's flush cleans up
        while s.queued:
            if self.bounded and self.window <= 0 and self.left == 0:
                return 0                     # the window applies only between messages
            if conns.stream_space(self.conn) <= 0:
                if not self.waiting:
                    self.waiting = True
                    self.table.waiting.setdefault(self.key, []).append(self)
                return 0
            n = self.next_chunk(s, PART_BYTES)
            if n == 0 and self.left:
                break
            d = conns.add_response(self.conn, self.id, 0,
                                   RESPONSE_MORE | (RESPONSE_PART if self.left else 0), n)
            self.streams.take_output(s, d, n)
            self.window -= n
            self.asked = False
        if s.finished:
            code, detail = code_of(s.status, s.text.p[:s.text.n].decode("utf-8", "replace"))
            self.finish(code, detail.encode())
        return 0

    cdef int finish(self, int code, bytes detail) except -1:
        """Sends the last response and removes the stream."""
        cdef uint8_t *d = self.table.conns.add_response(
            self.conn, self.id, code, RESPONSE_EXECUTED, len(detail))
        memcpy(d, <char *> detail, len(detail))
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

    cdef object find(self, Conn *c, uint32_t id):
        return self.open[key_of(c)].get(id) if c.streams else None

    cdef int take(self, Conn *c, const Item *item, const uint8_t *p) except -1:
        cdef NativeStream r = self.find(c, item.id)
        cdef bint asks_progress = (r is not None and r.is_watch and item.size == 2
                                   and p[:2] == PROGRESS_MESSAGE[-2:])
        if r is None:
            r = NativeStream()
            r.open(self, c, item)
        cdef Stream *s = self.streams.find(r.call)
        if s == NULL:
            return 0                         # its last response is about to be sent
        if asks_progress:                    # invariant 4
            if r.asked and self.streams.accounts.over_limit(s.account):
                return 0
            r.asked = True
            return self.streams.feed(s, PROGRESS_MESSAGE, len(PROGRESS_MESSAGE))
        r.feed(s, p, item.size)
        if not s.finished and not s.route.client_streams:
            self.streams.half_close(s)
        return 0

    cdef int widen(self, Conn *c, uint32_t id, uint32_t n) except -1:
        cdef NativeStream r = self.find(c, id)
        if r is not None:
            r.window += n
            if r.window > 0:
                r.wake()
        return 0

    cdef bint cancel(self, Conn *c, uint32_t id) except -1:
        cdef NativeStream r = self.find(c, id)
        if r is not None:
            r.finish(CODE_CANCELLED, b"")
        return r is not None

    cdef bint flush(self) except? True:
        """Ends the streams of closed connections and resumes those that have space again.

        Returns True while any stream waits for space, because libzmq does not report progress.
        """
        cdef NativeStream r
        cdef uint64_t key
        for key in self.conns.ended:
            self.waiting.pop(key, None)
            for r in self.open.pop(key, {}).values():
                r.release()
        self.conns.ended.clear()
        if not self.waiting:
            return False
        for key in list(self.waiting):
            if self.conns.stream_space(self.conns.conns[<uint32_t> key]) > 0:
                for r in self.waiting.pop(key):
                    r.waiting = False
                    r.wake()
        return True
