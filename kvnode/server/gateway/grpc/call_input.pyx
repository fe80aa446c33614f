# distutils: language = c++
"""Passes the input of gRPC calls to their methods.

It assembles a stream's bytes into messages, and decompresses them. A message then passes its
client's rate limit, which may throttle it (`hold_message`), and admission, which may park it. Then
it reaches its method. Invalid input ends the call with grpc-go's status and text.

A message starts with a 5-byte prefix: u8 compressed, u32 big-endian length.
    00 00 00 00 02 08 01        the message 08 01

Input is used only in the phase CALL_RUNNING: after the headers were accepted, and until the call
finishes or is reset.

Invariants:
  1. A message that admission refuses is parked first, because this member's database may lag behind
     what the client has seen elsewhere. It is refused only if it fails again after a read index.
  2. Before that, a rate limit may throttle a message. The stream's later messages then wait too.
"""

import zlib
from collections import deque
from functools import partial

from libc.stdint cimport int64_t, uint32_t

from kvnode._core.bytes.buf cimport kv_put_bytes
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.shared.codes cimport CODE_OK, CODE_RATE_LIMITED, NEED_NOTHING, Code
from kvnode._core.shared.meters cimport Counter
from kvnode._core.shared.work cimport DECODED_PER_WORK, WORK_PYTHON, WORK_REQUEST, count_work
from kvnode.server.gateway.admission.admission cimport is_unresolved
from kvnode.server.gateway.grpc.calls cimport (
    GRPC_INTERNAL,
    GRPC_RESOURCE_EXHAUSTED,
    PREFIX_BYTES,
    CallHandle,
    MethodHandler,
)
from kvnode.server.gateway.grpc.stream_state cimport (
    CALL_RUNNING,
    Route,
    add_metadata,
    equals,
    framed_size,
    is_open,
    metadata_of,
    starts_with,
)
from kvnode.server.gateway.memory.accounts cimport REFUSE
from kvnode.server.gateway.memory.pools cimport MEDIUM, REQUESTS, Pool
from kvnode.server.gateway.metering.load_meter cimport name_client

from kvnode._core.shared import metrics
from kvnode._core.shared.refusals import report_limit

cdef enum:
    PARKED_BYTES = 64  # the cost of a parked or throttled message besides its bytes
    GZIP_WBITS = 31  # makes zlib expect gzip's header
    GZIP_PIECE_BYTES = 4096  # small, because zlib copies the input that follows each member
    BEARER_BYTES = 7  # of "Bearer "

cdef Counter MESSAGES_RECEIVED = metrics.MESSAGES_RECEIVED
cdef Counter GRPC_RECEIVED_BYTES = metrics.GRPC_RECEIVED_BYTES


cdef inline bint is_token(kv_slice name) noexcept:
    return equals(name, b"token") or equals(name, b"authorization")


cdef bytes gunzip(const uint8_t *p, size_t n, size_t bytes_max):
    """Returns the contents of all gzip members in a message, or their first `bytes_max` bytes.

    Errors: zlib.error if a member is corrupt or truncated, or is followed by other data.
    """
    cdef size_t at = 0
    cdef size_t size = 0
    parts = []
    member = zlib.decompressobj(GZIP_WBITS)
    while at < n and size < bytes_max:
        if member.eof:
            member = zlib.decompressobj(GZIP_WBITS)
            count_work(WORK_PYTHON)
        piece = p[at : min(n, at + GZIP_PIECE_BYTES)]
        if part := member.decompress(piece, bytes_max - size):
            parts.append(part)
            size += len(part)
        at += len(piece) - len(member.unused_data)
    if size < bytes_max and not member.eof:
        raise zlib.error("unexpected EOF")
    return b"".join(parts)


cdef class CallInput:
    """Handles the input of all calls in `streams`."""

    def __cinit__(self, Streams streams not None):
        self.streams = streams
        self.accounts = streams.accounts
        self.admission = streams.admission
        self.max_message_bytes = streams.max_message_bytes
        self.parked = {}
        self.held = {}

    cdef int check(self) except -1:
        """Asserts that the waiting messages match the streams' flags. For tests."""
        parked, held = set(), set()
        for stream in self.streams.streams:
            if stream.parked:
                parked.add((stream.call.number, stream.call.reuse_count))
            if stream.held:
                held.add(stream.call.number)
        assert parked == set(self.parked)
        assert held == set(self.held)
        return 0

    cdef void forget(self, Stream *stream) noexcept:
        """Drops the waiting messages of a stream that is about to be released."""
        if stream.parked:
            del self.parked[stream.call.number, stream.call.reuse_count]
        if stream.held:
            del self.held[stream.call.number]

    cdef void on_metadata(self, Stream *stream, kv_slice name, kv_slice value) noexcept:
        """Interprets one metadata pair, and stores it if the method or `unpark` will need it."""
        if equals(name, b"user-agent"):
            name_client(&stream.account.client, value)
        if stream.route == NULL:
            return
        if equals(name, b"hasleader"):
            stream.needs_leader = equals(value, b"true")
        if is_token(name):
            if starts_with(value, b"Bearer "):  # all later code sees the bare token
                value = kv_slice(value.p + BEARER_BYTES, value.n - BEARER_BYTES)
            stream.has_token = True
            # `identify` uses only what this member knows now. A token that it doesn't know leaves
            # the user unresolved, and `unpark` gets the final answer from `resolve`.
            stream.user = self.admission.identify(token=bytes_of(value), name=b"")
        if stream.route.wants_metadata or is_unresolved(stream.user):
            add_metadata(stream, name, value)

    # --- assembling messages --------------------------------------------------------------------

    cdef int feed(self, Stream *stream, const uint8_t *p, size_t n) except -1:
        """Accepts request bytes. A streaming client's messages are delivered as they complete."""
        # `framed_size` is the size of a message with its prefix. While the prefix is incomplete, it
        # is PREFIX_BYTES, which passes `enforce_size` and is more than has arrived.
        cdef uint64_t size, part
        if stream.phase != CALL_RUNNING or n == 0:
            return 0
        if stream.route.raw:
            # A web request has no messages. Its body stays in `input` until the method takes it.
            self.buffer_input(stream, p, n)
            return (<MethodHandler> stream.route.methods).on_message(
                stream.call, stream.route.method, p, n
            )
        if not stream.route.client_streams:
            # `half_close` delivers the only message, once it is certain that no second one follows.
            self.buffer_input(stream, p, n)
            size = framed_size(stream.input.p, stream.input.n)
            if self.enforce_size(stream, size) and stream.input.n > size:
                self.streams.refuse(
                    stream,
                    GRPC_INTERNAL,
                    b"cardinality violation: received multiple request "
                    b"messages for non-client-streaming RPC",
                )
            return 0
        while n and is_open(stream):
            part = framed_size(p, n)
            if stream.input.n == 0 and part <= n:
                # A whole message is in the caller's buffer, so it is delivered without a copy.
                if self.enforce_size(stream, part):
                    self.deliver(stream, p, part)
            else:
                # This buffers up to the end of the prefix first, and then up to the end of the
                # message.
                part = min(n, framed_size(stream.input.p, stream.input.n) - stream.input.n)
                self.buffer_input(stream, p, part)
                size = framed_size(stream.input.p, stream.input.n)
                if self.enforce_size(stream, size) and stream.input.n == size:
                    self.deliver_input(stream)
            p += part
            n -= part
        return 0

    cdef int buffer_input(self, Stream *stream, const uint8_t *p, size_t n) except -1:
        kv_put_bytes(&stream.input, p, n)
        if stream.input.err:
            raise MemoryError
        if not stream.is_input_covered:
            self.accounts.count_in(stream.account, <int64_t> n)
        return 0

    cdef bint enforce_size(self, Stream *stream, uint64_t size) except -1:
        """Returns whether a message of this framed size is allowed. If not, refuses the call."""
        cdef uint64_t bytes_max = max(self.max_message_bytes, stream.route.large_bytes)
        if size - PREFIX_BYTES <= bytes_max:
            return True
        report_limit("request_size")
        self.streams.refuse(
            stream,
            GRPC_RESOURCE_EXHAUSTED,
            b"grpc: received message larger than max (%d vs. %d)"
            % (size - PREFIX_BYTES, bytes_max),
        )
        return False

    cdef int half_close(self, Stream *stream) except -1:
        """Handles the end of the client's input."""
        if stream.half_closed:
            return 0
        stream.half_closed = True
        if stream.phase != CALL_RUNNING:
            return 0
        cdef uint64_t size = framed_size(stream.input.p, stream.input.n)
        if not stream.route.raw and 0 < stream.input.n < size:
            return self.streams.refuse(stream, GRPC_INTERNAL, b"unexpected EOF")
        if stream.route.client_streams:
            # The half-close must not overtake throttled messages, so None stands for it in their
            # queue.
            return self.hold_message(stream, None) if stream.held else self.end_input(stream)
        if stream.input.n == 0:
            return self.streams.refuse(
                stream,
                GRPC_INTERNAL,
                b"cardinality violation: received no request message from non-client-streaming RPC",
            )
        return self.deliver_input(stream)

    cdef int end_input(self, Stream *stream) except -1:
        if stream.parked:
            return self.park(stream, None)
        return (<MethodHandler> stream.route.methods).on_half_close(
            stream.call, stream.route.method
        )

    cdef int deliver_input(self, Stream *stream) except -1:
        # If the method ends the call, `end_call` must not free the bytes that it is still reading.
        stream.delivering = True
        self.deliver(stream, stream.input.p, stream.input.n)
        stream.delivering = False
        self.streams.drop_input(stream)
        return 0

    cdef int deliver(self, Stream *stream, const uint8_t *p, size_t n) except -1:
        """Strips the prefix of a complete message, decompresses it and hands it over."""
        MESSAGES_RECEIVED.add(1, stream.series)
        GRPC_RECEIVED_BYTES.add(n - PREFIX_BYTES, stream.series)
        if p[0] == 0:
            return self.hand_over(stream, p + PREFIX_BYTES, n - PREFIX_BYTES)
        if p[0] != 1:
            return self.streams.refuse(
                stream, GRPC_INTERNAL, b"grpc: received unexpected payload format %d" % p[0]
            )
        if not stream.gzip:
            return self.streams.refuse(
                stream, GRPC_INTERNAL, b"grpc: compressed flag set with identity or empty encoding"
            )
        return self.deliver_gzip(stream, p + PREFIX_BYTES, n - PREFIX_BYTES)

    cdef int deliver_gzip(self, Stream *stream, const uint8_t *p, size_t n) except -1:
        cdef bytes message
        # One read can hold hundreds of messages that each grow a thousandfold.
        self.accounts.maybe_measure()
        # The inflated message has no reservation, and may be added to the pool (`needs_pool`).
        cdef Pool *pool = &self.accounts.pools.table[<int> REQUESTS]
        cdef Pool *medium = &self.accounts.pools.table[<int> REQUESTS + <int> MEDIUM]
        cdef bint is_full = pool.used + medium.used > pool.capacity + medium.capacity
        if is_full or self.accounts.for_request(stream.account) == REFUSE:
            return self.streams.refuse_for_memory(stream)
        try:
            # One byte above the limit shows that the message is too large, so it stops there.
            message = gunzip(p, n, self.max_message_bytes + 1)
            count_work(len(message) // DECODED_PER_WORK)
        except zlib.error as error:
            # zlib does not say how much it had decompressed, so this counts the worst case.
            count_work(self.max_message_bytes // DECODED_PER_WORK)
            return self.streams.refuse(
                stream,
                GRPC_INTERNAL,
                b"grpc: failed to decompress the received message: %s" % str(error).encode(),
            )
        if <uint64_t> len(message) > self.max_message_bytes:
            report_limit("request_size")
            return self.streams.refuse(
                stream,
                GRPC_RESOURCE_EXHAUSTED,
                b"grpc: received message after "
                b"decompression larger than max %d" % self.max_message_bytes,
            )
        return self.hand_over(stream, message, len(message))

    # --- rate limits ----------------------------------------------------------------------------

    cdef int hand_over(self, Stream *stream, const uint8_t *p, size_t n) except -1:
        """Passes a message through its client's rate limit, and then through admission."""
        count_work(WORK_REQUEST + n // DECODED_PER_WORK)
        if not stream.held and self.pass_limit(stream, kv_slice(p, n)):
            return self.admit_message(stream, p, n)
        return self.hold_message(stream, p[:n]) if is_open(stream) else 0

    cdef bint pass_limit(self, Stream *stream, kv_slice message) except -1:
        """Returns False if the call was refused, or if the message must wait for `resume_held`."""
        client = &stream.account.client
        if self.accounts.load.try_start(client, stream.user, stream.route.kind, message):
            return True
        count_work(WORK_PYTHON)
        # `must_fit` queues the message even if the rate limit's queue is full. It is set for the
        # later messages of a stream, because a refusal would end the stream's open watches.
        if not self.accounts.load.hold(
            client,
            stream.route.kind,
            message,
            resume=partial(self.resume_held, stream.call),
            is_wanted=partial(self.is_alive, stream.call),
            refuse=partial(self.refuse_held, stream.call),
            must_fit=stream.has_started,
        ):
            self.streams.refuse_with_code(stream, CODE_RATE_LIMITED)
        return False

    cdef int hold_message(self, Stream *stream, bytes message) except -1:
        if not stream.held:
            stream.held = True
            self.held[stream.call.number] = deque()
            self.streams.on_held(stream)
        elif message is not None and stream.account.in_bytes > self.accounts.limits.rate_limited:
            # Messages that wait behind a throttled one are not in the rate limit's queue, so they
            # need their own bound. `rate_limited` is three quarters of the memory for a client's
            # requests. The rest stays free for its keep-alives.
            return self.streams.refuse_with_code(stream, CODE_RATE_LIMITED)
        self.streams.charge(stream.call, PARKED_BYTES + len(message or b""))
        self.held[stream.call.number].append(message)
        return 0

    def is_alive(self, CallHandle call) -> bool:
        return self.streams.alive(call)

    def refuse_held(self, CallHandle call) -> None:
        """Ends an open call whose throttled message has reached its deadline."""
        self.streams.refuse_with_code(self.streams.find(call), CODE_RATE_LIMITED)

    def resume_held(self, CallHandle call) -> None:
        """Passes on the first throttled message of an open call, and those that may follow now."""
        cdef Stream *stream = self.streams.find(call)
        cdef bytes message
        messages = self.held[call.number]
        stream.started_us = self.streams.now()  # the wait is not the node's slowness
        # The rate limit has already let the first message pass. Each later one must pass it too.
        while True:
            message = messages.popleft()
            self.streams.charge(call, -PARKED_BYTES - len(message or b""))
            if not messages:
                stream.held = False
                del self.held[call.number]
            if message is None:
                self.end_input(stream)
            else:
                self.admit_message(stream, message, len(message))
            if not messages or not self.streams.alive(call):
                return
            if messages[0] is not None and not self.pass_limit(stream, slice_of(messages[0])):
                return

    # --- admission ------------------------------------------------------------------------------

    cdef int admit_message(self, Stream *stream, const uint8_t *p, size_t n) except -1:
        """Passes a message to its method if it is admitted, and parks it otherwise."""
        cdef Route *route = stream.route
        stream.has_started = True
        if route.client_streams:
            # A new password gives the user a new number, but a certificate stays valid. A stream of
            # keep-alives that was opened before would be refused under the old number. So the
            # certificate's user is looked up again for each message.
            self.streams.identify_by_certificate(stream)
        self.accounts.load.count_request(
            &stream.account.client, stream.user, route.kind, kv_slice(p, n)
        )
        if route.need != NEED_NOTHING:
            # A message must not overtake a parked one, even if admission would now accept it.
            if stream.parked or self.admission.admit(stream.user, route.need) != CODE_OK:
                return self.park(stream, p[:n])
        return (<MethodHandler> route.methods).on_message(stream.call, route.method, p, n)

    cdef int park(self, Stream *stream, bytes message) except -1:
        """Holds back a message. `on_parked` requests a read index and then calls `unpark`."""
        key = (stream.call.number, stream.call.reuse_count)
        count_work(WORK_PYTHON)
        self.streams.charge(stream.call, PARKED_BYTES + len(message or b""))
        self.parked.setdefault(key, []).append(message)
        if not stream.parked:
            stream.parked = True
            if self.on_parked is not None:
                self.on_parked(*key)
        return 0

    def unpark(self, uint32_t number, uint32_t reuse_count, Code code) -> None:
        """Retries parked messages after their read index. `code` is that request's error, or 0."""
        cdef CallHandle call = CallHandle(number, reuse_count)
        cdef Stream *stream = self.streams.find(call)
        cdef bytes message
        if stream == NULL:
            return
        messages = self.parked.pop((number, reuse_count))
        stream.parked = False
        if not code and is_unresolved(stream.user):
            # The credentials were unknown here. The database has caught up since, so they are
            # looked up again (invariant 1).
            if not stream.has_token:
                stream.user = self.admission.resolve(token=b"", name=<bytes> stream.name)
            for name, value in metadata_of(stream):
                if is_token(slice_of(name)):
                    stream.user = self.admission.resolve(token=value, name=b"")
        code = code or self.admission.admit(stream.user, stream.route.need)
        if code:
            self.streams.refuse_with_code(stream, code)
        for message in messages:
            if not self.streams.alive(call):
                # The refusal above, or the method, has ended the call.
                break
            if message is None:
                (<MethodHandler> stream.route.methods).on_half_close(call, stream.route.method)
                break
            self.streams.charge(call, -PARKED_BYTES - len(message))
            (<MethodHandler> stream.route.methods).on_message(
                call, stream.route.method, message, len(message)
            )
