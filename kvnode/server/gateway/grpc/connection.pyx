# distutils: language = c++
"""Schedules the reads and writes of a gateway's HTTP/2 connections.

This is the top layer of the gRPC server, above the protocol (`session`). It does no I/O itself.
`ports/listener` owns the sockets, and passes their bytes to a `Connection`. Each turn of the
gateway calls `Http2.flush`, which writes to the asyncio transports. It is not thread-safe.

CPU cost is counted in units of work (shared/work). QUEUE_WORK is the amount that all clients
together get from one kind of job in a turn.

Invariants:
  1. nghttp2 is never re-entered. Handler callbacks run inside it with `busy` set, which makes
     `flush` do nothing. The next flush writes their output.
  2. A flush writes at most about 256 KiB to a connection, and nothing while its transport is
     paused. The data ahead of a small response is therefore bounded by that amount, the transport's
     limit and the kernel's (TCP_NOTSENT_LOWAT, set by the listener).
  3. All memory held for a connection is charged to its account. Reading stops while its transport
     is paused and it uses half of its limit. Its cancellations are then not seen either, so its
     writes count as unattended (`Account.is_caller_visible`).
  4. The transport of a misbehaving client is closed LINGER_US after its GOAWAY, so that it can read
     the reason.
  5. All input together gets QUEUE_WORK between two flushes. Connections with input left over wait
     in `unread_connections`, and get equal shares of the next.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_free, kv_buf_trim, kv_slice
from kvnode._core.shared.work cimport QUEUE_WORK, work_done
from kvnode.net.nghttp2 cimport NGHTTP2_NO_ERROR
from kvnode.server.gateway.grpc.python_calls cimport InProcessStreams
from kvnode.server.gateway.grpc.session cimport Http2Session, SessionOwner
from kvnode.server.gateway.grpc.stream_state cimport CALL_RESET, CALL_UNUSED, NO_SLOT, Stream
from kvnode.server.gateway.memory.accounts cimport AccountHolder

from kvnode._core.shared import connection_errors
from kvnode.base.limits import CONNECTION_BYTES, TLS_CONNECTION_BYTES

cdef enum:
    READ_BYTES = 262144
    SHORT_READ_BYTES = 16384  # under memory pressure
    SCRATCH_KEEP = 1048576  # bytes; a larger write buffer is freed after the flush
    FLUSH_ROUNDS_MAX = 4
    READ_US = 2000  # a connection is read for this long, then the others
    LINGER_US = 1000000
    BACKLOG_US = 2000000  # after a pause, the input that has piled up is read within this time
    SWEEP_US = 400000  # between two checks of each connection's timers


cdef class Http2(InProcessStreams):
    """All HTTP/2 connections of a gateway."""

    cdef dict conns  # the open Connections, as keys
    cdef list dirty  # connections that may have output
    cdef list unread_connections  # connections with unread input; the first is next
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
    cdef uint64_t swept_us  # when the connections' timers were last checked
    cdef uint64_t flushes  # how many have begun; it identifies the current one

    def __cinit__(
        self,
        *,
        uint64_t max_streams=0xffffffff,
        uint32_t header_bytes_max=65536,
        uint64_t ping_min_us=500000,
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
        self.unread_connections = []
        self.dirty = []

    def __dealloc__(self):
        kv_buf_free(&self.scratch)

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self.conns)

    @property
    def idle(self) -> bool:
        """Whether no call is in progress and all output has left the transports.

        During a drain, a call may be in transit until its connection has had the final GOAWAY.
        Without that, its client could not know that the call never ran, and would not retry it.
        """
        if self.open_streams or self.dirty:
            return False
        if self.draining and not all([(<Connection> conn).goaway_sent for conn in self.conns]):
            return False
        return not any([conn.has_output() for conn in self.conns])

    @property
    def needs_flush(self) -> bool:
        """Whether input or output is waiting for `flush`. For tests."""
        return bool(
            self.touched.size() or self.unblocked.size() or self.dirty or self.unread_connections
        )

    def check(self) -> None:
        """Also asserts that the lists and flow-control windows match the connections. For tests."""
        cdef Connection conn
        super().check()
        for conn in self.conns:
            assert conn.dirty == (conn in self.dirty)
            assert (conn.unread is not None) == (conn in self.unread_connections)
            conn.session.check()

    def hold(self, bint on) -> None:
        """Stops or resumes reading from all connections. An overloaded gateway uses this."""
        self.accounts.set_overloaded(on)
        for conn in self.conns:
            (<Connection> conn).throttle()
            (<Connection> conn).maybe_start_queued()

    def attach(self, *, on_work, on_parked) -> None:
        """Sets the callbacks of the gateway that runs the turns.

        `on_parked` has a denied call checked again, once this member has caught up with the leader.
        """
        self.on_work = on_work
        self.call_input.on_parked = on_parked

    def drain(self) -> None:
        """Sends GOAWAY on every connection. Calls in progress continue."""
        self.draining = True
        for conn in self.conns:
            (<Connection> conn).start_shutdown()
        self.request_flush()

    def finish_drain(self) -> None:
        """Sends the final GOAWAY also to the clients that have not acknowledged the first."""
        for conn in self.conns:
            (<Connection> conn).finish_shutdown()
        self.request_flush()

    cpdef bint flush(self) except? True:
        """Writes queued output, also to calls from within this process, and calls on_space.

        Returns True if output is left for another flush, which has then been requested.
        """
        cdef bint unblocked = False
        if self.busy:
            return True
        self.busy = True
        self.flush_requested = False
        self.flushes += 1
        try:
            # Writing makes space, which a method may fill at once. The rounds are limited, so
            # that such a method can't keep the turn from ending.
            for _ in range(<int> FLUSH_ROUNDS_MAX):
                self.write_output()
                unblocked |= self.notify_space()
                if self.touched.empty():
                    break
        finally:
            self.busy = False
            kv_buf_trim(&self.scratch, SCRATCH_KEEP)
        # A new allowance of work begins, and the unread input gets it first (invariant 5).
        self.input_work = 0
        while self.unread_connections and self.input_work < QUEUE_WORK:
            (<Connection> self.unread_connections.pop(0)).resume_input()
        if unblocked:  # the method may need another turn
            self.request_flush()
        if self.touched.size() or self.dirty or self.unread_connections:
            self.request_flush()
            return True
        return False

    cdef int write_output(self) except -1:
        cdef vector[Stream *] touched
        touched.swap(self.touched)
        for stream in touched:
            stream.touched = False
            if stream.phase == CALL_UNUSED:
                continue
            if stream.conn == NULL:
                self.drain_local(stream)
            elif stream.phase != CALL_RESET:
                (<Connection> (<Http2Session> stream.conn).owner).submit(stream)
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
        if self.granted_watches:
            self.expire_grants(now)
        self.unblock_starved(is_timer=True)  # streams that wait for memory which others hold
        if now - self.swept_us >= SWEEP_US:
            self.swept_us = now
            for conn in list(self.conns):
                (<Connection> conn).check_timers(now)
            if self.dirty:
                self.request_flush()

    cdef int on_held(self, Stream *stream) except -1:
        """A rate limit delays this call. It gives up its slot, so that keep-alives can start.

        A connection's slots limit its open calls. While none is free, new ones wait (call_queue).
        """
        if stream.conn != NULL:
            (<Http2Session> stream.conn).queue.set_slot(stream, NO_SLOT)
        return 0

    cdef bint is_awaited(self, Stream *stream, int64_t n) noexcept:
        if stream.conn == NULL:
            return InProcessStreams.is_awaited(self, stream, n)
        return (<Http2Session> stream.conn).is_awaited(stream, n)

    # --- called by Connection ---------------------------------------------------------------------

    cdef int on_opened(self, Connection conn) except -1:
        self.conns[conn] = None
        return 0

    cdef int on_lost(self, Connection conn) except -1:
        del self.conns[conn]
        return self.request_flush()

    cdef int queue_output(self, Connection conn) except -1:
        self.dirty.append(conn)
        return 0

    cdef int queue_input(self, Connection conn) except -1:
        self.unread_connections.append(conn)
        return 0

    cdef void count_goaway(self) noexcept:
        self.goaways += 1

    cdef int write_now(self, Connection conn) except -1:
        """Writes a connection's control frames without a flush."""
        self.busy = True
        try:
            return conn.write_output()
        finally:
            self.busy = False

    cdef bint receive(self, Http2Session session, kv_slice *unread) except -1:
        """Calls `Http2Session.receive` with the connection's share of the work (invariant 5)."""
        cdef uint64_t before = work_done()
        if self.input_work >= QUEUE_WORK:
            # This turn's work is used up. All input stays in `unread`, and the caller queues it.
            return True
        cdef uint64_t share = QUEUE_WORK // (len(self.unread_connections) + 1)
        self.busy = self.reading = True
        try:
            return session.receive(unread, min(share, QUEUE_WORK - self.input_work))
        finally:
            self.busy = self.reading = False
            self.input_work += work_done() - before


cdef class Connection(SessionOwner):
    """One HTTP/2 connection, as an asyncio BufferedProtocol.

    With `web` it also serves requests that are not gRPC calls (web_calls). `name` is the user that
    the client's certificate names, `peer` is its address, and `author` is recorded with its writes.
    """

    cdef Http2 http2
    cdef Http2Session session
    cdef object transport
    cdef AccountHolder holder
    cdef bytes unread  # input that waits for a turn, or None
    cdef size_t unread_at  # the bytes before this have been processed
    cdef bint dirty  # in Http2.dirty
    cdef bint read_paused
    cdef bint goaway_sent  # the final GOAWAY of a shutdown
    cdef uint64_t full_flush  # the last flush in which it wrote as much as it may
    cdef uint64_t read_us  # when input last arrived
    cdef uint64_t reading_us  # spent on its input since the last flush
    cdef uint64_t unread_since_us  # since when it is not read because it doesn't read, or 0
    cdef uint64_t backlog_ends_us  # until when its input has that pause's age, or 0
    cdef uint64_t ping_sent_us  # when our unanswered ping was sent, or 0
    cdef uint64_t close_us  # when lingering ends, or 0

    def __cinit__(
        self,
        Http2 http2 not None,
        transport,
        bint web=False,
        bytes name not None=b"",
        peer=None,
        bytes author not None=b"",
    ):
        self.http2 = http2
        self.transport = transport
        self.read_us = http2.now()
        cost = TLS_CONNECTION_BYTES if web else CONNECTION_BYTES  # `web` is set exactly with TLS
        self.holder = AccountHolder(http2.accounts, transport.abort, cost, self.end_if_idle)
        self.holder.set_peer(peer, author)
        self.holder.count_as_client(peer, is_connection=True)
        self.holder.watch_for_stalls(transport)
        self.holder.account.is_caller_visible = True
        self.session = Http2Session(
            self,
            http2,
            self.holder,
            evict=transport.abort,
            web=web,
            name=name,
            peer=peer,
            max_streams=http2.max_streams,
            header_bytes_max=http2.header_bytes_max,
            ping_min_us=http2.ping_min_us,
        )
        http2.on_opened(self)
        self.throttle()
        if http2.draining:
            self.start_shutdown()
        self.request_write()

    # --- asyncio's protocol -----------------------------------------------------------------------

    def connection_made(self, transport) -> None:
        """Does nothing: the constructor has received the transport."""

    def get_buffer(self, size_hint):
        # Under memory pressure, only a connection that may finish a large message reads much.
        if self.http2.accounts.has_pressure() and not self.session.windows.large.reserved:
            return self.http2.short_buffer
        return self.http2.buffer

    def buffer_updated(self, size_t n):
        assert n <= READ_BYTES
        self.holder.traffic_bytes += n
        self.process_input(<const uint8_t *> <char *> self.http2.buffer, n, owner=None)

    def received(self, bytes data not None):
        """Processes bytes that were read before the protocol was known to be HTTP/2."""
        self.holder.traffic_bytes += len(data)
        self.process_input(data, len(data), owner=data)

    def eof_received(self):
        return False

    def pause_writing(self):
        self.write_paused = True
        self.charge_unsent()

    def resume_writing(self):
        if not self.session.is_closed():
            self.write_paused = False
            self.holder.set_buffered(0)
            self.throttle()
            self.request_write()

    def connection_lost(self, error):
        if self.session.is_closed():
            return
        assert not self.http2.busy
        self.session.close()
        self.holder.close()
        self.transport = None
        self.http2.on_lost(self)

    # --- input ------------------------------------------------------------------------------------

    cdef int process_input(self, const uint8_t *p, size_t n, bytes owner) except -1:
        """`owner` ends with these n bytes. It is None if they are in the shared buffer."""
        cdef Http2 http2 = self.http2
        assert not http2.busy
        if self.session.is_closed() or self.session.closing:
            return 0
        self.read_us = http2.now()
        # Any input shows that the client is alive, so it counts as the answer to a keep-alive ping.
        self.ping_sent_us = 0
        cdef kv_slice rest = kv_slice(p, n)
        # New input must not overtake unread input. In that case, all of it waits too.
        cdef bint failed = self.unread is None and not http2.receive(self.session, &rest)
        if failed:
            # The input is not HTTP/2, or nghttp2 is out of memory. No error can be sent.
            self.close()
            return http2.request_flush()
        if self.write_paused:
            self.charge_unsent()
        if rest.n:
            self.defer_input(owner or rest.p[:rest.n], rest.n)
        if n:  # starting queued calls must not keep the socket from being read
            self.reading_us += http2.now() - self.read_us
        http2.accounts.maybe_measure()
        self.throttle()
        if not self.needs_turn():
            http2.write_now(self)  # this may reset a stream, so the next line asks again
        return self.request_write() if self.needs_turn() else 0

    cdef bint needs_turn(self) noexcept:
        """False after input such as a ping, which grpc-go sends whenever it has received data."""
        return self.dirty or self.unread is not None or self.session.has_work_for_calls()

    cdef int defer_input(self, bytes data, size_t n) except -1:
        """Leaves the last n bytes of `data` for a later flush.

        It keeps all of `data` and an offset. With many connections, copying the rest in each turn
        took ten times as long as parsing a connection's share of it.
        """
        if self.unread is None:
            self.http2.queue_input(self)
            self.unread = data
            self.unread_at = len(data) - n
        else:
            self.unread += data  # none of it has been processed
        self.holder.add(len(data))
        return self.http2.request_flush()

    cdef int maybe_start_queued(self) except -1:
        if not self.session.closing and self.session.queue.is_ready():
            self.defer_input(b"", 0)  # queued calls start as input does, within the same share
        return 0

    cdef int resume_input(self) except -1:
        unread, self.unread = self.unread, None
        cdef const uint8_t *p = unread
        self.holder.add(-len(unread))
        try:
            self.process_input(p + self.unread_at, len(unread) - self.unread_at, owner=unread)
        except Exception as error:
            self.fail(error)
        return 0

    cpdef int throttle(self) except -1:
        """Pauses or resumes reading, for memory (invariant 3) or for fairness (invariant 5)."""
        if self.session.is_closed():
            return 0
        # grpc-go stops reading while it can't send its calls. If the gateway stopped reading too,
        # each would wait for the other. So a burst is read as long as there is room in `queue`,
        # where new calls wait unparsed while the connection has too many open ones (call_queue).
        cdef bint in_burst = not (self.session.queue.calls.empty() or self.session.queue.is_full())
        cdef bint is_not_reading = (
            self.write_paused and self.session.must_slow_down() and not in_burst
        )
        if is_not_reading != (self.unread_since_us != 0):
            self.set_not_reading(is_not_reading)
        cdef bint pause = (
            self.http2.accounts.overloaded
            or self.reading_us > READ_US
            or self.unread is not None
            or is_not_reading
        )
        if pause and not self.read_paused:
            self.transport.pause_reading()
        elif self.read_paused and not pause:
            self.transport.resume_reading()
        self.read_paused = pause
        return 0

    cdef void set_not_reading(self, bint is_not_reading) noexcept:
        """Times the pause of invariant 3. The writes in the socket have waited as long."""
        cdef uint64_t now = self.http2.now()
        self.holder.account.is_caller_visible = False
        if is_not_reading:
            self.unread_since_us = now
            self.backlog_ends_us = 0
        else:
            self.holder.account.input_delay += (now - self.unread_since_us) * 1e-6
            self.unread_since_us = 0
            self.backlog_ends_us = now + BACKLOG_US

    # --- output -----------------------------------------------------------------------------------

    cdef void charge_unsent(self) noexcept:
        """Charges for a paused transport: its last write, and the frames that wait for it."""
        self.holder.set_buffered(self.session.unsent_bytes())

    cdef int mark_dirty(self) except -1:
        if not self.dirty:
            self.dirty = True
            self.http2.queue_output(self)
        return 0

    cdef int request_write(self) except -1:
        self.mark_dirty()
        return self.http2.request_flush()

    def has_output(self):
        """Whether the transport still holds unsent bytes."""
        return self.write_paused or self.transport.get_write_buffer_size() > 0

    cdef int submit(self, Stream *stream) except -1:
        if self.session.submit(stream):
            self.mark_dirty()
        return 0

    cdef int write_output(self) except -1:
        """Writes pending frames (invariant 2). The connection stays dirty if there are more."""
        cdef kv_buf *out = &self.http2.scratch
        self.dirty = False
        self.reading_us = 0
        if self.read_paused:
            self.throttle()
        if self.session.is_closed() or self.write_paused:
            return 0
        if self.full_flush == self.http2.flushes:
            # An earlier round of this flush has written all that it may, so the rest waits.
            return self.mark_dirty()
        cdef size_t bytes_max = self.http2.accounts.write_room()
        cdef bint failed = not self.session.take_frames(out, bytes_max)
        if out.n:
            self.holder.traffic_bytes += out.n
            self.transport.write(out.p[:out.n])
        if failed:
            return self.close()
        self.maybe_start_queued()
        if out.n >= bytes_max:
            self.full_flush = self.http2.flushes
            self.mark_dirty()
        elif self.session.is_finished():
            self.close()
        return 0

    # --- closing ----------------------------------------------------------------------------------

    cdef int close(self) except -1:
        """Closes the transport, which then calls `connection_lost`."""
        self.session.ignore_input()
        self.close_us = 0
        self.transport.close()
        return 0

    def end_if_idle(self) -> bool:
        """Ends an unused connection. GOAWAY tells its client that a call in transit never ran."""
        if self.session.stream_count or self.dirty or self.http2.busy or self.has_output():
            return False
        if self.read_paused or self.http2.now() < self.read_us + LINGER_US:
            return False  # it is between two calls
        self.session.send_goaway(NGHTTP2_NO_ERROR, b"")
        self.write_output()
        self.close()
        return True

    cdef int fail(self, error) except -1:
        """Reports an error of this connection and aborts it."""
        connection_errors.report(error)
        self.session.ignore_input()
        self.write_paused = True
        self.transport.abort()
        return 0

    cdef int on_disconnect(self) except -1:
        self.http2.count_goaway()
        self.close_us = self.http2.now() + LINGER_US  # invariant 4
        return 0

    cdef int start_shutdown(self) except -1:
        """Sends the first of two GOAWAYs and a ping. Calls are accepted until the ping's ACK."""
        self.session.send_shutdown_notice()
        self.close_us = self.http2.now() + LINGER_US
        return self.mark_dirty()

    cdef int on_ping_ack(self) except -1:
        return self.finish_shutdown() if self.http2.draining else 0

    cdef int finish_shutdown(self) except -1:
        if not self.goaway_sent:
            self.goaway_sent = True
            self.session.send_goaway(NGHTTP2_NO_ERROR, b"")
        return self.mark_dirty()

    cdef int check_timers(self, uint64_t now) except -1:
        if self.session.tick(now):
            self.mark_dirty()
        self.maybe_start_queued()
        if 0 < self.backlog_ends_us <= now:
            self.backlog_ends_us = 0
            self.holder.account.input_delay = 0
            self.holder.account.is_caller_visible = True
        if self.close_us and now >= self.close_us:
            # LINGER_US have passed since a disconnect (invariant 4), or since a shutdown began.
            self.close_us = 0
            if self.session.closing:
                self.transport.abort()  # close() would wait for the client to read
            else:
                self.finish_shutdown()  # even if the ping was never acknowledged
        elif self.http2.accounts.overloaded:
            self.ping_sent_us = 0  # the client's answer would not be read
        elif self.ping_sent_us:
            # A timeout of 0 turns this check off, and an interval of 0 turns the pings off.
            if 0 < self.http2.ping_timeout_us <= now - self.ping_sent_us:
                self.close()
        elif 0 < self.http2.ping_interval_us <= now - self.read_us:
            self.ping_sent_us = now
            self.session.send_ping()
            self.mark_dirty()
        return 0
