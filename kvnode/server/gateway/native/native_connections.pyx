# distutils: language = c++
"""The connections of native clients: their table, their credit, and sending their responses.

This is the response writer of the native protocol; `native_requests` reads its requests. A
connection is a routing id of the ROUTER socket. Its responses are batched into one message per
turn. The socket belongs to pyzmq, whose libzmq functions are called by address
(`net/zeromq/zmq_library`). It is not thread-safe.

A connection's number is its index in the table, and is reused. Its reuse count rises each time, so
that a late response never reaches the next client. A connection ends with ERROR or GOODBYE, but its
socket (`native_sockets`) stays open, and the client's next message starts a new one.

Invariants:
  1. A connection whose unanswered requests have more bytes than its credit is closed.
  2. A RequestHandle holds the connection's number and reuse count, and the client's request id.
  3. A large response keeps its reservation until it has left libzmq. Other unread responses are
     charged to the client's account, where further requests then wait. A client with too many
     waiting requests is disconnected.
  4. A routing id is never reused, and no client can choose one (net/zeromq/router). So a login
     belongs to one TCP connection.
  5. No message exceeds PIECE_BYTES and a header. libzmq delivers only whole messages, so a client
     couldn't tell a long one on a slow link from a dead gateway.

docs/reference/protocol.md specifies the messages.
"""

from functools import partial

from libc.errno cimport EAGAIN, EINTR, ENOMEM
from libc.stdint cimport uintptr_t
from libc.string cimport memcpy, memmove, memset
from libcpp.algorithm cimport swap

from kvnode._core.bytes.buf cimport (
    kv_buf_free,
    kv_buf_grow,
    kv_buf_init,
    kv_buf_trim,
    kv_load_u32,
    kv_slice,
    kv_store_u32,
)
from kvnode._core.codec.envelope cimport STATE_EXECUTED, STATE_REFUSED, STATE_REPEATED
from kvnode._core.shared.codes cimport (
    CODE_APPLIED,
    CODE_OK,
    CODE_REMOVED,
    CODE_STOPPED,
    CODE_TIMEOUT,
    USER_NOBODY,
)
from kvnode._core.shared.meters cimport Counter
from kvnode.net.native_messages cimport (
    RESPONSE_BYTES,
    RESPONSE_EXECUTED,
    RESPONSE_FINAL,
    RESPONSE_REPEATED,
    HEADER_BYTES,
    HELLO_MS,
    OP_RESPONSES,
    OP_ERROR,
    OP_HELLO_OK,
    OP_LEAVING,
    OP_PIECE,
    PIECE_BYTES,
    SILENT_MS,
    write_response,
    write_header,
)
from kvnode.net.zeromq.zmq_functions cimport ZMQ_DONTWAIT_, ZMQ_SNDMORE_, ZMQ_SRCFD_, zmq_load
from kvnode.server.gateway.memory.accounts cimport NODE_ACCOUNT, REFUSE, client_of

from kvnode._core.shared import metrics, refusals
from kvnode.base.codes import STATUS
from kvnode.base.connections.authors import NO_CLIENT, author_of

cdef enum:
    CHARGE_BYTES = 16384  # a larger batch is charged before the end of the turn
    COUNTED_BYTES = 4096  # less output in libzmq is not charged, which saves a turn to refund it
    OUT_KEEP_BYTES = 65536
    # These two are multiples of the accounts' `write_room`, which is usually 256 KiB.
    STREAMS_WRITES = 4  # a connection's streams pause above this much unsent output
    QUEUED_WRITES = 6  # in libzmq per connection
    ORPHANED_BYTES_MAX = 1048576  # that may stay in libzmq after a connection has ended
    REFUSED_PART = 4  # refusals can't wait, so a client may leave this many times its limit unread
    FAULTS_MAX = 100  # a client is disconnected after this many errors
    IDENT_BYTES = 5  # a zero byte and the routing id
    KINDS = 256
    NO_KIND = 0

cdef Counter HANDLED = metrics.NATIVE_HANDLED
cdef Counter SENT_BYTES = metrics.NATIVE_SENT_BYTES
cdef size_t[KINDS] first_series = [metrics.native_series(kind) for kind in range(KINDS)]


cdef int count_handled(uint8_t kind, Code code) except -1:
    cdef size_t status = 0 if code == CODE_OK else STATUS[code][0]
    HANDLED.add(1, first_series[kind] + status)
    return 0


cdef inline Code native_code(Code code) noexcept:
    """Native clients retry after STOPPED, but not after REMOVED."""
    return CODE_STOPPED if code == CODE_REMOVED else code


cdef void pop_long(ClientConnection *conn) noexcept:
    conn.long_bytes -= conn.long_out.front().n
    conn.long_sent = 0
    kv_buf_free(&conn.long_out.front())
    conn.long_out.pop_front()


cdef void free_buffers(ClientConnection *conn) noexcept:
    kv_buf_free(&conn.out)
    kv_buf_free(&conn.long_in)
    while not conn.long_out.empty():
        pop_long(conn)


cdef class NativeConnections(ResponseWriter):
    """`functions` maps the names of libzmq's functions to their addresses. `socket` is the address
    of a bound ROUTER socket (pyzmq's `underlying`)."""

    def __cinit__(self, functions, uintptr_t socket, NativeSockets sockets not None):
        zmq_load(&self.zmq, functions)
        self.sock = <void *> socket
        self.sockets = sockets
        self.socket_of = []
        self.holder_of = []
        self.login_of = []
        self.events = []
        self.reports = RequestReports()

    def __dealloc__(self):
        cdef ClientConnection *conn
        for conn in self.conns:
            free_buffers(conn)
            del conn

    def check(self) -> None:
        """Asserts invariants 1 and 3, and that the lists match the connections. For tests."""
        cdef ClientConnection *conn
        unused = {conn.number for conn in self.unused}
        active = {conn.number for conn in self.active}
        assert self.by_routing_id.size() + self.unused.size() == self.conns.size()
        for conn in self.conns:
            assert in_use(conn) == (conn.number not in unused)
            assert conn.active == (conn.number in active)
            if not in_use(conn):
                assert conn.streams == conn.long_in.n == conn.long_bytes == 0
                continue
            assert self.by_routing_id.at(conn.routing_id) == conn
            assert (<AccountHolder> self.holder_of[conn.number]).account == conn.account
            assert conn.inflight <= conn.credit
            assert 0 <= conn.charged <= conn.account.out_bytes
            assert conn.long_sent <= conn.long_bytes
            if conn.responses or conn.long_bytes:
                assert conn.active, "no flush will send these responses"

    cdef NativeSocket sender_of(self, zmq_msg *ident, zmq_msg *body):
        """Returns the socket that a message came from, or None if its client is gone."""
        assert self.zmq.size(ident) == IDENT_BYTES  # invariant 4
        cdef uint32_t routing_id = kv_load_u32(<const uint8_t *> self.zmq.data(ident) + 1)
        return self.sockets.by_routing_id.get(routing_id) or self.sockets.identify(
            routing_id, self.zmq.get(body, ZMQ_SRCFD_), self.zmq.gets(body, b"Identity")
        )

    cdef ClientConnection *conn_of(self, NativeSocket socket) except NULL:
        """Returns the connection of a socket, creating it if necessary."""
        cdef ClientConnection *conn
        cdef uint32_t routing_id = socket.routing_id
        if self.by_routing_id.count(routing_id):
            return self.by_routing_id[routing_id]
        if self.unused.empty():
            conn = new ClientConnection()
            conn.number = <uint32_t> self.conns.size()
            self.conns.push_back(conn)
            self.socket_of.append(None)
            self.holder_of.append(None)
            self.login_of.append(None)
        else:
            conn = self.unused.back()
            self.unused.pop_back()
        # A reused connection keeps `active`, because it may still be in that list.
        conn.phase = AWAITING_HELLO
        conn.blocked = False
        holder = AccountHolder(self.accounts, partial(self.evict, conn.number))
        holder.set_peer(socket.peer, author_of(socket.peer))
        holder.watch_for_stalls(socket.holder)
        socket.attach_requests(holder)
        self.holder_of[conn.number] = holder
        self.socket_of[conn.number] = socket
        conn.account = holder.account
        conn.account.is_ordered = True
        conn.user = USER_NOBODY
        conn.routing_id = routing_id
        conn.reuse_count += 1
        # This tells a rate limit to keep the writes of this connection in order.
        conn.account.client.pipeline = key_of(conn)
        conn.inflight = 0
        conn.held = 0
        conn.responses = 0
        self.by_routing_id[routing_id] = conn
        socket.call_when_closed(partial(self._on_socket_closed, conn.number, conn.reuse_count))
        return conn

    cdef ClientConnection *find(self, uint32_t number, uint32_t reuse_count) noexcept:
        cdef ClientConnection *conn = self.conns[number]
        return conn if in_use(conn) and conn.reuse_count == reuse_count else NULL

    # --- responses ------------------------------------------------------------------------------

    cdef bint alive(self, const RequestHandle *ref) noexcept:
        return self.find(ref.conn, ref.reuse_count) != NULL

    cdef int64_t queued_bytes(self, ClientConnection *conn) noexcept:
        """Returns the bytes that libzmq holds for the client, or 0 if they are few."""
        cdef int64_t queued = (<NativeSocket> self.socket_of[conn.number]).queued_bytes()
        return queued if queued >= COUNTED_BYTES else 0

    cdef bint charge(self, ClientConnection *conn) noexcept:
        """Charges the unsent responses to the account. Returns whether libzmq holds any."""
        cdef int64_t queued = self.queued_bytes(conn)
        cdef int64_t unsent = conn.out.n + conn.long_bytes + queued
        if unsent or conn.charged or conn.covered_bytes:
            self.set_charge(conn, unsent)
        return queued > 0

    cdef void set_charge(self, ClientConnection *conn, int64_t unsent) noexcept:
        """Frees the reservations of the responses that have left, and charges what none covers."""
        cdef int64_t sent = (<NativeSocket> self.socket_of[conn.number]).output.message_bytes
        while not conn.covered.empty() and (unsent == 0 or conn.covered.front().end <= sent):
            conn.covered_bytes -= conn.covered.front().reservation.size
            self.accounts.pools.release(&conn.covered.front().reservation)
            conn.covered.pop_front()
        cdef int64_t uncovered = max(unsent - conn.covered_bytes, 0)
        self.accounts.count_out(conn.account, uncovered - conn.charged)
        conn.charged = uncovered

    cdef int cover(self, const RequestHandle *ref, Reservation *reservation) except -1:
        cdef ClientConnection *conn = self.find(ref.conn, ref.reuse_count)
        if conn == NULL or reservation.owner == NULL:
            return ResponseWriter.cover(self, ref, reservation)
        cdef int64_t start = (<NativeSocket> self.socket_of[conn.number]).sent_bytes
        start += conn.long_bytes - conn.long_sent + conn.out.n
        self.accounts.pools.set_awaited(reservation, True)
        conn.covered.push_back(CoveredResponse(reservation[0], start + reservation.size))
        conn.covered_bytes += reservation.size
        memset(reservation, 0, sizeof(Reservation))
        return 0

    cdef uint8_t *add_response(
        self, ClientConnection *conn, uint32_t id, Code code, int state, size_t n
    ) except NULL:
        """Appends a response to the batch and returns where to write its n bytes."""
        if conn.responses == 0:
            conn.out.n = 0
            kv_buf_grow(&conn.out, HEADER_BYTES)  # filled in by send_responses
        cdef uint8_t *dst = kv_buf_grow(&conn.out, RESPONSE_BYTES + n)
        if dst == NULL:
            raise MemoryError
        write_response(dst, id, native_code(code), state, n)
        conn.responses += 1
        self.activate(conn)
        return dst + RESPONSE_BYTES

    cdef void activate(self, ClientConnection *conn) noexcept:
        """Makes the next `flush` send its responses, and charge its output."""
        if not conn.active:
            conn.active = True
            self.active.push_back(conn)

    cdef int count_response(self, ClientConnection *conn, int kind, Code code, size_t n) except -1:
        count_handled(kind, code)
        if code != CODE_OK:
            refusals.report_if_limit(code)
            self.accounts.load.count_error(&conn.account.client, conn.user)
        self.accounts.use_turn_budget(conn.account, n)
        return self.accounts.load.count_response(&conn.account.client, conn.user, kind, n)

    cdef int respond(
        self, const RequestHandle *ref, Code code, int state, const uint8_t *p, size_t n
    ) except -1:
        cdef ClientConnection *conn = self.find(ref.conn, ref.reuse_count)
        if conn == NULL:
            return 0
        cdef int bits = RESPONSE_REPEATED if state == STATE_REPEATED else RESPONSE_EXECUTED
        if code != CODE_OK and code != CODE_APPLIED and state != STATE_REFUSED:
            bits |= RESPONSE_FINAL  # the applier has refused it, and stored that outcome
        cdef uint8_t *dst = self.add_response(conn, ref.id, code, bits, n)
        if n:
            memcpy(dst, p, n)
        self.count_response(conn, ref.kind, code, n)
        conn.inflight -= ref.size
        if conn.out.n >= CHARGE_BYTES:
            self.charge(conn)
            if conn.charged > REFUSED_PART * self.accounts.limits.client:
                self.disconnect_for(conn, refusals.NO_MEMORY)
        return 0

    cdef int respond_whole(self, const RequestHandle *ref, kv_buf *body) except -1:
        cdef ClientConnection *conn = self.find(ref.conn, ref.reuse_count)
        cdef size_t n = body.n
        if conn == NULL or n <= PIECE_BYTES:
            return ResponseWriter.respond_whole(self, ref, body)
        # A copy would double its memory. So the batch moves into its buffer, in front of it.
        cdef kv_buf *batch = self.open_response(ref)
        if kv_buf_grow(body, batch.n) == NULL:
            raise MemoryError
        memmove(body.p + batch.n, body.p, n)
        memcpy(body.p, batch.p, batch.n)
        swap(batch[0], body[0])
        self.close_response(ref, CODE_OK)
        self.queue_long(conn)
        return 0

    cdef int64_t stream_space(self, ClientConnection *conn) noexcept:
        """Returns the bytes that the connection's streams may send now. If <= 0, they must wait."""
        cdef int64_t unsent = conn.out.n + conn.long_bytes - conn.long_sent
        return STREAMS_WRITES * self.accounts.write_room() - unsent - self.queued_bytes(conn)

    def respond_to_request(
        self,
        uint32_t number,
        uint32_t reuse_count,
        uint32_t request_id,
        uint32_t size,
        int kind,
        Code code,
        bytes body=b"",
    ) -> None:
        """Answers a request that `take_events` returned."""
        cdef RequestHandle ref = self.handle(
            conn=number,
            reuse_count=reuse_count,
            id=request_id,
            size=size,
            account=NODE_ACCOUNT,
            user=USER_NOBODY,
        )
        ref.kind = kind
        if self.alive(&ref):
            self.holder_of[number].add(-event_cost(size))
        self.respond(&ref, code, STATE_REFUSED if code else STATE_EXECUTED, body, len(body))

    cdef kv_buf *open_response(self, const RequestHandle *ref) except NULL:
        cdef ClientConnection *conn = self.conns[ref.conn]
        self.add_response(conn, ref.id, CODE_OK, RESPONSE_EXECUTED, n=0)
        self.open_at = conn.out.n - RESPONSE_BYTES
        return &conn.out

    cdef int close_response(self, const RequestHandle *ref, Code code) except -1:
        cdef ClientConnection *conn = self.conns[ref.conn]
        cdef size_t body_at = self.open_at + RESPONSE_BYTES
        if code:
            conn.out.n = body_at
        write_response(
            conn.out.p + self.open_at, ref.id, code, RESPONSE_EXECUTED, conn.out.n - body_at
        )
        self.count_response(conn, ref.kind, code, conn.out.n - body_at)
        conn.inflight -= ref.size
        if conn.out.n >= CHARGE_BYTES:
            self.charge(conn)
        return 0

    cdef int undo_response(self, const RequestHandle *ref) except -1:
        cdef ClientConnection *conn = self.conns[ref.conn]
        conn.out.n = self.open_at
        conn.responses -= 1
        if conn.responses == 0:
            # A read that waits must not keep the buffer of its first step, which is not charged.
            kv_buf_trim(&conn.out, OUT_KEEP_BYTES)
        return 0

    cdef bint flush(self) except? True:
        """Sends the batches. Returns True if the socket refused one, or if requests or streams
        are waiting for libzmq to send earlier responses, which it does not report."""
        cdef vector[ClientConnection *] flushing
        cdef bint retry = False
        cdef bint is_queued
        flushing.swap(self.active)
        for conn in flushing:
            if in_use(conn) and (conn.responses or conn.long_bytes):
                if not conn.blocked:
                    conn.blocked_us = self.now_us
                conn.blocked = not self.send_responses(conn)
            # Sending drops the connection if its client is gone.
            if not in_use(conn):
                conn.active = False
                continue
            is_queued = self.charge(conn)
            # It stays active while libzmq holds its bytes, so that a later flush refunds them.
            conn.active = is_queued or conn.blocked
            if conn.active:
                self.active.push_back(conn)
                # Its streams, requests or long reads may be waiting for the refund.
                account = conn.account
                if conn.blocked or account.starved or account.waiting_count or account.read_bytes:
                    retry = True
                elif conn.covered_bytes:  # other clients may be waiting for it
                    socket = <NativeSocket> self.socket_of[conn.number]
                    socket.request_turn_on_output()
        return retry

    cdef bint send_frame(self, zmq_msg *message, int flags) noexcept:
        while self.zmq.send(message, self.sock, ZMQ_DONTWAIT_ | flags) < 0:
            if self.zmq.err() != EINTR:
                self.zmq.close(message)
                return False
        return True

    cdef bint send_ident(self, ClientConnection *conn) noexcept:
        cdef zmq_msg message
        self.sends += 1
        self.zmq.init_size(&message, IDENT_BYTES)  # so short a message allocates nothing
        cdef uint8_t *dst = <uint8_t *> self.zmq.data(&message)
        dst[0] = 0
        kv_store_u32(dst + 1, conn.routing_id)
        return self.send_frame(&message, ZMQ_SNDMORE_)

    cdef int send_message(
        self, ClientConnection *conn, int op, uint32_t count, const uint8_t *p, size_t n
    ) noexcept:
        """Sends a header and a copy of n bytes. Returns 0, EAGAIN if the client's queue in libzmq
        is full, ENOMEM, or another errno if the client is gone."""
        cdef zmq_msg message
        if self.zmq.init_size(&message, HEADER_BYTES + n) < 0:
            return ENOMEM
        cdef int error = 0
        memcpy(write_header(<uint8_t *> self.zmq.data(&message), op, count), p, n)
        if not self.send_ident(conn):
            error = self.zmq.err()
            self.zmq.close(&message)
        elif self.send_frame(&message, flags=0):
            SENT_BYTES.add(HEADER_BYTES + n)
            (<NativeSocket> self.socket_of[conn.number]).count_sent(HEADER_BYTES + n)
        else:
            error = self.zmq.err()
        return error

    cdef bint send_batch(
        self, ClientConnection *conn, int op, uint32_t count, const uint8_t *p, size_t n
    ) noexcept:
        """Sends responses. Returns False if a later turn must retry, or if the client is gone."""
        if self.queued_bytes(conn) > QUEUED_WRITES * self.accounts.write_room():
            return False
        cdef int error = self.send_message(conn, op, count, p, n)
        if error == 0:
            conn.blocked_us = self.now_us
        elif error != EAGAIN and error != ENOMEM:
            self.drop(conn)
        return error == 0

    cdef void queue_long(self, ClientConnection *conn) noexcept:
        """Moves a batch that is too large for one message (invariant 5) to `long_out`."""
        write_header(conn.out.p, OP_RESPONSES, conn.responses)
        conn.long_out.push_back(conn.out)
        conn.long_bytes += conn.out.n
        kv_buf_init(&conn.out)
        conn.responses = 0

    cdef bint send_pieces(self, ClientConnection *conn) noexcept:
        """Sends the rest of `long_out`. Returns False if the socket is full or the client gone."""
        while conn.long_bytes:
            message = conn.long_out.front()
            n = min(message.n - conn.long_sent, <size_t> PIECE_BYTES)
            if not self.send_batch(conn, OP_PIECE, message.n, message.p + conn.long_sent, n):
                return False
            conn.long_sent += n
            if conn.long_sent == message.n:
                pop_long(conn)
        return True

    cdef bint send_responses(self, ClientConnection *conn) noexcept:
        """Sends the batch. Returns False if the socket is full or the client is gone."""
        if conn.out.err:
            # An allocation has failed, so the batch is incomplete and can't be sent.
            self.drop(conn)
            return False
        # Finish the message that is partly sent, because later responses must not overtake it.
        if conn.long_bytes and not self.send_pieces(conn):
            return False
        if conn.responses and conn.out.n > PIECE_BYTES:
            self.queue_long(conn)
            return self.send_pieces(conn)
        if conn.responses:
            if not self.send_batch(
                conn,
                OP_RESPONSES,
                conn.responses,
                conn.out.p + HEADER_BYTES,
                conn.out.n - HEADER_BYTES,
            ):
                return False
        kv_buf_trim(&conn.out, OUT_KEEP_BYTES)
        conn.responses = 0
        return True

    cdef void send_plain(self, ClientConnection *conn, int op, bytes body) noexcept:
        """Sends a message without items at once. It is lost if that is not possible."""
        self.send_message(conn, op, 0, body, len(body))
        if self.queued_bytes(conn):
            self.activate(conn)

    # --- connections ----------------------------------------------------------------------------

    def on_hello(self, uint32_t number, uint32_t reuse_count, bytes name not None) -> tuple:
        """Records and returns a client's identity, even if its HELLO will be rejected."""
        cdef ClientConnection *conn = self.find(number, reuse_count)
        if conn == NULL:
            return NO_CLIENT
        holder = self.holder_of[number]
        socket = <NativeSocket> self.socket_of[number]
        holder.set_name(name)
        holder.count_as_client(socket.peer, is_connection=True)
        holder.count_read()
        socket.holder.end_if_idle = partial(self._end_if_idle, number, reuse_count, socket)
        return client_of(conn.account, USER_NOBODY)

    def _end_if_idle(self, uint32_t number, uint32_t reuse_count, NativeSocket socket) -> bool:
        cdef ClientConnection *conn = self.find(number, reuse_count)
        if conn != NULL and (conn.inflight or conn.streams or conn.active or conn.long_in.n):
            return False
        return socket.end_if_idle()

    def _on_socket_closed(self, uint32_t number, uint32_t reuse_count) -> None:
        if self.find(number, reuse_count) != NULL:
            self.drop(self.conns[number])

    def accept_hello(
        self,
        uint32_t number,
        uint32_t reuse_count,
        uint64_t session,
        uint32_t user,
        login,
        uint64_t credit,
        bytes body not None,
    ) -> None:
        """Accepts a HELLO and sends HELLO_OK with `body`. `credit` limits the connection's
        unanswered requests, in bytes. It acts as `user` until `login`, if it has one, expires."""
        cdef ClientConnection *conn = self.find(number, reuse_count)
        if conn != NULL:
            conn.phase = ACCEPTED
            conn.session = session
            conn.user = user
            self.login_of[number] = login
            self.accounts.load.learn_name(user)
            self.accounts.load.bind(&conn.account.client, user)
            conn.credit = credit
            (<NativeSocket> self.socket_of[number]).on_hello_accepted()
            self.send_plain(conn, OP_HELLO_OK, body)

    def reject(self, uint32_t number, uint32_t reuse_count, Code code, bytes text) -> None:
        """Closes a connection with an ERROR message."""
        cdef ClientConnection *conn = self.find(number, reuse_count)
        if conn != NULL:
            self.fail(conn, code, text)

    cdef int fail(self, ClientConnection *conn, Code code, bytes text) except -1:
        cdef NativeSocket socket = self.socket_of[conn.number]
        self.accounts.load.count_error(&conn.account.client, conn.user)
        count_handled(NO_KIND, code)
        self.reports.report(conn.account, conn.user, NO_KIND, kv_slice(NULL, 0), code)
        self.drop_with_error(conn, code, text)
        socket.count_fault()
        if socket.faults > FAULTS_MAX:
            socket.end_for("it has ignored too many errors")
        return 0

    cdef int drop_with_error(self, ClientConnection *conn, Code code, bytes text) except -1:
        self.send_plain(conn, OP_ERROR, int(native_code(code)).to_bytes(4, "little") + text)
        self.drop(conn)
        return 0

    cdef void drop(self, ClientConnection *conn) noexcept:
        """Forgets a connection. The client can send a new HELLO over the same TCP connection."""
        if not in_use(conn):
            return
        conn.phase = UNUSED
        self.by_routing_id.erase(conn.routing_id)
        self.unused.push_back(conn)
        free_buffers(conn)
        if conn.streams:
            conn.streams = 0
            self.ended.push_back(key_of(conn))  # NativeStreams.flush ends them
        self.set_charge(conn, unsent=0)
        cdef AccountHolder holder = self.holder_of[conn.number]
        if holder.added:  # Python may still handle some of its requests
            self.add_event(("closed", conn.number, conn.reuse_count))
        cdef NativeSocket socket = self.socket_of[conn.number]
        socket.count_pieces(0, 0)
        socket.charge_output(self.queued_bytes(conn))
        if self.queued_bytes(conn) > ORPHANED_BYTES_MAX:
            socket.end_for(refusals.NOT_READING)
        holder.close()

    cdef int disconnect_for(self, ClientConnection *conn, str reason) except -1:
        """Disconnects a client at a limit, and reports that."""
        refusals.report_ended_client(reason, self.remote(conn.number))
        self.disconnect(conn)
        return 0

    cdef void disconnect(self, ClientConnection *conn) noexcept:
        """Drops a connection and closes its socket, so that libzmq frees its buffers."""
        if in_use(conn):
            self.socket_of[conn.number].end()
        self.drop(conn)

    def is_open(self, uint32_t number, uint32_t reuse_count) -> bool:
        """Returns whether this connection can still get responses."""
        return self.find(number, reuse_count) != NULL

    def add_charge(self, uint32_t number, uint32_t reuse_count, int64_t n) -> bool:
        """Charges n bytes that Python holds for a connection, or refunds them if n is negative.

        Returns whether the connection is open and within its limit.
        """
        cdef ClientConnection *conn = self.find(number, reuse_count)
        if conn == NULL:
            return False
        self.holder_of[number].add(n)
        return self.accounts.for_request(conn.account) != REFUSE

    def remote(self, uint32_t number) -> str:
        """Returns the address of an open connection for the server log."""
        return self.holder_of[number].remote

    def peer(self, uint32_t number, uint32_t reuse_count):
        """Returns the client's address, or None if the connection is closed."""
        return self.socket_of[number].peer if self.is_open(number, reuse_count) else None

    def evict(self, uint32_t number) -> None:
        """Disconnects a client, because the gateway is out of memory."""
        self.disconnect(self.conns[number])

    def expire(self, uint64_t now_us) -> int:
        """Closes connections that have no HELLO after HELLO_MS, or have been silent or blocked for
        too long. Returns how many."""
        cdef size_t before = self.by_routing_id.size()
        cdef uint64_t timeout_us
        for conn in self.conns:
            if not in_use(conn):
                continue
            timeout_us = 1000 * (SILENT_MS if conn.phase == ACCEPTED else HELLO_MS)
            has_input = (<NativeSocket> self.socket_of[conn.number]).has_waiting_input()
            if has_input or conn.inflight or conn.long_bytes:
                conn.seen_us = now_us  # it waits for the gateway, so its silence doesn't count
            if conn.blocked and now_us > conn.blocked_us + 1000 * SILENT_MS:
                self.disconnect_for(conn, refusals.NOT_READING)
            elif now_us > conn.seen_us + timeout_us:
                # Without the error, a client that only reads a stream would never notice.
                if conn.phase == ACCEPTED:
                    self.drop_with_error(conn, CODE_TIMEOUT, b"silent for too long")
                else:
                    self.drop_with_error(conn, CODE_TIMEOUT, b"no HELLO could be accepted in time")
        return before - self.by_routing_id.size()

    def leave(self) -> None:
        """Notifies all clients that this gateway is about to exit."""
        for conn in self.conns:
            if conn.phase == ACCEPTED:
                self.send_plain(conn, OP_LEAVING, b"")

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return self.by_routing_id.size()

    @property
    def wants_turn(self) -> bool:
        """Whether events wait for `take_events`."""
        return bool(self.events)

    @property
    def needs_flush(self) -> bool:
        """Whether responses are waiting that the socket has not refused. For tests."""
        for conn in self.active:
            if in_use(conn) and conn.responses and not conn.blocked:
                return True
        return False

    cdef int add_event(self, tuple event) except -1:
        self.events.append(event)
        return 0

    def take_events(self) -> list:
        """Returns and clears the events that Python handles.

        Each is (name, number, reuse_count, *details). "hello" adds the message's body, and "closed"
        nothing. "request" adds its id, size, kind, body, ClientIdentity, and arrival in
        microseconds.
        """
        events, self.events = self.events, []
        return [
            event
            for event in events
            if event[0] == "closed" or not (<NativeSocket> self.socket_of[event[1]]).ended
        ]
