# distutils: language = c++
"""Reads the ZeroMQ messages of native clients and dispatches their requests.

server/gateway/native_port calls `drain`, which validates each message on the ROUTER socket.
Key-value requests go to `proposer` and streams to `native_streams`. Rare messages (HELLO,
administration) become events for Python. `native_connections` sends the responses.

One message can hold a million requests. After a share of the work, its rest waits in a backlog,
and so do the later messages of its connection. The connections with a backlog take turns.

docs/reference/protocol.md specifies the messages.
"""

from collections import deque

from libc.errno cimport EINTR
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.admission.memory_accounts cimport Holder, client_of
from kvnode._core.bytes.buf cimport kv_buf, kv_buf_free, kv_buf_init, kv_load_u32, kv_put_bytes
from kvnode._core.codec.native cimport (
    HEADER_BYTES, ITEM_BYTES, OP_CANCEL, OP_GOODBYE, OP_HELLO, OP_PING, OP_PONG, OP_REQUESTS,
    PIECE_BYTES, PING_BYTES, OP_TAKEN, OP_UNKNOWN, OP_PIECE, OP_RECEIVING, Header, Item,
    read_header,
)
from kvnode._core.gateway.native_connections cimport Conn, NativeConnections, event_cost, key_of
from kvnode._core.gateway.native_sockets cimport NativeSocket
from kvnode._core.gateway.native_streams cimport NativeStreams
from kvnode._core.gateway.proposer cimport Proposer, Origin, is_write
from kvnode._core.gateway.responses cimport RequestHandle
from kvnode._core.net.zmq_functions cimport ZMQ_DONTWAIT_, zmq_msg
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.work cimport (
    DECODED_PER_WORK, QUEUE_WORK, WORK_REQUEST, count_work, work_done,
)

from kvnode._core.shared import connection_errors, metrics

cdef enum:
    DRAIN_BYTES = 4194304
    MESSAGE_BYTES = 64         # the cost of a message in a backlog, besides its bytes
    CHECK_ITEMS = 1024         # memory is checked after this many items of a message
    RECEIVING_US = 100000      # the shortest time between two RECEIVING messages
    SPARED_BYTES = 65536       # this much of a long message is collected even without free memory
    COSTLY_BYTES = 262144      # open requests of this size are too costly to resend on a guess
    CHEAP_BYTES = 1024         # a client with less may resend it, whatever the others have open


cdef class Backlog:
    """The rest of a REQUESTS message, and the messages that have arrived after it.

    It has its own account, like the messages that wait in libzmq. In the connection's account, it
    would put a client that uses its whole credit over the limit.
    """

    cdef Header header         # its `count` is the number of items left
    cdef bytes items
    cdef size_t at
    cdef object later
    cdef Holder holder


cdef class NativeRequests:
    """Turns the messages on the socket of `conns` into requests.

    `leader()` returns 0 unless this member works and has a leader. `is_moving()` returns whether
    the open writes have made progress lately.
    """

    cdef:
        NativeConnections conns
        Proposer proposer
        NativeStreams streams
        uint64_t max_request
        object leader, is_moving
        dict backlogs          # by key_of; the first is next

    def __cinit__(self, NativeConnections conns not None, NativeStreams streams not None,
                  Proposer proposer not None, *, max_request_bytes, leader, is_moving):
        self.conns = conns
        self.streams = streams
        self.proposer = proposer
        self.max_request = max_request_bytes
        self.leader = leader
        self.is_moving = is_moving
        self.backlogs = {}

    cdef bint should_wait(self, int64_t size) except -1:
        """Returns whether a client should not resend its `size` bytes of pending requests.

        They may be crossing a slow link between members, where copies would only add to the queue.
        """
        if size < CHEAP_BYTES or not self.leader():
            return False
        return size >= COSTLY_BYTES or (
            self.proposer.held_bytes() >= COSTLY_BYTES and self.is_moving())

    def reassure_writers(self) -> None:
        """Sends RECEIVING to the clients that should wait, whether their requests are read or not.

        Call it while no PING is read. They would take the silence for a dead member, and resend.
        """
        cdef NativeConnections t = self.conns
        cdef NativeSocket s
        cdef int64_t unread
        for c in t.conns:
            if c.used and c.accepted:
                s = t.socket_of[c.number]
                unread = s.read - s.delivered
                if key_of(c) in self.backlogs:
                    unread += (<Backlog> self.backlogs[key_of(c)]).holder.size
                if self.should_wait(<int64_t> (c.inflight + c.long_in.n) + unread):
                    t.send_plain(c, OP_RECEIVING, b"")

    def drain(self, uint64_t now_us, int most=4096, int64_t pending_max=INT64_MAX) -> int:
        """Processes up to `most` messages, or a share of the work, and returns their number.

        Afterwards the requests are in the proposer, the read queue or `conns.take_events()`. A
        client that would have more than `pending_max` unanswered bytes is disconnected instead.
        """
        cdef NativeConnections t = self.conns
        cdef zmq_msg ident, body, extra
        cdef int count = 0
        cdef int64_t size, total = 0
        cdef bint more
        cdef Conn *c
        t.now_us = now_us
        if self.backlogs:
            count += 1
            self.serve_backlog(next(iter(self.backlogs)), pending_max)
        cdef uint64_t until = work_done() + QUEUE_WORK
        t.z.init(&ident)
        t.z.init(&body)
        t.z.init(&extra)
        while count < most and total < DRAIN_BYTES and work_done() < until:
            if t.z.recv(&ident, t.sock, ZMQ_DONTWAIT_) < 0:
                t.sockets.emptied = True
                break
            size = self.next_frame(&body)
            more = t.z.more(&body)
            while more:                          # the protocol allows only one frame
                size += self.next_frame(&extra)
                more = t.z.more(&extra)
            count += 1
            total += size
            c = t.conn_of(&ident, &body)
            if c != NULL and <int64_t> (c.inflight + c.long_in.n) + size > pending_max:
                metrics.CLIENTS_ENDED.add()
                t.disconnect(c)
            elif c != NULL:
                try:
                    self.on_frames(c, &body, size)
                except Exception as error:
                    connection_errors.report(error)
                    t.disconnect(c)
        t.z.close(&ident)
        t.z.close(&body)
        t.z.close(&extra)
        return count

    cdef int serve_backlog(self, uint64_t key, int64_t pending_max) except -1:
        cdef NativeConnections t = self.conns
        cdef Backlog backlog = self.backlogs.pop(key)
        cdef Conn *c = t.find(<uint32_t> key, key >> 32)
        if c == NULL:
            return backlog.holder.close()
        c.seen_us = t.now_us
        if (<NativeSocket> t.socket_of[c.number]).ended:
            t.drop(c)
        elif backlog.holder.size > pending_max:
            metrics.CLIENTS_ENDED.add()
            t.disconnect(c)
        else:
            try:
                self.resume(c, backlog)
            except Exception as error:
                connection_errors.report(error)
                t.disconnect(c)
        if self.backlogs.get(key) is not backlog:
            backlog.holder.close()
        return 0

    cdef int resume(self, Conn *c, Backlog backlog) except -1:
        """Does a share of a backlog that is not listed, and lists what is left."""
        cdef uint64_t until = work_done() + QUEUE_WORK
        cdef bytes message
        cdef Backlog successor
        cdef Holder holder = backlog.holder
        if backlog.items is not None:
            if not self.take_items(
                    c, &backlog.header, backlog.items, len(backlog.items), &backlog.at):
                holder.add(-len(backlog.items))
                backlog.items = None
        while c.used and backlog.items is None and backlog.later and work_done() < until:
            message = backlog.later.popleft()
            holder.add(-MESSAGE_BYTES - len(message))
            count_work(WORK_REQUEST)
            self.on_message(c, message, len(message))
            if key_of(c) in self.backlogs:       # this message has a rest too
                successor = self.backlogs[key_of(c)]
                successor.later = backlog.later
                successor.holder.add(holder.size)
                return 0
        if c.used and (backlog.items is not None or backlog.later):
            self.backlogs[key_of(c)] = backlog
        return 0

    cdef int postpone(self, Conn *c, bytes message) except -1:
        """Adds a message to the connection's backlog."""
        cdef Backlog backlog = self.backlogs[key_of(c)]
        backlog.later.append(message)
        backlog.holder.add(MESSAGE_BYTES + len(message))
        if backlog.holder.size > 3 * self.conns.accounts.one_max:    # far beyond its credit
            self.conns.fail(c, CODE_TOO_MANY_REQUESTS, b"credit exceeded")
        return 0

    cdef int64_t next_frame(self, zmq_msg *frame) except -1:
        """Receives a further frame of a message. Returns its size with the shortest ZMTP header."""
        while self.conns.z.recv(frame, self.conns.sock, ZMQ_DONTWAIT_) < 0:
            assert self.conns.z.err() == EINTR   # libzmq delivers only whole messages
        return 2 + self.conns.z.size(frame)

    cdef int on_frames(self, Conn *c, zmq_msg *first, int64_t size) except -1:
        """Handles a message whose frames have `size` bytes together."""
        cdef NativeConnections t = self.conns
        cdef NativeSocket socket = t.socket_of[c.number]
        c.seen_us = t.now_us
        socket.on_message(size)
        if socket.ended:
            t.drop(c)
        elif not t.z.more(first):
            self.on_message(c, <const uint8_t *> t.z.data(first), t.z.size(first))
        elif t.z.size(first) == 0:
            # A REQ socket discards the ERROR, because the ROUTER can't send an empty frame first.
            connection_errors.log.warning("a native client must use a DEALER socket, not REQ")
            t.fail(c, CODE_MALFORMED, b"a message must be exactly one frame: use a DEALER socket, "
                   b"not REQ, and send no empty frame first")
        else:
            t.fail(c, CODE_MALFORMED, b"a message must be exactly one frame")
        return 0

    cdef int on_message(self, Conn *c, const uint8_t *p, size_t n) except -1:
        cdef NativeConnections t = self.conns
        cdef const Header *h = read_header(p, n)
        if self.backlogs and key_of(c) in self.backlogs:
            return self.postpone(c, p[:n])
        if h == NULL:
            return t.fail(c, CODE_MALFORMED, b"a message must start with the 32-byte header, "
                          b"whose first bytes are KVN1")
        p += HEADER_BYTES
        n -= HEADER_BYTES
        if h.opcode == OP_HELLO and n > PIECE_BYTES or h.opcode == OP_PING and n > PING_BYTES:
            t.fail(c, CODE_MALFORMED, b"a HELLO or PING is too large")
        elif h.opcode == OP_HELLO and t.accounts.exhausted:
            t.fail(c, CODE_TOO_MANY_REQUESTS, b"the gateway is out of memory")
        elif h.opcode == OP_HELLO:
            t.events.append(("hello", c.number, c.generation, p[:n]))
        elif not c.accepted:
            t.fail(c, CODE_MALFORMED, b"the first message must be HELLO")
        elif h.opcode == OP_REQUESTS:
            self.on_requests(c, h, p, n)
        elif h.opcode == OP_PIECE:
            self.on_piece(c, h.count, p, n)
        elif h.opcode == OP_PING:
            if self.should_wait(c.inflight):     # PONGs would make its requests late
                t.send_plain(c, OP_RECEIVING, b"")
            elif not c.blocked:                  # a PONG must not overtake responses
                t.send_plain(c, OP_PONG, p[:n])
        elif h.opcode == OP_GOODBYE:
            t.drop(c)
        elif h.opcode == OP_CANCEL and n < 4 or h.opcode == OP_TAKEN and n < 8:
            t.fail(c, CODE_MALFORMED, b"message is truncated")
        elif h.opcode == OP_TAKEN:
            self.streams.widen(c, kv_load_u32(p), kv_load_u32(p + 4))
        elif h.opcode == OP_CANCEL:
            if not self.streams.cancel(c, kv_load_u32(p)):
                self.proposer.queue.longs.cancel(t.number, c.number, c.generation, kv_load_u32(p))
        else:
            t.send_plain(c, OP_UNKNOWN, int(h.opcode).to_bytes(4, "little"))
        return 0

    cdef int on_piece(self, Conn *c, uint32_t size, const uint8_t *p, size_t n) except -1:
        """Collects n more bytes of a message of `size` bytes, and handles it when it is whole."""
        cdef NativeConnections t = self.conns
        if c.long_in.n == 0:
            c.long_in_size = size
        if size != c.long_in_size or c.long_in.n + n > size or size > c.credit + HEADER_BYTES:
            return t.fail(c, CODE_MALFORMED, b"the count of a PIECE must be the length of the "
                          b"whole message, which must fit into the credit")
        t.accounts.check()                       # a small piece can make the whole buffer move
        if t.accounts.exhausted and c.long_in.n > SPARED_BYTES:
            return t.fail(c, CODE_TOO_MANY_REQUESTS, b"the gateway is out of memory")
        kv_put_bytes(&c.long_in, p, n)
        if c.long_in.err:
            raise MemoryError
        t.holder_of[c.number].add(n)
        if t.now_us > c.receiving_us + RECEIVING_US:
            c.receiving_us = t.now_us
            t.send_plain(c, OP_RECEIVING, b"")
        if c.long_in.n < size:
            return 0
        cdef kv_buf whole = c.long_in            # it must outlive a connection that is dropped
        kv_buf_init(&c.long_in)
        t.holder_of[c.number].add(-<int64_t> size)
        cdef const Header *h = read_header(whole.p, size)
        try:
            if h == NULL or h.opcode != OP_REQUESTS:
                return t.fail(c, CODE_MALFORMED, b"pieces must add up to a REQUESTS message")
            return self.on_requests(c, h, whole.p + HEADER_BYTES, size - HEADER_BYTES)
        finally:
            kv_buf_free(&whole)

    cdef int on_requests(self, Conn *c, const Header *h, const uint8_t *p, size_t n) except -1:
        cdef NativeConnections t = self.conns
        cdef size_t at = 0
        cdef Header rest = h[0]
        if h.session != 0 and h.session != c.session:
            return t.fail(c, CODE_OUTCOME_UNKNOWN, b"not the session of this connection's HELLO")
        if not self.take_items(c, &rest, p, n, &at):
            return 0
        cdef Backlog backlog = Backlog()
        backlog.header = rest
        backlog.items = p[at:n]
        backlog.later = deque()
        backlog.holder = Holder(t.accounts, t.socket_of[c.number].end)
        backlog.holder.add(n - at)
        self.backlogs[key_of(c)] = backlog
        return 0

    cdef bint take_items(self, Conn *c, Header *h, const uint8_t *p, size_t n,
                         size_t *position) except -1:
        """Takes items from *position on. Returns True if h.count more must wait for a turn."""
        cdef NativeConnections t = self.conns
        cdef uint64_t until = work_done() + QUEUE_WORK
        cdef size_t at = position[0]
        cdef uint32_t i
        cdef const Item *item
        if (login := t.login_of[c.number]) is not None and login.has_expired():
            c.user = USER_INVALID
        for i in range(h.count):
            if work_done() >= until:
                h.count -= i
                position[0] = at
                return True
            if i % CHECK_ITEMS == CHECK_ITEMS - 1:
                t.accounts.check()
                if t.accounts.exhausted:
                    return t.fail(c, CODE_TOO_MANY_REQUESTS, b"the gateway is out of memory")
            if n - at < ITEM_BYTES:
                return t.fail(c, CODE_MALFORMED, b"item header is truncated")
            item = <const Item *> (p + at)
            at += ITEM_BYTES
            if n - at < item.size:
                return t.fail(c, CODE_MALFORMED, b"item body is truncated")
            c.inflight += item.size + ITEM_BYTES
            if c.inflight > c.credit:
                return t.fail(c, CODE_TOO_MANY_REQUESTS, b"credit exceeded")
            count_work(WORK_REQUEST + item.size // DECODED_PER_WORK)
            self.on_item(c, item, Origin(h.session, item.sequence, h.lowest), p + at)
            if not c.used:
                return 0                         # it was disconnected at its memory limit
            at += item.size
        if c.account.in_bytes > t.accounts.one_max // 2 and t.accounts.full(c.account):
            # Too many of its requests are waiting for it to read responses.
            metrics.CLIENTS_ENDED.add()
            t.disconnect(c)
        elif at != n:
            t.fail(c, CODE_MALFORMED, b"bytes after the last item")
        return 0

    cdef int on_item(self, Conn *c, const Item *item, Origin origin, const uint8_t *p) except -1:
        cdef RequestHandle ref = self.conns.handle(
            c.number, c.generation, item.id, item.size + ITEM_BYTES, c.account.number, c.user)
        ref.arrived_us = self.conns.now_us
        # native_admin makes stricter checks for administration.
        cdef int code = self.proposer.admission.admit(
            c.user, NEED_KEYS if item.kind < KIND_STATUS else NEED_WATCH)
        if code:
            return self.conns.refuse(&ref, code)
        if origin.sequence != 0 and (origin.session == 0 or not is_write(item.kind)):
            # The sender expects exactly-once execution, which this request would not get.
            return self.conns.refuse(&ref, CODE_MALFORMED, b"only a write in a session may have a "
                                     b"sequence number: nothing was executed")
        code = self.proposer.take(&ref, item.kind, &origin, p, item.size)
        if code != CODE_UNKNOWN_KIND:
            return self.conns.refuse(&ref, code) if code else 0
        if item.kind in self.streams.paths:
            c.inflight -= ref.size               # streams have their own limits and use no credit
            return self.streams.take(c, item, p)
        if item.size > self.max_request:
            return self.conns.refuse(&ref, CODE_REQUEST_TOO_LARGE)
        if self.conns.accounts.over_limit(c.account):
            metrics.CLIENTS_ENDED.add()
            self.conns.disconnect(c)
            return 0
        self.conns.holder_of[c.number].add(event_cost(ref.size))
        self.conns.events.append(("request", c.number, c.generation, ref.id, ref.size, item.kind,
                                  p[:item.size], client_of(c.account, c.user), ref.arrived_us))
        return 0
