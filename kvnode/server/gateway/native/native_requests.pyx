# distutils: language = c++
"""Reads the ZeroMQ messages of native clients and dispatches their requests.

`drain` validates each message on the ROUTER socket. Key-value requests go to `dispatcher` and
streams to `native_streams`. Rare messages (HELLO, administration) become events for Python.
`native_connections` sends the responses.

Two limits bound the memory for a connection. Its credit limits the bytes of its unanswered
requests. The client is told that number, and loses the connection if it sends more. Its account
counts the bytes that the gateway holds for it, including responses (memory/accounts). An
`AccountHolder` adds bytes to an account, and subtracts them again.

`drain` always empties the ROUTER, so that libzmq holds nothing for long. But one message can hold a
million items, and other clients must not wait for all of them. So after QUEUE_WORK units of work
(shared/work), the rest waits among the unhandled messages of its socket (`native_sockets`). In an
overload, all messages do. The sockets with unhandled messages take turns.

A rate limit holds single requests back, so pings and keep-alives overtake them.

RECEIVING is a heartbeat from the gateway. Unlike a PONG, it never makes a client resend its
unanswered requests. A message that is too long to send at once arrives as several PIECEs.

docs/reference/protocol.md specifies the messages.
"""

from functools import partial
from weakref import WeakValueDictionary

from libc.errno cimport EINTR
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_free,
    kv_buf_init,
    kv_load_u32,
    kv_put_bytes,
    kv_slice,
)
from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.kind_properties cimport is_known_kind, is_write, needs_login
from kvnode._core.shared.meters cimport Counter, meter_now_ns
from kvnode._core.shared.work cimport (
    BYTES_PER_WORK,
    DECODED_PER_WORK,
    QUEUE_WORK,
    WORK_PYTHON,
    WORK_REQUEST,
    count_work,
    work_done,
)
from kvnode.net.native_messages cimport (
    HEADER_BYTES,
    ITEM_BYTES,
    OP_CANCEL,
    OP_GOODBYE,
    OP_HELLO,
    OP_PING,
    OP_PONG,
    OP_PROOF,
    OP_REQUESTS,
    PIECE_BYTES,
    PING_BYTES,
    OP_TAKEN,
    OP_UNKNOWN,
    OP_PIECE,
    OP_RECEIVING,
    NativeHeader,
    Item,
    read_header,
)
from kvnode.net.zeromq.zmq_functions cimport ZMQ_DONTWAIT_, zmq_msg
from kvnode.server.gateway.context.request_handle cimport RequestHandle, SessionPosition
from kvnode.server.gateway.dispatch.dispatcher cimport Dispatcher
from kvnode.server.gateway.memory.accounts cimport REFUSE, client_of
from kvnode.server.gateway.native.native_connections cimport (
    ACCEPTED,
    ClientConnection,
    NativeConnections,
    event_cost,
    in_use,
    key_of,
)
from kvnode.server.gateway.native.native_sockets cimport NativeSocket
from kvnode.server.gateway.native.native_streams cimport NativeStreams

from kvnode._core.shared import connection_errors, metrics
from kvnode._core.shared.refusals import NO_MEMORY

cdef enum:
    WORK_MESSAGE = 64  # besides the work for its requests
    SOCKET_WORK_MIN = 1024  # the least share of a socket, however many have unhandled messages
    HELD_BYTES = 1024  # the cost of a request that waits for a rate limit, besides its bytes
    CHECK_ITEMS = 1024  # memory is checked after this many items of a message
    RECEIVING_US = 100000  # the shortest time between two RECEIVING messages
    COSTLY_BYTES = 262144  # open requests of this size are too costly to resend on a guess
    CHEAP_BYTES = 1024  # a client with less may resend it, whatever the others have open

cdef Counter RECEIVED_BYTES = metrics.NATIVE_RECEIVED_BYTES


cdef inline bint is_too_large(int opcode, size_t body_bytes) noexcept:
    if opcode == OP_HELLO:
        return body_bytes > PIECE_BYTES
    return opcode == OP_PING and body_bytes > PING_BYTES


cdef inline bint is_truncated(int opcode, size_t body_bytes) noexcept:
    if opcode == OP_CANCEL:
        return body_bytes < 4  # u32 id
    return opcode == OP_TAKEN and body_bytes < 8  # u32 id, u32 bytes


cdef inline int need_on_arrival(int kind) noexcept nogil:
    """Returns the NEED_* for a request's first check. NEED_WATCH admits a client without login."""
    if is_known_kind(kind):
        return NEED_KEYS if needs_login(kind) else NEED_WATCH
    # An unknown kind is always refused. This only selects the refusal's code.
    return NEED_KEYS if kind < KIND_STATUS else NEED_WATCH


cdef inline bint is_stream(int kind) noexcept nogil:
    return kind in (KIND_WATCH, KIND_RANGE_STREAM, KIND_SNAPSHOT)


cdef class HeldRequest:
    """A request that waits for a rate limit."""

    cdef RequestHandle ref
    cdef Item item
    cdef SessionPosition position
    cdef bytes body  # None once it has been started or cancelled
    cdef object __weakref__


cdef class RemainingItems:
    """The rest of a REQUESTS message. It takes that message's place among the unhandled."""

    cdef uint64_t key  # of its connection
    cdef NativeHeader header  # its `count` is the number of items left
    cdef bytes items
    cdef size_t at  # of the next item

    def __len__(self):
        return len(self.items)


cdef class NativeRequests:
    """Turns the messages on the socket of `conns` into requests.

    `leader()` returns 0 unless this member works and has a leader. `is_moving()` returns whether
    the open writes have made progress lately.
    """

    cdef:
        uint64_t sends_when_drained  # `conns.sends` before the last `drain`
        NativeConnections conns
        Dispatcher dispatcher
        NativeStreams streams
        uint64_t max_request_bytes
        object leader, is_moving
        dict ready_sockets  # as keys, the NativeSockets that have one; the first is next
        object held_reads  # the HeldRequests that can be cancelled, by (key_of, id)

    def __cinit__(
        self,
        NativeConnections conns not None,
        NativeStreams streams not None,
        Dispatcher dispatcher not None,
        *,
        max_request_bytes,
        leader,
        is_moving,
    ):
        self.conns = conns
        self.streams = streams
        self.dispatcher = dispatcher
        self.max_request_bytes = max_request_bytes
        self.leader = leader
        self.is_moving = is_moving
        self.ready_sockets = {}
        self.held_reads = WeakValueDictionary()

    cdef bint should_wait(self, int64_t size) except -1:
        """Returns whether a client should not resend its `size` bytes of pending requests.

        They may be crossing a slow link between members, where copies would only add to the queue.
        """
        if size < CHEAP_BYTES or not self.leader():
            return False
        if size >= COSTLY_BYTES:
            return True
        # `held_bytes` lacks the writes that wait for the write window.
        has_held_writes = self.dispatcher.scheduler.held_clients > 0
        is_congested = has_held_writes or self.dispatcher.scheduler.held_bytes() >= COSTLY_BYTES
        return is_congested and self.is_moving()

    @property
    def wants_turn(self) -> bool:
        """Whether `drain` may have something to do.

        ZeroMQ's descriptor signals new input only once, and a send can consume that signal. So the
        socket must be read again after each send, even if it was empty before.
        """
        if self.ready_sockets or self.conns.sockets.due:
            return True
        return self.sends_when_drained != self.conns.sends

    def reassure_writers(self) -> None:
        """Sends RECEIVING to the clients that should wait, whether their requests are read or not.

        Call it while no PING is answered. Otherwise the clients would assume a dead member.
        """
        cdef NativeConnections connections = self.conns
        cdef NativeSocket socket
        cdef int64_t size
        for conn in connections.conns:
            if conn.phase == ACCEPTED:
                socket = connections.socket_of[conn.number]
                size = conn.inflight + conn.long_in.n + socket.unhandled_bytes
                # Nobody knows how much a client has sent whose connection is not read.
                if self.should_wait(COSTLY_BYTES if socket.is_waiting() else size):
                    connections.send_plain(conn, OP_RECEIVING, b"")

    def drain(self, uint64_t now_us, bint may_handle=True) -> int:
        """Empties the ROUTER, and handles a share of the messages if `may_handle`.

        Returns 0 if nothing has happened that needs a turn. Otherwise the requests are now in the
        scheduler, the read queue or `conns.take_events()`.
        """
        cdef NativeConnections connections = self.conns
        cdef zmq_msg ident, body
        connections.start_reading(now_us)
        self.sends_when_drained = connections.sends
        cdef int count = self.serve_ready_sockets() if may_handle and self.ready_sockets else 0
        cdef uint64_t until = work_done() + QUEUE_WORK if may_handle else 0
        connections.zmq.init(&ident)
        connections.zmq.init(&body)
        while self.receive(&ident):
            self.receive(&body)  # the ROUTER puts the routing id before the client's frames
            count += self.on_frames(connections.sender_of(&ident, &body), &body, until)
        connections.zmq.close(&ident)
        connections.zmq.close(&body)
        return count + connections.sockets.on_router_empty()

    cdef bint receive(self, zmq_msg *frame) noexcept:
        """Returns False if the ROUTER is empty. libzmq delivers only whole messages."""
        while self.conns.zmq.recv(frame, self.conns.sock, ZMQ_DONTWAIT_) < 0:
            if self.conns.zmq.err() != EINTR:
                return False
        return True

    cdef int on_frames(self, NativeSocket socket, zmq_msg *frame, uint64_t until) except -1:
        """Receives the rest of a message. Returns 1 if it was handled, and 0 if it was not."""
        cdef NativeConnections connections = self.conns
        cdef size_t size = connections.zmq.size(frame)
        cdef bint is_multipart = connections.zmq.more(frame)
        RECEIVED_BYTES.add(size)
        while True:
            if socket is not None:
                socket.on_delivered(connections.zmq.size(frame))
            if not connections.zmq.more(frame):
                break
            self.receive(frame)
        if socket is None or socket.ended:
            return 0
        if is_multipart:
            self.refuse_multipart(connections.conn_of(socket), first_bytes=size)
            return 1
        cdef const uint8_t *p = <const uint8_t *> connections.zmq.data(frame)
        # A message must not overtake the unhandled messages of its socket.
        if len(socket.unhandled) or work_done() >= until:
            self.postpone(socket, p[:size])
            return 0
        if (rest := self.handle(socket, p, size, work_done() + QUEUE_WORK)) is not None:
            self.postpone(socket, rest)
        return 1

    cdef int refuse_multipart(self, ClientConnection *conn, size_t first_bytes) except -1:
        if first_bytes:
            return self.conns.fail(conn, CODE_MALFORMED, b"a message must be exactly one frame")
        # A REQ socket discards the ERROR, because the ROUTER can't send an empty frame first.
        connection_errors.log.warning("a native client must use a DEALER socket, not REQ")
        return self.conns.fail(
            conn,
            CODE_MALFORMED,
            b"a message must be exactly one frame: use a DEALER socket, "
            b"not REQ, and send no empty frame first",
        )

    cdef int postpone(self, NativeSocket socket, message) except -1:
        self.ready_sockets[socket] = None
        return socket.push_unhandled(message)

    cdef int serve_ready_sockets(self) except -1:
        """Gives equal shares of QUEUE_WORK to the next sockets. Returns how many it has served."""
        cdef uint64_t share = max(QUEUE_WORK // len(self.ready_sockets), SOCKET_WORK_MIN)
        cdef uint64_t until = work_done() + QUEUE_WORK
        cdef int count = 0
        cdef NativeSocket socket
        while self.ready_sockets and work_done() < until:
            socket = next(iter(self.ready_sockets))
            del self.ready_sockets[socket]
            self.serve_unhandled(socket, min(work_done() + share, until))
            if socket.unhandled:
                self.ready_sockets[socket] = None
            count += 1
        return count

    cdef int serve_unhandled(self, NativeSocket socket, uint64_t until) except -1:
        cdef RemainingItems rest
        while socket.unhandled and work_done() < until:
            message = socket.unhandled[0]
            if type(message) is bytes:
                rest = self.handle(socket, <bytes> message, len(message), until)
            else:
                rest = self.resume(message, until)
            socket.replace_first(rest)
        return 0

    cdef RemainingItems handle(
        self, NativeSocket socket, const uint8_t *p, size_t n, uint64_t until
    ):
        """Handles a message. Returns the items that are left when the work reaches `until`."""
        cdef ClientConnection *conn = self.conns.conn_of(socket)
        conn.seen_us = self.conns.now_us
        conn.account.input_delay = socket.delay
        try:
            return self.on_message(conn, p, n, until)
        except Exception as error:
            self.on_bug(conn, error)
            return None
        finally:
            count_work(WORK_MESSAGE + n // BYTES_PER_WORK)

    cdef RemainingItems resume(self, RemainingItems rest, uint64_t until):
        """The same for the rest of a message, which ends with its connection."""
        cdef ClientConnection *conn = self.conns.find(<uint32_t> rest.key, rest.key >> 32)
        try:
            if conn != NULL and self.take_items(
                conn, &rest.header, rest.items, len(rest.items), &rest.at, until
            ):
                return rest
        except Exception as error:
            self.on_bug(conn, error)
        return None

    cdef int on_bug(self, ClientConnection *conn, error) except -1:
        """An unexpected error ends only this client's connection, not the gateway."""
        connection_errors.report(error)
        self.conns.disconnect(conn)
        return 0

    cdef RemainingItems on_message(
        self, ClientConnection *conn, const uint8_t *p, size_t n, uint64_t until
    ):
        cdef NativeConnections connections = self.conns
        cdef const NativeHeader *header = read_header(p, n)
        if header == NULL:
            connections.fail(
                conn,
                CODE_MALFORMED,
                b"a message must start with the 32-byte header, whose first bytes are KVN1",
            )
            return None
        p += HEADER_BYTES
        n -= HEADER_BYTES
        if is_too_large(header.opcode, n):
            connections.fail(conn, CODE_MALFORMED, b"a HELLO or PING is too large")
        elif header.opcode == OP_HELLO and connections.accounts.exhausted:
            connections.fail(conn, CODE_TOO_MANY_REQUESTS, b"the gateway is out of memory")
        elif header.opcode == OP_HELLO:
            count_work(WORK_PYTHON)
            connections.add_event(("hello", conn.number, conn.reuse_count, p[:n]))
        elif header.opcode == OP_PROOF:
            # Under CURVE, only the holder of the server's key could read the client's routing id.
            socket = <NativeSocket> connections.socket_of[conn.number]
            connections.send_plain(conn, OP_PROOF, socket.announced_id)
        elif conn.phase != ACCEPTED:
            connections.fail(conn, CODE_MALFORMED, b"the first message must be HELLO")
        elif header.opcode == OP_REQUESTS:
            return self.on_requests(conn, header, p, n, until)
        elif header.opcode == OP_PIECE:
            if self.add_piece(conn, header.count, p, n):
                return self.on_last_piece(conn, until)
        elif header.opcode == OP_PING:
            # A client concludes that a request is lost if later PINGs are answered before it.
            # RECEIVING shows that the gateway is alive, and does not make the client resend.
            # A long read may be waiting for memory, so it counts as costly.
            if conn.held or self.should_wait(
                <uint64_t> COSTLY_BYTES if conn.account.read_bytes else conn.inflight
            ):
                connections.send_plain(conn, OP_RECEIVING, b"")
            elif not conn.blocked:  # a PONG must not overtake responses
                connections.send_plain(conn, OP_PONG, p[:n])
        elif header.opcode == OP_GOODBYE:
            connections.drop(conn)
        elif is_truncated(header.opcode, n):
            connections.fail(conn, CODE_MALFORMED, b"message is truncated")
        elif header.opcode == OP_TAKEN:
            # The client has consumed bytes of a stream, which may now send that many more.
            self.streams.widen(conn, kv_load_u32(p), kv_load_u32(p + 4))
        elif header.opcode == OP_CANCEL:
            self.on_cancel(conn, kv_load_u32(p))
        else:
            connections.send_plain(conn, OP_UNKNOWN, int(header.opcode).to_bytes(4, "little"))
        return None

    cdef int on_cancel(self, ClientConnection *conn, uint32_t id) except -1:
        cdef HeldRequest held = self.held_reads.get((key_of(conn), id)) if conn.held else None
        if held is not None and held.body is not None:
            self.take_held(conn, held)
            self.conns.refuse(&held.ref, CODE_CANCELLED)
        elif not self.streams.cancel(conn, id):
            self.dispatcher.reads.longs.cancel(self.conns.number, conn.number, conn.reuse_count, id)
        return 0

    cdef bint add_piece(
        self, ClientConnection *conn, uint32_t size, const uint8_t *p, size_t n
    ) except -1:
        """Collects n more bytes of a message of `size` bytes. Returns whether it is whole."""
        cdef NativeConnections connections = self.conns
        if conn.long_in.n == 0:
            conn.long_in_size = size
        cdef bint fits_message = size == conn.long_in_size and conn.long_in.n + n <= size
        if not fits_message or size > conn.credit + HEADER_BYTES:
            return connections.fail(
                conn,
                CODE_MALFORMED,
                b"the count of a PIECE must be the length of the "
                b"whole message, which must fit into the credit",
            )
        connections.accounts.maybe_measure()  # a small piece can make the whole buffer move
        kv_put_bytes(&conn.long_in, p, n)
        if conn.long_in.err:
            raise MemoryError
        (<NativeSocket> connections.socket_of[conn.number]).count_pieces(conn.long_in.n, size)
        # On a slow link, the whole message takes long. Show the client that its pieces arrive.
        if connections.now_us > conn.receiving_us + RECEIVING_US:
            conn.receiving_us = connections.now_us
            connections.send_plain(conn, OP_RECEIVING, b"")
        return conn.long_in.n == size

    cdef RemainingItems on_last_piece(self, ClientConnection *conn, uint64_t until):
        cdef kv_buf whole = conn.long_in  # it must outlive a connection that is dropped
        kv_buf_init(&conn.long_in)
        (<NativeSocket> self.conns.socket_of[conn.number]).count_pieces(0, 0)
        cdef const NativeHeader *header = read_header(whole.p, whole.n)
        try:
            if header == NULL or header.opcode != OP_REQUESTS:
                self.conns.fail(conn, CODE_MALFORMED, b"pieces must add up to a REQUESTS message")
                return None
            return self.on_requests(
                conn, header, whole.p + HEADER_BYTES, whole.n - HEADER_BYTES, until
            )
        finally:
            kv_buf_free(&whole)

    cdef RemainingItems on_requests(
        self,
        ClientConnection *conn,
        const NativeHeader *header,
        const uint8_t *p,
        size_t n,
        uint64_t until,
    ):
        cdef size_t at = 0
        cdef NativeHeader left = header[0]
        # Session 0 means that these requests use no session.
        if header.session != 0 and header.session != conn.session:
            self.conns.fail(
                conn, CODE_OUTCOME_UNKNOWN, b"not the session of this connection's HELLO"
            )
            return None
        if not self.take_items(conn, &left, p, n, &at, until):
            return None
        cdef RemainingItems rest = RemainingItems()
        rest.key = key_of(conn)
        rest.header = left
        rest.items = p[at:n]
        return rest

    cdef bint take_items(
        self,
        ClientConnection *conn,
        NativeHeader *header,
        const uint8_t *p,
        size_t n,
        size_t *position,
        uint64_t until,
    ) except -1:
        """Takes items from *position on. Returns True if header.count more must wait for a turn.

        `connections.fail` drops the connection and returns 0, so nothing waits after an error.
        """
        cdef NativeConnections connections = self.conns
        cdef size_t at = position[0]
        cdef uint32_t i
        cdef const Item *item
        login = connections.login_of[conn.number]
        if login is not None and login.has_expired():
            conn.user = USER_INVALID  # admission then refuses the requests that need a login
        for i in range(header.count):
            if work_done() >= until:
                header.count -= i
                position[0] = at
                return True
            if i % CHECK_ITEMS == CHECK_ITEMS - 1:
                connections.accounts.maybe_measure()
                if connections.accounts.exhausted:
                    return connections.fail(
                        conn, CODE_TOO_MANY_REQUESTS, b"the gateway is out of memory"
                    )
            if n - at < ITEM_BYTES:
                return connections.fail(conn, CODE_MALFORMED, b"item header is truncated")
            item = <const Item *> (p + at)
            at += ITEM_BYTES
            if n - at < item.size:
                return connections.fail(conn, CODE_MALFORMED, b"item body is truncated")
            conn.inflight += item.size + ITEM_BYTES
            if conn.inflight > conn.credit:
                return connections.fail(conn, CODE_TOO_MANY_REQUESTS, b"credit exceeded")
            count_work(WORK_REQUEST + item.size // DECODED_PER_WORK)
            self.on_item(
                conn, item, SessionPosition(header.session, item.sequence, header.lowest), p + at
            )
            if not in_use(conn):
                return False  # it was disconnected at its memory limit
            at += item.size
        if connections.accounts.for_read(conn.account) == REFUSE:
            # Too many of the client's requests wait in its account (invariant 3 of
            # native_connections).
            connections.disconnect_for(conn, NO_MEMORY)
        elif at != n:
            connections.fail(conn, CODE_MALFORMED, b"bytes after the last item")
        return False

    cdef int on_item(
        self, ClientConnection *conn, const Item *item, SessionPosition position, const uint8_t *p
    ) except -1:
        cdef RequestHandle ref = self.conns.handle(
            conn=conn.number,
            reuse_count=conn.reuse_count,
            id=item.id,
            size=item.size + ITEM_BYTES,
            account=conn.account.number,
            user=conn.user,
        )
        ref.arrived_us = self.conns.now_us
        ref.kind = item.kind
        # A stream runs as a local gRPC call, so grpc/call_input applies the rate limit to it.
        if is_stream(item.kind) or self.conns.accounts.load.try_start(
            &conn.account.client, conn.user, item.kind, kv_slice(p, item.size)
        ):
            return self.start_item(conn, &ref, item, &position, p)
        # The client is over its rate limit. The request is copied, because it outlives the message.
        cdef HeldRequest held = HeldRequest()
        held.ref = ref
        held.item = item[0]
        held.position = position
        held.body = p[: item.size]
        return self.hold(conn, held)

    cdef int hold(self, ClientConnection *conn, HeldRequest held) except -1:
        count_work(WORK_PYTHON)
        if not self.conns.accounts.load.hold(
            &conn.account.client,
            held.item.kind,
            slice_of(held.body),
            resume=partial(self.resume_held, held),
            is_wanted=partial(self.is_wanted, held),
            refuse=partial(self.refuse_held, held),
            must_fit=False,
        ):
            return self.refuse(&held.ref, held.body, CODE_RATE_LIMITED)
        conn.held += 1
        self.conns.holder_of[conn.number].add(HELD_BYTES + len(held.body))
        if held.item.kind == KIND_RANGE:
            self.held_reads[key_of(conn), held.item.id] = held
        return 0

    cdef bytes take_held(self, ClientConnection *conn, HeldRequest held):
        body, held.body = held.body, None
        conn.held -= 1
        self.conns.holder_of[conn.number].add(-HELD_BYTES - len(body))
        return body

    def is_wanted(self, HeldRequest held not None) -> bool:
        return held.body is not None and self.conns.alive(&held.ref)

    def refuse_held(self, HeldRequest held not None) -> None:
        """Refuses a request that `is_wanted`, but has reached its deadline."""
        cdef ClientConnection *conn = self.conns.find(held.ref.conn, held.ref.reuse_count)
        cdef bytes body = self.take_held(conn, held)
        self.refuse(&held.ref, body, CODE_RATE_LIMITED)

    def resume_held(self, HeldRequest held not None) -> None:
        """Starts a request that `is_wanted`."""
        cdef ClientConnection *conn = self.conns.find(held.ref.conn, held.ref.reuse_count)
        cdef bytes body = self.take_held(conn, held)
        held.ref.arrived_us = meter_now_ns() // 1000  # the wait is not the node's slowness
        self.start_item(conn, &held.ref, &held.item, &held.position, body)

    cdef int start_item(
        self,
        ClientConnection *conn,
        const RequestHandle *ref,
        const Item *item,
        const SessionPosition *position,
        const uint8_t *p,
    ) except -1:
        if not is_stream(item.kind):
            self.conns.accounts.load.count_request(
                &conn.account.client, ref.user, item.kind, kv_slice(p, item.size)
            )
        # native/admin.py makes stricter checks for administration.
        cdef Code code = self.dispatcher.admission.admit(ref.user, need_on_arrival(item.kind))
        if code:
            return self.refuse(ref, p, code)
        if position.sequence != 0 and (position.session == 0 or not is_write(item.kind)):
            # The sender expects exactly-once execution, which this request would not get.
            return self.conns.refuse(
                ref,
                CODE_MALFORMED,
                b"only a write in a session may have a sequence number: nothing was executed",
            )
        code = self.dispatcher.take(ref, item.kind, position, p, item.size)
        if code != CODE_UNKNOWN_KIND:  # it is a key-value request
            return self.refuse(ref, p, code) if code else 0
        if is_stream(item.kind):
            conn.inflight -= ref.size  # streams have their own limits and use no credit
            return self.streams.take(conn, item, p)
        return self.pass_to_python(conn, ref[0], item, p)

    cdef int refuse(self, const RequestHandle *ref, const uint8_t *p, Code code) except -1:
        """Refuses the request whose body is at p, before it has started."""
        cdef kv_slice body = kv_slice(p, ref.size - ITEM_BYTES)
        self.dispatcher.writers.slow.note_refusal(ref, ref.kind, body, code)
        return self.conns.refuse(ref, code)

    cdef int pass_to_python(
        self, ClientConnection *conn, RequestHandle ref, const Item *item, const uint8_t *p
    ) except -1:
        if item.size > self.max_request_bytes:
            return self.refuse(&ref, p, CODE_REQUEST_TOO_LARGE)
        # It may change users or members. The write scheduler checks the key-value requests.
        is_overdue = conn.account.input_delay > self.conns.sockets.delay_max
        if is_overdue and item.kind != KIND_LEASE_KEEP_ALIVE:
            return self.refuse(&ref, p, CODE_TIMEOUT)
        if self.conns.accounts.for_request(conn.account) == REFUSE:
            self.conns.disconnect_for(conn, NO_MEMORY)
            return 0
        # `NativeConnections.respond_to_request` refunds this charge.
        self.conns.holder_of[conn.number].add(event_cost(ref.size))
        self.conns.add_event(
            (
                "request",
                conn.number,
                conn.reuse_count,
                ref.id,
                ref.size,
                item.kind,
                p[: item.size],
                client_of(conn.account, ref.user),
                ref.arrived_us,
            )
        )
        return 0
