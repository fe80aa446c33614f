# distutils: language = c++
"""The table of gRPC streams: it opens calls, queues their output, and ends them.

This is the lowest layer of the gRPC server. It deals in messages and statuses. `session` carries
them over HTTP/2, and `python_calls` within the process. It is not thread-safe. `call_input` passes
a call's input to its method. The method's output waits in the stream until a flush takes it.

CallPhase in stream_state.pxd shows a call's life cycle. `is_open` holds until the call finishes or
is reset. A method may announce the size of a long message first, and then supply it in chunks, as
for a large Range. `long_left` counts the bytes that the message still lacks.

Invariants:
  1. A stream's output is one queue of byte ranges (`segments`). Its own bytes are in `out`, and
     shared bytes are referenced. `queued` is their total.
  2. A stream is full when it has queued as much as the accounts allow it. on_space follows once
     three quarters of that capacity are free.
  3. Everything that a stream holds is covered by its reservations, or charged to its client's
     account, until it is released. Shared bytes count once for the gateway, and for each client.
  4. on_gone follows on_open exactly once, unless the method calls `finish` first.
  5. A stream waits for a pool only once its earlier reservation there has been freed.
"""

from collections import defaultdict
from functools import partial

from libc.stdint cimport UINT64_MAX
from libc.stdlib cimport malloc
from libc.string cimport memcpy, memset

from kvnode._core.bytes.buf cimport kv_buf_free, kv_buf_trim, kv_put_u8
from kvnode._core.shared.meters cimport Counter, Histogram, meter_now_ns
from kvnode._core.shared.work cimport WORK_PYTHON, count_work
from kvnode.server.gateway.grpc.calls cimport (
    GRPC_CANCELLED,
    GRPC_CODES,
    GRPC_DEADLINE_EXCEEDED,
    GRPC_OK,
    GRPC_RESOURCE_EXHAUSTED,
    GRPC_UNAVAILABLE,
    GRPC_UNIMPLEMENTED,
    GRPC_UNKNOWN,
    PREFIX_BYTES,
    shared_drop,
    status_of,
)
from kvnode.server.gateway.grpc.stream_state cimport (
    ASKED,
    CALL_FINISHED,
    CALL_NEW,
    CALL_RESET,
    CALL_RUNNING,
    CALL_TRUNCATED,
    CALL_UNUSED,
    COVERING,
    WRITING,
    CallState,
    Segment,
    is_unary,
    reserve_output,
    write_prefix,
)
from kvnode.server.gateway.memory.accounts cimport (
    NODE_ACCOUNT,
    REDUCED_ROOM,
    STREAM_ROOM,
    client_of,
    holdings_of,
    with_copies,
)
from kvnode.server.gateway.memory.pools cimport (
    CHUNKS,
    JSON_CHUNKS,
    OVERSIZED,
    POOLS,
    RESPONSES,
    Holdings,
    Reservation,
)

from kvnode._core.shared import metrics
from kvnode._core.shared.refusals import report_refused_call

cdef enum:
    KEEP_BYTES = 4096  # an empty buffer up to this size is kept for reuse
    KEEP_OUTPUT_BYTES = 65536  # the same for the output of a call that is still open
    FEW_STREAMS = 64  # with more open calls than this, their buffers are kept small
    SLACK_MAX = 3  # such a buffer may be this many times the size of its unsent bytes
    KEEP_STREAMS = 2048  # at most this many unused streams keep their buffers
    STREAM_BYTES = 2048  # the fixed cost of a call here, in nghttp2 and in its method
    SLOW_MAX = 64
    GRANT_US = 2000000  # a watch stream must use a reservation within this time
    NO_POOL = POOLS  # for shared bytes in the general memory
    LATE_PART = 10  # a call that is abandoned in the last tenth of its timeout has timed out
    LATE_TIMEOUT_US_MIN = 950000  # 1 s, less the time that the client took to send the call

cdef Counter RPCS_STARTED = metrics.RPCS_STARTED
cdef Counter RPCS_HANDLED = metrics.RPCS_HANDLED
cdef Counter MESSAGES_SENT = metrics.MESSAGES_SENT
cdef Counter GRPC_SENT_BYTES = metrics.GRPC_SENT_BYTES
cdef Histogram RPC_TIME = metrics.RPC_TIME
cdef size_t NO_RPC = metrics.NO_RPC


cdef void clear_buffers(Stream *stream, size_t keep) noexcept:
    """Empties a stream's buffers and frees those larger than `keep` bytes."""
    for segment in stream.segments:
        if segment.shared != NULL and segment.n:
            shared_drop(segment.shared)
    stream.segments.clear()
    if stream.segments.capacity() * sizeof(Segment) > keep:
        stream.segments.shrink_to_fit()
    kv_buf_trim(&stream.input, keep)
    kv_buf_trim(&stream.metadata, keep)
    kv_buf_trim(&stream.out, keep)
    kv_buf_trim(&stream.text, keep)


cdef void trim_output(Stream *stream, bint is_in_burst) noexcept:
    """Frees the space of sent output, for which nobody is charged. A few streams may keep some."""
    cdef size_t unsent = stream.out.n - stream.out_at
    cdef size_t keep = STREAM_ROOM if stream.long_left else KEEP_OUTPUT_BYTES
    cdef uint8_t *smaller
    if unsent == 0:
        stream.out_at = 0
        kv_buf_trim(&stream.out, KEEP_BYTES if is_in_burst else keep)
    elif is_in_burst and stream.out.cap > KEEP_BYTES + SLACK_MAX * unsent:
        # Most of the buffer is unused, so the unsent bytes move into one that just fits them.
        smaller = <uint8_t *> malloc(unsent)
        if smaller != NULL:
            memcpy(smaller, stream.out.p + stream.out_at, unsent)
            kv_buf_free(&stream.out)
            stream.out = kv_buf(p=smaller, n=unsent, cap=unsent, err=0)
            stream.out_at = 0


cdef int check_output(Stream *stream) except -1:
    """Asserts invariant 1."""
    cdef size_t own = 0, shared = 0
    for segment in stream.segments:
        if segment.shared == NULL:
            own += segment.n
        else:
            shared += segment.n
    assert not stream.in_message, "a message was never ended"
    assert stream.queued == own + shared
    assert stream.out.n - stream.out_at == own == <size_t> stream.own_bytes
    return 0


cdef class Streams(CallTransport):
    """The streams of a gateway. `on_work` is called when a flush is needed."""

    def __cinit__(
        self,
        *,
        MemoryAccounts accounts not None,
        Admission admission=None,
        uint64_t max_message_bytes=2 << 20,
        **_,
    ):
        self.accounts = accounts
        self.pools = accounts.pools
        self.granted_watches = {}
        self.admission = Admission() if admission is None else admission
        self.max_message_bytes = max_message_bytes
        self.has_leader = True
        self.routes = RouteTable()
        self.slow_calls = []
        self.reports = RequestReports()

    def __dealloc__(self):
        cdef Stream *stream
        for stream in self.streams:
            clear_buffers(stream, keep=0)
            del stream
        kv_buf_free(&self.discarded)

    cdef uint64_t now(self) noexcept:
        return self.fixed_us or meter_now_ns() // 1000

    def set_clock(self, uint64_t us) -> None:
        """Fixes the time at `us`, for tests. 0 restores the real clock."""
        self.fixed_us = us

    # --- which calls are accepted ---------------------------------------------------------------

    def set_leader(self, bint has, bint end_streams=True) -> None:
        """Records whether this member knows a leader.

        Without one, new calls that require a leader are refused. With `end_streams`, so are the
        open streaming calls that require one.
        """
        cdef Stream *stream
        self.has_leader = has
        if not has and end_streams:
            for i in range(self.streams.size()):  # a callback may add streams
                stream = self.streams[i]
                is_running = stream.phase == CALL_RUNNING
                if is_running and stream.needs_leader and not is_unary(stream.route):
                    self.refuse(stream, GRPC_UNAVAILABLE, b"etcdserver: no leader")

    def close_calls(self, int status, str text="") -> None:
        """Refuses new calls and ends open streams with this status, until `accept_calls`."""
        self.closed_status = status
        self.closed_text = text.encode()
        self.end_streams(status, text)

    def accept_calls(self) -> None:
        """Undoes `close_calls`."""
        self.closed_status = GRPC_OK

    def end_streams(self, int status, str text not None) -> None:
        """Ends the client-streaming calls, such as watches, which never end by themselves."""
        cdef Stream *stream
        for i in range(self.streams.size()):  # a callback may add streams
            stream = self.streams[i]
            is_running = stream.phase == CALL_RUNNING
            if is_running and stream.route.client_streams and not stream.route.raw:
                self.refuse(stream, status, text.encode())

    # --- the table ------------------------------------------------------------------------------

    @property
    def open_streams(self) -> int:
        """The number of streams in use."""
        return self.streams.size() - self.unused.size()

    def check(self) -> None:
        """Asserts invariants 1 and 3, and that the lists match the streams' flags. For tests."""
        cdef Stream *stream
        unused = {stream.call.number for stream in self.unused}
        touched = {stream.call.number for stream in self.touched}
        unblocked = {stream.call.number for stream in self.unblocked}
        in_bytes = defaultdict(int)  # by account
        out_bytes = defaultdict(int)
        assert <size_t> len(unused) == self.unused.size(), "a stream was released twice"
        for stream in self.streams:
            assert (stream.phase == CALL_UNUSED) == (stream.call.number in unused)
            assert stream.touched == (stream.call.number in touched)
            assert stream.unblocked == (stream.call.number in unblocked)
            check_output(stream)
            if stream.phase != CALL_UNUSED:
                number = stream.account.number
                in_bytes[number] += stream.charged + stream.input.n * (not stream.is_input_covered)
                out_bytes[number] += stream.output_charged
                assert stream.own_bytes <= stream.output_charged + stream.output.size
                assert in_bytes[number] <= stream.account.in_bytes, "input is not charged"
                assert out_bytes[number] <= stream.account.out_bytes, "output is not charged"

    cdef Stream *new_stream(self, Account *account) except NULL:
        cdef Stream *stream
        if self.unused.empty():
            stream = new Stream()
            stream.call.number = <uint32_t> self.streams.size()
            self.deadlines_us.push_back(UINT64_MAX)
            self.streams.push_back(stream)
        else:
            stream = self.unused.back()
            self.unused.pop_back()
        stream.phase = CALL_NEW
        stream.call.reuse_count += 1
        stream.http_status = b"200"
        stream.started_us = self.now()
        stream.account = account
        self.charge(stream.call, STREAM_BYTES)
        return stream

    cdef void release(self, Stream *stream) noexcept:
        """Refunds the stream's memory to its account and makes it available for reuse."""
        if stream.phase == CALL_UNUSED:
            return
        for segment in stream.segments:
            if segment.shared != NULL and segment.n:
                self.count_shared(stream, segment.shared, -<int64_t> segment.n)
                self.drop_shared(segment.shared)
        stream.segments.clear()
        stream.account.queued_bytes -= stream.queued
        self.accounts.count_out(stream.account, -stream.output_charged)
        self.accounts.count_in(stream.account, -stream.charged)
        if stream.input.n or stream.upload.owner != NULL:
            self.drop_input(stream)
        if stream.output.owner != NULL:
            self.pools.release(&stream.output)
            self.granted_watches.pop(stream.call.number, None)
        clear_buffers(stream, KEEP_BYTES if self.unused.size() < KEEP_STREAMS else 0)
        # This keeps the reuse count. It also keeps `touched` and `unblocked`, because the stream
        # may still be in those lists.
        memset(<CallState *> stream, 0, sizeof(CallState))
        self.deadlines_us[stream.call.number] = UINT64_MAX
        self.unused.push_back(stream)

    cdef void drop_input(self, Stream *stream) noexcept:
        if not stream.is_input_covered:
            self.accounts.count_in(stream.account, -<int64_t> stream.input.n)
        if stream.upload.owner != NULL:
            self.pools.release(&stream.upload)
            stream.is_input_covered = False
        kv_buf_trim(&stream.input, KEEP_BYTES)

    cdef int touch(self, Stream *stream) except -1:
        """Schedules the stream for the next flush."""
        if not stream.touched:
            stream.touched = True
            self.touched.push_back(stream)
        return self.request_flush()

    cdef int request_flush(self) except -1:
        if not self.busy and not self.flush_requested and self.on_work is not None:
            self.flush_requested = True
            self.on_work()
        return 0

    # --- the start of a call --------------------------------------------------------------------

    cdef int open_call(self, Stream *stream, bint is_internal=False) except -1:
        """Starts a call whose headers are complete and whose route is known.

        An internal call, such as a step of a Lock, is left out of the metrics of RPCs, as in etcd.
        """
        stream.series = NO_RPC if is_internal else stream.route.series
        RPCS_STARTED.add(1, stream.series)
        stream.phase = CALL_RUNNING
        self.identify_by_certificate(stream)
        if stream.needs_leader and not self.has_leader:
            return self.refuse(stream, GRPC_UNAVAILABLE, b"etcdserver: no leader")
        if self.closed_status and not stream.route.always_open:
            return self.refuse(stream, self.closed_status, self.closed_text)
        return (<MethodHandler> stream.route.methods).on_open(stream.call, stream.route.method)

    cdef void identify_by_certificate(self, Stream *stream) noexcept:
        """Sets the user of a call that has a certificate with a common name, and no token."""
        if stream.name != NULL and not stream.has_token and len(<bytes> stream.name):
            stream.user = self.admission.identify(token=b"", name=<bytes> stream.name)

    cdef void set_timeout(self, Stream *stream, uint64_t timeout_us) noexcept:
        self.deadlines_us[stream.call.number] = stream.started_us + timeout_us

    cdef int on_held(self, Stream *stream) except -1:
        """Is called when a rate limit starts to delay the call."""
        return 0

    # --- output ---------------------------------------------------------------------------------

    cdef bint alive(self, CallHandle call) noexcept:
        return self.find(call) != NULL

    cdef int64_t room_of(self, Stream *stream) noexcept:
        """Returns the bytes of small messages that a stream may queue."""
        cdef int64_t unread_max = self.accounts.limits.unread
        if self.accounts.may_queue(
            stream.account, unread_max if is_unary(stream.route) else unread_max // 2
        ):
            return self.accounts.stream_room(stream.account)
        self.accounts.starve(stream.account)
        return 0

    cdef void charge_output(self, Stream *stream) noexcept:
        """Charges the account for the stream's own bytes, as far as no reservation covers them."""
        cdef int64_t size = stream.own_bytes + stream.collected_bytes
        if stream.output.owner != NULL and stream.output_phase != ASKED:
            size = max(size - stream.output.size, 0)
        self.accounts.count_out(stream.account, size - stream.output_charged)
        stream.output_charged = size

    cdef void count_shared(self, Stream *stream, SharedBytes *shared, int64_t n) noexcept:
        """Adds n of these bytes to what the stream's client holds."""
        cdef Holdings *holdings = holdings_of(stream.account)
        if shared.pool == NO_POOL:
            stream.account.out_bytes += n
        else:
            holdings.claimed[shared.pool] += n
            holdings.awaited[shared.pool] += n

    cdef void drop_shared(self, SharedBytes *shared) noexcept:
        """Drops a stream's reference. The last stream refunds the bytes to the gateway."""
        shared.sends -= 1
        if shared.sends == 0 and shared.pool == NO_POOL:
            self.accounts.shared_bytes -= shared.n
        elif shared.sends == 0:
            self.pools.add(shared.pool, -<int64_t> shared.n)
        shared_drop(shared)

    cdef int64_t request_space(self, CallHandle call) noexcept:
        cdef Stream *stream = self.find(call)
        if stream == NULL:
            return 0
        cdef int64_t limit = self.room_of(stream)
        if limit <= <int64_t> stream.queued:
            stream.blocked = True
        return limit - <int64_t> stream.queued

    cdef uint32_t account(self, CallHandle call) noexcept:
        cdef Stream *stream = self.find(call)
        return stream.account.number if stream != NULL else NODE_ACCOUNT

    cdef uint32_t user(self, CallHandle call) noexcept:
        cdef Stream *stream = self.find(call)
        return stream.user if stream != NULL else 0

    cdef uint64_t take_start(self, CallHandle call) noexcept:
        cdef Stream *stream = self.find(call)
        if stream == NULL:
            return 0
        stream.timed_by_method = True
        return stream.started_us

    cdef int report_message(self, CallHandle call, kv_slice body, Code code) except -1:
        cdef Stream *stream = self.find(call)
        if stream == NULL:
            return 0
        return self.reports.report(stream.account, stream.user, stream.route.kind, body, code)

    def count_replay(self, CallHandle call, uint64_t size, uint64_t work) -> None:
        cdef Stream *stream = self.find(call)
        if stream != NULL:
            client = &stream.account.client
            self.accounts.load.add_work(client, stream.user, work)
            if client.limit != NULL:
                (<object> client.limit).charge(size=size)

    cdef void charge(self, CallHandle call, int64_t n) noexcept:
        cdef Stream *stream = self.find(call)
        if stream != NULL:
            stream.charged += n
            self.accounts.count_in(stream.account, n)

    cdef int frame_response(self, Stream *stream, uint8_t *dst, uint64_t n) except -1:
        """Writes the prefix of a response message of n bytes, and counts the message."""
        MESSAGES_SENT.add(1, stream.series)
        GRPC_SENT_BYTES.add(n, stream.series)
        self.accounts.load.count_response(&stream.account.client, stream.user, stream.route.kind, n)
        return write_prefix(dst, n)

    cdef kv_buf *begin_message(self, CallHandle call) except NULL:
        """Within a long message, this starts its next chunk, which saves the copy of add_long."""
        cdef Stream *stream = self.find(call)
        if stream == NULL:
            kv_buf_trim(&self.discarded, KEEP_BYTES)
            return &self.discarded
        assert not stream.in_message
        reserve_output(stream, PREFIX_BYTES)
        stream.in_message = True
        stream.message_at = stream.out.n - PREFIX_BYTES
        if stream.long_left:  # a chunk has no prefix
            stream.out.n = stream.message_at
        return &stream.out

    cdef int end_message(self, CallHandle call) except -1:
        cdef Stream *stream = self.find(call)
        if stream == NULL:
            return 0
        assert stream.in_message
        stream.in_message = False
        if stream.out.err:
            raise MemoryError
        cdef size_t n = stream.out.n - stream.message_at
        if stream.long_left:
            assert 0 < n <= stream.long_left
            stream.long_left -= n
        else:
            self.frame_response(stream, stream.out.p + stream.message_at, n - PREFIX_BYTES)
        return self.queue_own(stream, n)

    cdef int undo_message(self, CallHandle call) except -1:
        cdef Stream *stream = self.find(call)
        if stream == NULL:
            return 0
        assert stream.in_message
        stream.in_message = False
        stream.out.n = stream.message_at
        stream.out.err = 0
        if stream.message_at == 0:
            # Otherwise every long read would keep a buffer the size of its first step's output.
            kv_buf_trim(&stream.out, KEEP_BYTES)
        return 0

    cdef int send_shared(
        self, CallHandle call, const uint8_t *head, size_t n, SharedBytes *tail
    ) except -1:
        cdef Stream *stream = self.find(call)
        if stream == NULL:
            return 0
        cdef uint8_t *dst = reserve_output(stream, PREFIX_BYTES + n)
        self.frame_response(stream, dst, n + tail.n)
        memcpy(dst + PREFIX_BYTES, head, n)
        self.queue_own(stream, PREFIX_BYTES + n)
        if tail.n == 0:
            return 0
        if tail.sends == 0 and stream.output_phase == WRITING:
            # The bytes may outlive this stream, so they take over their part of its reservation.
            tail.pool = stream.output.pool
            self.pools.add(tail.pool, tail.n)
            self.pools.resize(&stream.output, max(stream.output.size - <int64_t> tail.n, 0))
        elif tail.sends == 0:
            tail.pool = NO_POOL
            self.accounts.shared_bytes += tail.n
        tail.refs += 1
        tail.sends += 1
        stream.segments.push_back(Segment(tail, tail.n))
        stream.queued += tail.n
        stream.account.queued_bytes += tail.n
        self.count_shared(stream, tail, tail.n)
        return 0

    cdef int begin_long(self, CallHandle call, uint64_t n) except -1:
        cdef Stream *stream = self.find(call)
        if stream == NULL:
            return 0
        assert not stream.in_message and stream.long_left == 0
        self.frame_response(stream, reserve_output(stream, PREFIX_BYTES), n)
        stream.long_left = n
        return self.queue_own(stream, PREFIX_BYTES)

    cdef int add_long(self, CallHandle call, const uint8_t *p, size_t n) except -1:
        cdef Stream *stream = self.find(call)
        if stream == NULL or n == 0:
            return 0
        assert n <= stream.long_left
        memcpy(reserve_output(stream, n), p, n)
        stream.long_left -= n
        return self.queue_own(stream, n)

    cdef int queue_own(self, Stream *stream, size_t n) except -1:
        """Queues the last n bytes of `out`."""
        if stream.segments.empty() or stream.segments.back().shared != NULL:
            stream.segments.push_back(Segment(shared=NULL, n=0))
        stream.segments[stream.segments.size() - 1].n += n
        stream.queued += n
        stream.account.queued_bytes += n
        stream.own_bytes += n
        self.charge_output(stream)
        self.accounts.use_turn_budget(stream.account, n)
        return self.touch(stream)

    cdef void take_output(self, Stream *stream, uint8_t *to, size_t n) noexcept:
        """Moves the first n queued bytes to `to`. At least that many must be queued."""
        cdef Segment *segment
        cdef size_t part
        stream.queued -= n
        stream.account.queued_bytes -= n
        while n:
            segment = &stream.segments[stream.segments_at]
            part = min(n, segment.n)
            if segment.shared != NULL:
                # `segment.n` counts the unsent bytes, which are the last ones of the shared bytes.
                memcpy(to, segment.shared.data + segment.shared.n - segment.n, part)
                self.count_shared(stream, segment.shared, -<int64_t> part)
                if part == segment.n:
                    self.drop_shared(segment.shared)
            else:
                memcpy(to, stream.out.p + stream.out_at, part)
                stream.out_at += part
                stream.own_bytes -= part
            segment.n -= part
            if segment.n == 0:
                stream.segments_at += 1
            to += part
            n -= part
        # A whole response stays allocated until its end, and a LocalCall keeps what it takes.
        if stream.output.pool % OVERSIZED == CHUNKS and not stream.account.copies:
            self.shrink_output(stream, stream.own_bytes)
        self.charge_output(stream)
        # Erasing moves the remaining segments, so it waits until most of them have been sent.
        if stream.segments_at > stream.segments.size() // 2:
            stream.segments.erase(
                stream.segments.begin(), stream.segments.begin() + stream.segments_at
            )
            stream.segments_at = 0
        # Trimming could move or drop the message that a method is still writing.
        if not stream.in_message:
            trim_output(stream, is_in_burst=self.streams.size() - self.unused.size() > FEW_STREAMS)
        self.unblock(stream)

    cdef void unblock(self, Stream *stream) noexcept:
        """Schedules on_space for a blocked stream, if it has drained (invariant 2)."""
        if stream.unblocked or not stream.blocked:
            return
        cdef int64_t room = self.accounts.stream_room(stream.account)
        if not stream.wants_chunk:
            room = self.room_of(stream)
        if <int64_t> stream.queued < room // 4:
            stream.unblocked = True
            self.unblocked.push_back(stream)

    cdef int unblock_starved(self, bint is_timer) except -1:
        """Unblocks the streams that have waited for the output of others to be read."""
        if self.accounts.take_starved(is_timer):
            for stream in self.streams:
                self.unblock(stream)
        return 0 if self.unblocked.empty() else self.request_flush()

    cdef bint notify_space(self) except -1:
        """Makes the on_space callbacks that are due. Returns whether any were."""
        cdef vector[Stream *] due
        self.unblock_starved(is_timer=False)
        due.swap(self.unblocked)
        for stream in due:
            stream.unblocked = False
            if is_open(stream) and stream.blocked:
                stream.blocked = stream.wants_chunk = False
                (<MethodHandler> stream.route.methods).on_space(stream.call, stream.route.method)
        return not due.empty()

    # --- large output ---------------------------------------------------------------------------

    cdef int64_t request_chunk(self, CallHandle call, int64_t n, int64_t bytes_max) except -1:
        cdef Stream *stream = self.find(call)
        if stream == NULL:
            return 0
        cdef int64_t room = self.accounts.stream_room(stream.account) - <int64_t> stream.queued
        # A LocalCall collects each message. Half-collected ones could fill the pool, so it
        # reserves the whole message before the first chunk.
        cdef int64_t size = n if stream.account.copies else min(n, bytes_max)
        if (room > 0 or stream.output_phase == ASKED) and self.reserve_memory(stream, size, n):
            return max(room, <int64_t> REDUCED_ROOM)
        stream.blocked = stream.wants_chunk = True
        return 0

    cdef bint request_shared(self, CallHandle call, int64_t n, bint is_queued) except -1:
        if self.request_space(call) <= 0:
            return False
        if n <= self.accounts.limits.small:
            return True
        cdef Stream *stream = self.find(call)
        cdef bint may_send
        if is_queued and not stream.account.copies:
            self.withdraw(stream)
            may_send = self.may_claim(stream, CHUNKS, awaited_bytes=0)
        else:
            may_send = self.reserve_memory(stream, n, awaited_bytes=0)
        stream.blocked |= not may_send
        return may_send

    cdef bint is_awaited(self, Stream *stream, int64_t n) noexcept:
        """Whether the client seems to be reading this call, whose message lacks n more bytes."""
        return stream.queued == 0

    cdef bint may_claim(self, Stream *stream, int pool, int64_t awaited_bytes) noexcept:
        """Whether the client's share of a pool allows more output. If not, on_space follows."""
        cdef Account *account = stream.account
        if self.accounts.may_claim(account, pool):
            return True
        # A program may open 100 RangeStreams and read them one by one. The 99 unread ones use up
        # its share, and would take whatever becomes free. So the awaited one gets a second share.
        cdef bint has_share = holdings_of(account).claimed[pool] < 2 * self.accounts.share_of(pool)
        if has_share and not account.copies and self.is_awaited(stream, awaited_bytes):
            return True
        self.accounts.starve(account)
        return False

    cdef bint reserve_memory(self, Stream *stream, int64_t size, int64_t awaited_bytes) except -1:
        """Returns whether the stream has the memory for `size` more bytes of large output."""
        cdef Account *account = stream.account
        cdef Reservation *output = &stream.output
        cdef int pool = RESPONSES if account.copies and is_unary(stream.route) else CHUNKS
        if stream.output_phase == WRITING:
            return True
        size = with_copies(account, size)
        if stream.output_phase == ASKED and self.pools.is_granted(output) and output.size < size:
            self.withdraw(stream)  # a watch has read more events than when it asked
        if stream.output_phase == COVERING:
            if stream.is_paused or not self.may_claim(stream, pool, awaited_bytes):
                return False
            if account.copies and pool == CHUNKS:
                pool = JSON_CHUNKS
            if output.owner != NULL:
                # It may add to its queued chunks if that needs no wait (invariant 5).
                is_same_pool = output.pool == self.pools.pool_for(pool, size) == CHUNKS
                if account.copies or not (is_same_pool and self.pools.has_spare(pool, size)):
                    return False
                self.pools.resize(output, output.size + size)
            elif self.pools.has_spare(self.pools.pool_for(pool, size), size):
                self.pools.reserve(output, holdings_of(account), pool, size)
            else:
                resume = partial(self.on_granted, stream.call)
                self.pools.reserve(output, holdings_of(account), pool, size, resume)
                stream.output_phase = ASKED
        if not self.pools.is_granted(output):
            return False
        stream.output_phase = WRITING
        self.pools.set_awaited(output, True)
        return True

    def on_granted(self, CallHandle call) -> None:
        """Lets a stream go on that has waited for a pool."""
        cdef Stream *stream = self.streams[call.number]
        if not is_open(stream):
            self.withdraw(stream)
            return
        if stream.route.client_streams:
            self.granted_watches[call.number] = self.now()
        stream.blocked = True
        if not stream.unblocked:
            stream.unblocked = True
            self.unblocked.push_back(stream)
        self.request_flush()

    cdef int expire_grants(self, uint64_t now_us) except -1:
        """Frees the reservations that were granted for a watch which has since been canceled."""
        cdef Stream *stream
        for number, granted_us in list(self.granted_watches.items()):
            if now_us >= granted_us + GRANT_US:
                del self.granted_watches[number]
                stream = self.streams[number]
                if self.pools.is_granted(&stream.output):
                    self.withdraw(stream)
        return 0

    cdef void withdraw(self, Stream *stream) noexcept:
        """Gives up the reservation for output that has not been written, if there is one."""
        if stream.output_phase == ASKED:
            stream.output_phase = COVERING
            self.pools.release(&stream.output)

    cdef void end_output(self, CallHandle call) noexcept:
        cdef Stream *stream = self.find(call)
        if stream == NULL or stream.output_phase != WRITING:
            return
        if stream.account.copies and stream.long_left:
            return  # the reservation is for the whole message
        stream.output_phase = COVERING
        if stream.account.copies:
            size = with_copies(stream.account, stream.queued + stream.collected_bytes)
            self.shrink_output(stream, size)
        elif stream.own_bytes == 0 or stream.segments.back().shared != NULL:
            self.shrink_output(stream, 0)
        else:
            # A stored value can exceed today's limit on requests, and so the reservation.
            self.pools.resize(&stream.output, stream.own_bytes)
        self.charge_output(stream)

    cdef void cover(self, CallHandle call, Reservation *reservation) noexcept:
        cdef Stream *stream = self.find(call)
        if stream != NULL and reservation.owner != NULL:
            self.pools.set_awaited(reservation, True)
            stream.output = reservation[0]
            memset(reservation, 0, sizeof(Reservation))

    cdef void shrink_output(self, Stream *stream, int64_t size) noexcept:
        """Reduces the reservation for queued output to `size` bytes, if it has more."""
        if stream.output_phase != COVERING:
            return
        if size <= 0:
            self.pools.release(&stream.output)
        elif size < stream.output.size:
            self.pools.resize(&stream.output, size)

    cdef void on_collected(self, Stream *stream) noexcept:
        """Refunds the message that a LocalCall passes on. Its receiver charges it again."""
        cdef int64_t size = stream.output.size - with_copies(stream.account, stream.collected_bytes)
        stream.collected_bytes = 0
        if stream.output.owner != NULL:
            self.shrink_output(stream, size if stream.queued else 0)
            self.unblock(stream)
        self.charge_output(stream)

    # --- the end of a call ----------------------------------------------------------------------

    cdef int finish(self, CallHandle call, int grpc_status, bytes text) except -1:
        cdef Stream *stream = self.find(call)
        if stream == NULL:
            return 0
        assert not stream.in_message
        # The client expects the rest of a long message, so trailers can't follow here.
        cdef CallPhase phase = CALL_TRUNCATED if stream.long_left else CALL_FINISHED
        stream.long_left = 0
        return self.end_call(stream, phase, grpc_status, text)

    cdef int abandon(self, Stream *stream) except -1:
        """Ends a call that its client cancelled or whose connection was lost."""
        if not is_open(stream):
            return 0
        cdef bint was_running = stream.phase == CALL_RUNNING
        stream.phase = CALL_RESET
        if was_running:
            if stream.route.ends_soon:  # other calls normally end in this way
                self.accounts.load.count_error(&stream.account.client, stream.user)
            status = GRPC_DEADLINE_EXCEEDED if self.has_timed_out(stream) else GRPC_CANCELLED
            self.count_end(stream, status, b"")
            (<MethodHandler> stream.route.methods).on_gone(stream.call, stream.route.method)
        return 0

    cdef bint has_timed_out(self, Stream *stream) noexcept:
        """Returns whether the client of an abandoned call has given up because of its deadline.

        The client's timer starts before ours, so its reset usually arrives just before `expire`
        would end the call. Calls whose job is to wait, calls that a rate limit holds back, and
        short timeouts say nothing about this member's health.
        """
        cdef uint64_t deadline_us = self.deadlines_us[stream.call.number]
        if deadline_us == UINT64_MAX or not stream.route.ends_soon or stream.held:
            return False
        cdef uint64_t timeout_us = deadline_us - stream.started_us
        if timeout_us < LATE_TIMEOUT_US_MIN:
            return False
        return self.now() >= deadline_us - timeout_us // LATE_PART

    cdef int refuse(self, Stream *stream, int status, bytes text) except -1:
        """Ends a call with an error that does not come from its method."""
        cdef bint was_running = stream.phase == CALL_RUNNING
        if is_open(stream):
            self.end_call(stream, CALL_FINISHED, status, text)
            if was_running:
                (<MethodHandler> stream.route.methods).on_gone(stream.call, stream.route.method)
        return 0

    cdef int refuse_with_code(self, Stream *stream, Code code) except -1:
        status, text = status_of(code)
        return self.refuse(stream, status, text)

    cdef int refuse_for_memory(self, Stream *stream) except -1:
        count_work(WORK_PYTHON)
        is_full = self.accounts.exhausted or self.accounts.is_crowded()
        flag = "--max-all-clients-bytes" if is_full else "--max-client-bytes"
        report_refused_call("its client has no memory left: raise " + flag)
        return self.refuse(stream, GRPC_RESOURCE_EXHAUSTED, b"etcdserver: too many requests")

    cdef int refuse_unknown(self, Stream *stream, bytes path) except -1:
        return self.refuse(stream, GRPC_UNIMPLEMENTED, self.routes.describe_unknown(path))

    cdef int end_call(self, Stream *stream, CallPhase phase, int status, bytes text) except -1:
        """Ends an open call after its output. `phase` is CALL_FINISHED or CALL_TRUNCATED."""
        cdef const char *digits = b"0123456789ABCDEF"
        cdef uint8_t c
        cdef bint was_running = stream.phase == CALL_RUNNING
        stream.phase = phase
        stream.status = status
        self.withdraw(stream)
        if status != GRPC_OK:
            self.accounts.load.count_error(&stream.account.client, stream.user)
        # gRPC percent-encodes the status text. A local call has no connection, and gets it as it
        # is.
        for c in text:
            if stream.conn == NULL or (c' ' <= c <= c'~' and c != c'%'):
                kv_put_u8(&stream.text, c)
            else:
                kv_put_u8(&stream.text, c'%')
                kv_put_u8(&stream.text, digits[c >> 4])
                kv_put_u8(&stream.text, digits[c & 15])
        if was_running:
            self.count_end(stream, status, text)
        kv_buf_trim(&stream.metadata, KEEP_BYTES)
        if not stream.delivering:
            self.drop_input(stream)
        return self.touch(stream)

    cdef int expire(self, uint64_t now_us) except -1:
        """Ends the calls whose deadline has passed."""
        cdef size_t i
        for i in range(self.streams.size()):
            if self.deadlines_us[i] <= now_us:
                self.deadlines_us[i] = UINT64_MAX
                self.refuse(self.streams[i], GRPC_DEADLINE_EXCEEDED, b"context deadline exceeded")
        return 0

    cdef int count_end(self, Stream *stream, int status, bytes text) except -1:
        cdef Route *route = stream.route
        cdef uint64_t us = self.now() - stream.started_us
        # A method can't report when, or from where, a client has given up.
        cdef bint given_up = status in (GRPC_CANCELLED, GRPC_DEADLINE_EXCEEDED)
        # `timed_by_method` is set by `take_start`: such a method reports its calls to the logs.
        cdef bint reported = stream.timed_by_method and not given_up
        # A call that a rate limit still holds is not slow because of this node.
        if 0 < self.slow_us < us and is_unary(route) and not reported and not stream.held:
            if self.slow_count < SLOW_MAX:
                self.slow_calls.append(
                    (<str> route.path, us, status, client_of(stream.account, stream.user))
                )
            self.slow_count += 1
        if not 0 <= status < GRPC_CODES:
            status = GRPC_UNKNOWN
        if not reported and not route.raw:
            path = <str> route.path
            self.reports.report_call(stream.account, stream.user, path, status, text, us)
        RPCS_HANDLED.add(1, stream.series * GRPC_CODES + status)
        RPC_TIME.observe(us, 1, stream.series)
        return 0

    def set_slow(self, uint64_t us) -> None:
        """Records unary calls that take longer than `us` for `take_slow`. 0 turns this off."""
        self.slow_us = us

    def take_slow(self) -> tuple:
        """Returns and resets the first SLOW_MAX slow calls, and the number of all.

        A call is (path, microseconds, status, ClientIdentity).
        """
        out = self.slow_calls, self.slow_count
        self.slow_calls = []
        self.slow_count = 0
        return out
