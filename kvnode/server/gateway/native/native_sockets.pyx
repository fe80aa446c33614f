# distutils: language = c++
"""Carries each TCP connection of the native port to the ROUTER socket, and back.

libzmq trusts parts of its input, and buffers it without a limit in bytes. So the gateway accepts
the connections itself, and connects each to the ROUTER through a Unix socket. It passes on only
whole ZMTP frames, which it has checked (`zmtp`) and charged to the client's account:

    client --TCP--> `unread` --Unix socket--> libzmq --ROUTER--> `unhandled`

A frame is undelivered while libzmq has it. `native_requests` empties the ROUTER in every turn, and
leaves in `unhandled` the messages for which it has no time. A client with too many undelivered or
unhandled messages is over its receive limit (`is_ahead`), and its connection is not read.

Invariants:
  1. A socket stays charged until libzmq has closed its end, and the ROUTER has been emptied since.
  2. A message names its sender only by libzmq's descriptor, which may have been closed and reused.
     So a socket becomes OPEN only if the ROUTER has been emptied since libzmq accepted it. No
     message of the descriptor's previous owner is left by then.
  3. A ZMTP heartbeat may have a time to live, after which libzmq closes the connection unless a
     frame has followed. So the frame after a heartbeat does not wait, unless it belongs to a flood
     of heartbeats, or waits for memory.
  4. libzmq's output is not read while the client doesn't read. Responses then wait in libzmq, where
     `native_connections` limits them.
  5. While a message waits for memory, so does all that the client has sent after it. So all input
     counts as having waited as long, until the connection has been read empty.

This module does no I/O itself. `connector` creates the transports.
"""

from collections import deque
from itertools import islice

from cpython.bytearray cimport PyByteArray_Resize
from libc.math cimport INFINITY
from libc.stdint cimport INT64_MAX, uint8_t
from libc.string cimport memcpy

from kvnode._core.shared.meters cimport meter_now_ns
from kvnode.net.native_messages cimport CREDIT_BYTES, HEADER_BYTES, HELLO_MS, PIECE_BYTES
from kvnode.net.sockets cimport getpeername, sockaddr, socklen_t
from kvnode.server.gateway.memory.accounts cimport ALLOWANCE, holdings_of
from kvnode.server.gateway.memory.pools cimport REQUESTS
from kvnode.server.gateway.native.zmtp cimport HANDSHAKE, HEARTBEAT, MESSAGE, may_be_heartbeat

from kvnode._core.shared.connection_errors import log
from kvnode._core.shared.refusals import report_ended_client
from kvnode.base.errors import DecodeError
from kvnode.base.limits import MIB, NATIVE_CONNECTION_BYTES

cdef enum:
    READ_BYTES = 131072
    SHORT_READ_BYTES = 4096  # under memory pressure, and before a HELLO has been accepted
    AHEAD_BYTES = 1048576
    AHEAD_FRAMES = 256
    PIECE_HEADERS_BYTES = 128  # at most, of ZMTP, CURVE and the native protocol

    # What libzmq 4.3.5 allocates. An undelivered frame keeps its whole read buffer alive.
    FRAME_BYTES = 64
    BUFFER_INPUT_BYTES = 8192
    BUFFER_BYTES = 18432
    METADATA_FACTOR = 32  # it keeps each property of a handshake in two maps

    # Each connection may send a heartbeat every 10 ms, and catch up with 16 at once. Those that
    # send more share FLOOD_SHARE heartbeats in each FLOOD_SECONDS.
    HEARTBEAT_NS = 10_000_000
    HEARTBEAT_BURST = 16
    FLOOD_SHARE = 32
    # libzmq omits PONGs while the client doesn't read. But under CURVE, an unanswered "heartbeat"
    # may also be the start of a message that never ends.
    UNANSWERED_MAX = 1024

    HELLO_SWEEPS = HELLO_MS // 1000  # counts timeout checks, so a frozen gateway ends nobody
    DELAY_SECONDS_MIN = 1  # shorter waits for memory only slow a transfer down, like a slow link
    DELAY_SWEEPS_MAX = 10  # a client that never pauses must get its writes through again
    DELAYS_MAX = 3  # times `delay_max`; then the connection is closed
    SOCKET_ADDRESS_BYTES = 110
    FAMILY_BYTES = 2

cdef double FLOOD_SECONDS = 0.001


cdef class NativeSocket:
    """One client's sockets. It is the asyncio BufferedProtocol of the TCP connection."""

    def __cinit__(self, NativeSockets table not None, bytes name not None, peer):
        accounts = table.accounts
        self.table = table
        self.name = name
        self.peer = peer
        self.holder = AccountHolder(
            accounts, (<object> self).end, NATIVE_CONNECTION_BYTES, self.end_if_idle
        )
        self.holder.set_peer(peer)
        self.allowance = HEADER_BYTES + PIECE_BYTES
        # A message that exceeds the credit only a little gets an ERROR that says so.
        credit = min(CREDIT_BYTES, accounts.limits.client)
        self.input = ClientFrames(table.encrypted, message_bytes_max=credit + MIB)
        self.output = RouterFrames(table.encrypted)
        self.unread = bytearray()
        self.unhandled = deque()

    # --- asyncio's protocol -----------------------------------------------------------------------

    def connection_made(self, transport) -> None:
        self.client = transport
        self.holder.watch_for_stalls(transport, self.is_read)
        transport.set_write_buffer_limits(high=0, low=0)
        if self.state == CLOSING:
            transport.abort()

    def get_buffer(self, size_hint):
        cdef bint is_short = self.table.accounts.is_tight() and not self.upload.is_awaited
        if is_short or self.allowance != INT64_MAX:
            return self.table.short_buffer
        return self.table.buffer

    def buffer_updated(self, size_t n) -> None:
        if self.unread_at:
            # The Unix socket's transport may still refer to the old buffer, so it must not change.
            self.unread = self.unread[self.unread_at :]
            self.unread_at = 0
        self.holder.traffic_bytes += n
        cdef size_t at = len(self.unread)
        PyByteArray_Resize(self.unread, at + n)
        memcpy(<char *> self.unread + at, <char *> self.table.buffer, n)
        self.pass_input()
        self.table.accounts.maybe_measure()

    def eof_received(self) -> bool:
        return False

    def pause_writing(self) -> None:
        self.router.pause_reading()  # invariant 4
        self.holder.set_buffered(self.client.get_write_buffer_size())

    def resume_writing(self) -> None:
        self.holder.set_buffered(0)
        if self.state < CLOSING:
            self.router.resume_reading()

    def connection_lost(self, error) -> None:
        self.close()

    def is_read(self) -> bool:
        """Whether the gateway takes the client's input as fast as it arrives."""
        return self.wait != FOR_GATEWAY

    # --- input ------------------------------------------------------------------------------------

    def pass_input(self) -> None:
        """Passes on the frames that need not wait, and reads the client only if none is left."""
        if self.state >= CLOSING:
            return
        cdef size_t start = self.unread_at
        cdef InputWait wait
        try:
            wait = self.pass_frames()
        except DecodeError as error:
            self.end_for(str(error))
            return
        if self.unread_at > start:
            self.router.write(memoryview(self.unread)[start : self.unread_at])
            self.buffers += 1 + (self.unread_at - start) // BUFFER_INPUT_BYTES
        if self.unread_at == <size_t> len(self.unread):
            self.unread = bytearray()
            self.unread_at = 0
        self.recount()
        if wait == FOR_FLOOD_SHARE:
            self.table.queue_flood(self)
        if wait == self.wait:
            return
        self.time_wait(wait)
        if self.state >= CLOSING:
            return
        self.wait = wait
        if self.is_waiting():
            self.table.waiting.add(self)
        else:
            self.table.waiting.discard(self)
        if wait == NOT_WAITING:
            self.client.resume_reading()
        else:
            self.client.pause_reading()

    cdef InputWait pass_frames(self) except *:
        """Moves `unread_at` past the frames that may be passed on. Errors: DecodeError."""
        cdef const uint8_t *p = <const uint8_t *> <char *> self.unread
        cdef size_t n = len(self.unread)
        cdef Frame frame
        cdef InputWait wait
        cdef int64_t size
        while self.unread_at < n:
            if self.state == OPENING or self.output.commands < self.input.commands:
                return FOR_HANDSHAKE
            if self.is_ahead():
                return FOR_GATEWAY
            if self.missing_bytes and not self.is_after_heartbeat:  # invariant 3
                size = self.joined_bytes + self.missing_bytes + PIECE_HEADERS_BYTES
                wait = self.reserve(PIECES_ARRIVING, size) if self.needs_pool(size) else NOT_WAITING
                if wait != NOT_WAITING:
                    return wait
            frame = self.input.check(p + self.unread_at, n - self.unread_at)
            if frame.kind == MESSAGE and <int64_t> frame.content > self.allowance:
                raise DecodeError("it sent too much before its HELLO was accepted")
            if frame.size > n - self.unread_at:
                return self.begin_frame(frame.size)
            if frame.kind == HEARTBEAT and self.heartbeats >= UNANSWERED_MAX:
                raise DecodeError("it sends ZeroMQ heartbeats, but doesn't read their answers")
            if frame.kind == HEARTBEAT and not self.may_pass_heartbeat():
                return FOR_FLOOD_SHARE
            self.count_passed(frame)
        return NOT_WAITING

    cdef void count_passed(self, Frame frame) noexcept:
        self.input.advance(frame)
        self.unread_at += frame.size
        self.begun_bytes = 0
        if self.upload_phase == FRAME_ARRIVING:
            self.end_upload()
        self.is_after_heartbeat = frame.kind == HEARTBEAT
        if frame.kind == MESSAGE:
            self.frames += 1
            self.frame_bytes += frame.content
            if self.allowance != INT64_MAX:
                self.allowance -= frame.content
        elif frame.kind == HEARTBEAT:
            self.heartbeats += 1
        elif frame.kind == HANDSHAKE:
            self.metadata_bytes += frame.content

    cdef bint is_ahead(self) except -1:
        """Returns whether the client is over its receive limit.

        While memory is tight, that limit is one message. The pieces of a reserved message count as
        one. While it is crowded, the client's waiting requests count too.
        """
        cdef MemoryAccounts accounts = self.table.accounts
        cdef int64_t size = self.frame_bytes + self.unhandled_bytes
        cdef int64_t frames = self.frames + len(self.unhandled)
        if self.is_after_heartbeat:  # invariant 3
            return False
        if frames >= AHEAD_FRAMES or size >= AHEAD_BYTES:
            return True
        if not accounts.is_tight() or (self.upload.is_awaited and size < self.missing_bytes):
            return False
        if frames or self.requests is None or self.requests.account == NULL:
            return frames != 0
        has_many = self.requests.account.waiting_count and self.requests.size > ALLOWANCE
        return has_many and accounts.is_crowded() and not self.upload.is_awaited

    cdef InputWait begin_frame(self, int64_t size) except *:
        """Decides whether the rest of an incomplete frame of `size` bytes is read."""
        cdef MemoryAccounts accounts = self.table.accounts
        if self.begun_bytes or (self.upload.is_awaited and size <= self.upload.size):
            return NOT_WAITING
        if self.needs_pool(size):
            return self.reserve(FRAME_ARRIVING, size)
        if size > SHORT_READ_BYTES and accounts.is_crowded():
            return FOR_MEMORY
        self.begun_bytes = size  # all of it is charged now, so that it can be finished
        return NOT_WAITING

    cdef bint needs_pool(self, int64_t size) noexcept:
        """Keep-alives can't pass a waiting message, so it uses the general memory while it may."""
        if size <= self.table.accounts.limits.small:
            return False
        return self.upload_phase != NO_UPLOAD or self.table.accounts.needs_pool(size)

    cdef InputWait reserve(self, UploadPhase phase, int64_t size) except *:
        """Reserves the memory for a large message, in one queue with those of the other ports."""
        pools = self.table.accounts.pools
        if self.upload_phase == ARRIVED:
            return FOR_GATEWAY
        if self.upload_phase == PIECES_ARRIVING and size > self.upload.size:
            raise DecodeError("it sent a frame that is larger than the message in its pieces")
        if self.upload_phase == NO_UPLOAD:
            self.upload_phase = phase
        owner = holdings_of(self.holder.account)
        if not self.upload.is_awaited:
            if not pools.reserve(&self.upload, owner, REQUESTS, size, self.pass_later):
                return FOR_MEMORY
            pools.set_awaited(&self.upload, True)
        return NOT_WAITING

    cdef void end_upload(self) noexcept:
        """Keeps the memory of a message that has arrived, until `on_router_empty` frees it."""
        if self.upload.is_awaited:
            self.table.accounts.pools.set_awaited(&self.upload, False)
            self.upload_phase = ARRIVED
            self.pass_later()
        else:
            self.table.accounts.pools.release(&self.upload)
            self.upload_phase = NO_UPLOAD

    cdef int time_wait(self, InputWait wait) except -1:
        """Keeps invariant 5 while the socket changes from `self.wait` to `wait`."""
        cdef double seconds
        if wait == FOR_MEMORY and self.delay > DELAYS_MAX * self.table.delay_max:
            # Its writes have long waited only to be refused, and so will those that it sends again.
            # On a new connection, it sends only what its callers still want.
            return self.end_for("its requests have waited too long for memory")
        if wait == FOR_MEMORY:
            self.waiting_since_ns = meter_now_ns()
        elif self.wait == FOR_MEMORY:
            seconds = (meter_now_ns() - self.waiting_since_ns) * 1e-9
            if seconds >= DELAY_SECONDS_MIN:
                self.delay += seconds
                self.delay_sweeps = 0
        return 0

    cdef bint is_empty(self) except -1:
        """Returns whether all input that has reached the gateway has been handled."""
        has_input = self.unread or self.frames or self.unhandled or self.joined_bytes
        return self.wait == NOT_WAITING and not has_input

    cdef bint may_pass_heartbeat(self) noexcept:
        """Takes a heartbeat from the client's own rate, or from its share of a flood."""
        cdef uint64_t now = meter_now_ns()
        if self.heartbeats and self.table.encrypted and self.table.accounts.exhausted:
            # Each may keep a buffer, and many clients add them faster than evictions free them.
            return False
        if self.flood_share:
            self.flood_share -= 1
        elif self.heartbeat_due_ns > now + HEARTBEAT_BURST * HEARTBEAT_NS:
            return False
        else:
            self.heartbeat_due_ns = max(self.heartbeat_due_ns, now) + HEARTBEAT_NS
        return True

    cdef int pass_flood(self, int64_t heartbeats) except -1:
        self.flood_share = heartbeats
        self.pass_input()
        return 0

    def pass_later(self) -> None:
        """Goes on in the next turn, once the ROUTER has been emptied."""
        self.table.due[self] = None
        self.table.request_turn()

    cdef int recount(self) except -1:
        """Charges the client for its input, wherever that is, and for `orphaned_bytes`."""
        self.buffers = min(self.buffers, self.frames)
        cdef int64_t size = (
            max(len(self.unread), self.begun_bytes)
            + METADATA_FACTOR * self.metadata_bytes
            + self.frame_bytes
            + FRAME_BYTES * (self.frames + len(self.unhandled))
            + BUFFER_BYTES * (self.buffers + (self.heartbeats if self.table.encrypted else 0))
            + self.unhandled_bytes
            + self.joined_bytes
            + self.orphaned_bytes
        )
        if self.upload.is_awaited or self.upload_phase == ARRIVED:
            size = max(size - self.upload.size, 0)
        self.holder.add(size - self.charged)
        self.charged = size
        return 0

    cdef int on_delivered(self, size_t size) except -1:
        """Refunds a frame that the ROUTER has delivered."""
        if not may_be_heartbeat(self.table.encrypted, size):
            self.frames -= 1
            self.frame_bytes -= size
        self.heartbeats = 0  # libzmq keeps the order, so the earlier ones are gone
        self.stalled_sweeps = 0
        return self.on_handled()

    cdef int push_unhandled(self, message) except -1:
        """Adds an unhandled message. It may be any object with a length."""
        self.unhandled.append(message)
        self.unhandled_bytes += len(message)
        return self.recount()

    cdef int replace_first(self, rest) except -1:
        """Replaces the first unhandled message by its rest, or removes it if that is None."""
        if self.unhandled:  # `end` may have removed all
            self.unhandled_bytes -= len(self.unhandled.popleft())
            if rest is not None:
                self.unhandled.appendleft(rest)
                self.unhandled_bytes += len(rest)
        return self.on_handled()

    cdef int count_pieces(self, int64_t joined_bytes, int64_t size) except -1:
        """Charges the part that has been joined of a message of `size` bytes."""
        self.joined_bytes = joined_bytes
        self.missing_bytes = size - joined_bytes if size > self.table.accounts.limits.small else 0
        if self.upload_phase == PIECES_ARRIVING and not self.missing_bytes:
            self.end_upload()
        return self.recount()

    cdef int on_handled(self) except -1:
        """Lets a client that waits try again."""
        if self.is_waiting() or self.upload_phase == ARRIVED:
            self.table.due[self] = None
        return self.recount()

    cdef int on_identified(self, uint32_t routing_id, bytes announced_id) except -1:
        self.routing_id = routing_id
        self.announced_id = announced_id
        return 0

    cdef void on_hello_accepted(self) noexcept:
        self.allowance = INT64_MAX

    # --- the Unix socket --------------------------------------------------------------------------

    def on_router_connected(self, transport) -> None:
        self.router = transport
        transport.set_write_buffer_limits(high=0, low=0)  # uvloop then writes at once
        if self.state == CLOSING:
            transport.write_eof()

    cdef int on_output(self, bytes data) except -1:
        if self.state == OPENING:
            self.table.opening.discard(self)
            self.pass_later()  # invariant 2
        elif self.state != OPEN:
            return 0
        cdef int64_t pongs = self.output.pongs
        self.output.scan(data)
        self.holder.traffic_bytes += len(data)
        self.client.write(data)
        if self.wants_output_turn:
            self.wants_output_turn = False
            self.table.request_turn()
        if self.orphaned_bytes:
            self.charge_output(min(self.orphaned_bytes, self.queued_bytes()))
        if self.output.pongs > pongs:
            self.heartbeats = max(self.heartbeats - (self.output.pongs - pongs), 0)
            self.recount()
        if self.output.has_refused:
            log.warning(
                "a client was refused: its key is not in --zmq-allowed-keys-file",
                extra={"fields": {"remote-addr": self.holder.remote}},
            )
            self.end()
        elif self.wait == FOR_HANDSHAKE:
            self.pass_input()
        return 0

    cdef int charge_output(self, int64_t size) except -1:
        self.orphaned_bytes = size
        return self.recount()

    def on_router_lost(self) -> None:
        self.close()
        self.table.opening.discard(self)
        self.state = EMPTYING
        self.pass_later()  # invariant 1

    cdef int on_router_empty(self) except -1:
        """Takes the step that has waited for an empty ROUTER. Returns 1 if it is now CLOSED."""
        if self.state == OPENING:
            self.state = OPEN
        is_handled = self.frame_bytes + self.unhandled_bytes <= self.table.accounts.limits.small
        if self.upload_phase == ARRIVED and is_handled:
            self.table.accounts.pools.release(&self.upload)
            self.upload_phase = NO_UPLOAD
            if self.is_empty():
                self.delay = 0
        if self.state != EMPTYING:
            self.pass_input()
            return 0
        self.state = CLOSED
        del self.table.by_name[self.name]
        self.table.by_routing_id.pop(self.routing_id, None)
        self.unhandled.clear()
        self.table.accounts.pools.release(&self.upload)
        self.upload_phase = NO_UPLOAD
        self.holder.close()
        if self.on_closed is not None:
            self.on_closed()
        # These refer to this object.
        self.client = self.router = self.on_closed = self.requests = None
        return 1

    # --- closing ----------------------------------------------------------------------------------

    cdef int sweep(self) except -1:
        self.sweeps += 1
        if self.delay and self.wait != FOR_MEMORY:
            # The message that has waited may take long to arrive, and keeps its delay meanwhile.
            self.delay_sweeps += self.delay_sweeps > 0 or not self.upload.is_awaited
            if self.delay_sweeps > (1 if self.is_empty() else <int> DELAY_SWEEPS_MAX):
                self.delay = 0
        self.stalled_sweeps = self.stalled_sweeps + 1 if self.frames else 0
        # A HELLO that waits has its own timeout, which ends with an ERROR.
        cdef int sweeps_max = HELLO_SWEEPS if self.routing_id is None else 3 * HELLO_SWEEPS
        if self.allowance != INT64_MAX and self.sweeps > sweeps_max:
            self.end_for("it had no accepted HELLO in time")
        elif self.stalled_sweeps > HELLO_SWEEPS:
            # The ROUTER is emptied in every turn, so these frames are no whole message.
            self.end_for("it sent ZeroMQ frames that don't add up to a message")
        return 0

    def end_if_idle(self) -> bool:
        """Gives way to a new connection, unless input is on its way. Returns whether it did."""
        if self.unread or self.frames or self.unhandled or self.state != OPEN:
            return False
        self.end()
        return True

    cdef int end_for(self, str reason) except -1:
        if self.state < CLOSING:
            report_ended_client(reason, self.holder.remote)
        return self.end()

    cpdef int end(self) except -1:
        """Disconnects the client, and ignores the messages that it has left."""
        self.ended = True
        self.unhandled.clear()
        self.unhandled_bytes = 0
        self.close()
        return self.recount()

    cdef int close(self) except -1:
        """Closes the TCP connection, and tells libzmq that no more input follows."""
        if self.state >= CLOSING:
            return 0
        self.state = CLOSING
        self.wait = NOT_WAITING
        self.table.waiting.discard(self)
        self.unread = bytearray()
        self.unread_at = self.begun_bytes = 0
        if self.upload_phase != ARRIVED:
            self.end_upload()
        self.holder.set_buffered(0)
        # A transport that does not exist yet is closed as soon as it does.
        if self.client is not None:
            self.client.abort()
        if self.router is not None and not self.router.is_closing():
            self.router.resume_reading()  # its output is discarded, until libzmq closes
            self.router.write_eof()
        return self.recount()


cdef class RouterEnd:
    """The asyncio BufferedProtocol of a client's Unix socket."""

    cdef NativeSocket socket

    def __cinit__(self, NativeSocket socket not None):
        self.socket = socket

    def connection_made(self, transport) -> None:
        self.socket.on_router_connected(transport)

    def get_buffer(self, size_hint):
        # The TCP connection's transport keeps the last read for as long as its client doesn't read.
        cdef NativeSockets table = self.socket.table
        return table.short_buffer if table.accounts.is_tight() else table.buffer

    def buffer_updated(self, size_t n) -> None:
        self.socket.on_output((<char *> self.socket.table.buffer)[:n])

    def eof_received(self) -> bool:
        return False

    def pause_writing(self) -> None:
        """Does nothing: what the transport holds counts as undelivered."""

    def resume_writing(self) -> None:
        pass

    def connection_lost(self, error) -> None:
        self.socket.on_router_lost()


cdef class NativeSockets:
    """The sockets of all native clients of a gateway.

    The ROUTER uses CURVE if `encrypted`. After `request_turn()`, the owner must empty it soon.
    `delay_max` is the `wait_seconds_max` of context/deadlines.
    """

    def __cinit__(
        self,
        MemoryAccounts accounts not None,
        loop,
        bint encrypted,
        request_turn,
        double delay_max=INFINITY,
    ):
        self.delay_max = delay_max
        self.accounts = accounts
        self.loop = loop
        self.encrypted = encrypted
        self.request_turn = request_turn
        self.buffer = bytearray(READ_BYTES)
        self.short_buffer = memoryview(self.buffer)[:SHORT_READ_BYTES]
        self.by_name = {}
        self.by_routing_id = {}
        self.opening = set()
        self.waiting = set()
        self.due = {}
        self.flooding = {}

    @property
    def count(self) -> int:
        """The number of sockets that are charged."""
        return len(self.by_name)

    @property
    def has_output(self) -> bool:
        """Whether messages for a client are still in this process."""
        cdef NativeSocket socket
        for socket in self.by_name.values():
            if socket.state == OPEN and (socket.queued_bytes() or socket.holder.buffered):
                return True
        return False

    def has_delayed_input(self) -> bool:
        """Returns whether a client's input is on its way, even if the event loop is idle."""
        cdef NativeSocket socket
        for socket in self.by_name.values():
            if socket.state == OPEN and (socket.frames or socket.has_waiting_input()):
                return True
        return bool(self.flooding)

    def add(self, bytes name not None, peer) -> NativeSocket:
        """Charges a new client at the address `peer`. `name` is our end of its Unix socket."""
        socket = self.by_name[name] = NativeSocket(self, name, peer)
        self.opening.add(socket)
        return socket

    cdef NativeSocket identify(self, uint32_t routing_id, int fd, const char *announced_id):
        """Returns the sender of the first message with this routing id, or None if it is gone.

        `fd` is libzmq's descriptor for the message, and `announced_id` may be NULL.
        """
        cdef char[SOCKET_ADDRESS_BYTES] address
        cdef socklen_t size = SOCKET_ADDRESS_BYTES
        if getpeername(fd, <sockaddr *> address, &size) or size > SOCKET_ADDRESS_BYTES:
            return None
        cdef NativeSocket socket = self.by_name.get(address[FAMILY_BYTES:size])
        # A socket that has passed nothing on is the descriptor's next owner (invariant 2).
        if socket is None or socket.input.commands == 0:
            return None
        socket.on_identified(routing_id, b"" if announced_id == NULL else announced_id)
        self.by_routing_id[routing_id] = socket
        return socket

    cdef int on_router_empty(self) except -1:
        """Resumes the sockets that wait for that. Returns how many have been closed."""
        cdef int closed = 0
        if self.due:
            due, self.due = self.due, {}
            for socket in due:
                closed += (<NativeSocket> socket).on_router_empty()
        return closed

    cdef int queue_flood(self, NativeSocket socket) except -1:
        self.flooding[socket] = None
        if not self.has_flood_timer:
            self.has_flood_timer = True
            self.loop.call_later(FLOOD_SECONDS, self._serve_floods)
        return 0

    def _serve_floods(self) -> None:
        """Divides FLOOD_SHARE among the next clients. Those that have more left queue up again."""
        cdef NativeSocket socket
        sockets = list(islice(self.flooding, FLOOD_SHARE))
        for socket in sockets:
            del self.flooding[socket]
            socket.pass_flood(FLOOD_SHARE // len(sockets))
        self.has_flood_timer = bool(self.flooding)
        if self.flooding:
            self.loop.call_later(FLOOD_SECONDS, self._serve_floods)

    def retry_waiting(self) -> None:
        """Lets all sockets that wait try again in the next turn. Nothing reports freed general
        memory, so call it regularly while there are any."""
        self.due.update(dict.fromkeys(self.waiting))

    def sweep(self) -> None:
        """Enforces the deadlines. Call it once a second."""
        for socket in self.by_name.values():
            (<NativeSocket> socket).sweep()
