# distutils: language = c++
"""Reads that take more than one slice. They continue turn by turn at the same revision.

`read_queue` hands over every RangeStream, and every Range that does not finish in its first slice.
Each slice uses a new snapshot, so that no pages stay pinned. There are three modes:

    LONG_WHOLE    The response is buffered, up to RESPONSE_BYTES_MAX (native clients, count_only).
    LONG_CHUNKED  One message of any size (a unary gRPC Range). The first pass computes its size
                  without reading values. The second sends it in chunks as the client reads them.
    LONG_STREAM   RangeStream: several messages, each in those two passes. As in etcd, the first
                  has 10 keys. The number doubles after a message below half of stream_bytes, and
                  halves after one above twice that. The last carries the header, more and count.

Every read-only Txn runs here too (mvcc/read_only_txn). It is chunked for gRPC, and otherwise whole.

Invariants:
  1. A chunked read holds one slice, plus its items if it is sorted, but never the whole response.
  2. Both passes read the same revision, so a difference in size means corruption.
  3. A client that stops reading costs only its entry in the list. Freeing waits for the lowest
     revision being read, but only for a limited time. After that the read ends with an error.
  4. A turn reads at most TURN_SLICES slices, round-robin.
  5. Buffered output is charged to its client. Of all buffered reads whose clients are full, only
     one continues at a time.
"""

from libc.string cimport memset
from libcpp.algorithm cimport rotate

from kvnode._core.bytes.buf cimport (
    kv_buf_clear, kv_buf_free, kv_buf_trim, kv_put_bytes, kv_put_varint, kv_slice, kv_varint_size,
)
from kvnode._core.codec.envelope cimport STATE_EXECUTED
from kvnode._core.codec.field_numbers cimport TAG_RANGE_STREAM_RESPONSE_RANGE_RESPONSE
from kvnode._core.codec.kv_messages cimport decode_range, header_size, put_header, range_finish
from kvnode._core.admission.memory_accounts cimport MemoryAccounts
from kvnode._core.gateway.responses cimport call_of
from kvnode._core.http2.calls cimport GRPC_RESOURCE_EXHAUSTED
from kvnode._core.mvcc.ranges cimport (
    RANGE_MORE, range_back, range_free, range_init, range_save, range_step,
)
from kvnode._core.mvcc.read_only_txn cimport (
    read_txn_bytes, read_txn_free, read_txn_init, read_txn_step,
)
from kvnode._core.mvcc.records cimport REC_CORRUPT, REC_NOMEM, REC_NONE, REC_OK
from kvnode._core.mvcc.revision_set cimport revisions_bytes
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.meters cimport meter_now_ns
from kvnode._core.shared.request_meters cimport meter_long_range, meter_response
from kvnode._core.shared.work cimport SLICE_WORK, count_work

from kvnode.base.limits import RESPONSE_BYTES_MAX

cdef enum:
    LONG_WHOLE = 0
    LONG_CHUNKED = 1
    LONG_STREAM = 2

    SLICE_BYTES = 262144
    SORT_BYTES_MAX = 268435456   # the memory for the items of all sorted reads together
    TURN_SLICES = 2
    FIRST_KEYS = 10
    LARGE_HELD_BYTES = 65536     # a read that holds less is never refused for its memory


cdef int read_slice(RangeReader reader, RangeState *state, kv_buf *out) noexcept nogil:
    return range_step(state, &reader.store.ops, reader.txn, <int64_t> reader.heads.freed,
                      SLICE_WORK, SLICE_BYTES, out)


cdef int read_code(int rc) noexcept nogil:
    """Converts the REC_* of a finished read to a CODE_*."""
    if rc == REC_OK:
        return CODE_OK
    if rc == REC_NONE:
        return CODE_COMPACTED
    if rc == REC_NOMEM:
        return CODE_TOO_MANY_REQUESTS
    return CODE_CORRUPT if rc == REC_CORRUPT else CODE_UNAVAILABLE


cdef void long_free(LongRead *r) noexcept nogil:
    range_free(&r.state)
    read_txn_free(&r.txn)
    kv_buf_free(&r.saved.at)
    kv_buf_free(&r.out)
    del r


cdef bint holds_too_much(MemoryAccounts accounts, const LongRead *r) noexcept:
    return r.held > LARGE_HELD_BYTES and accounts.over_limit(accounts.of(&r.ref))


cdef int size_slice(RangeReader reader, LongRead *r) noexcept:
    """Runs a slice of the first pass. Returns REC_OK when the message's size is known."""
    cdef int rc = read_slice(reader, &r.state, &r.out)
    r.last = rc == REC_OK
    r.more = r.state.more
    r.count = r.state.count
    return REC_OK if rc == RANGE_MORE and r.state.stopped else rc


cdef int send_slice(Calls calls, RangeReader reader, LongRead *r) except -100:
    """Runs a slice of the second pass. Returns REC_OK when the message is complete."""
    cdef int rc = read_slice(reader, &r.state, &r.out)
    if rc == RANGE_MORE and r.state.stopped:
        if r.last:
            range_finish(&r.out, &r.req, r.more, r.count)
        rc = REC_OK
    return send_chunk(calls, r, rc)


cdef int send_chunk(Calls calls, LongRead *r, int rc) except -100:
    """Sends the output of a slice that ended with `rc`. Returns `rc`, or a failure."""
    if rc != REC_OK and rc != RANGE_MORE:
        return rc
    if r.out.err:
        return REC_NOMEM
    if r.out.n > r.left or (rc == REC_OK and r.out.n != r.left):
        return REC_CORRUPT
    r.left -= r.out.n
    r.sent += r.out.n
    calls.add_long(call_of(&r.ref), r.out.p, r.out.n)
    kv_buf_clear(&r.out)
    return rc


cdef int64_t next_keys_max(LongRead *r, int64_t stream_bytes) noexcept:
    """Returns the number of keys for a RangeStream's next message, given the one just sent."""
    # etcd includes the header's revision, more and count in the size.
    cdef int64_t size = (r.state.size + 5 + kv_varint_size(<uint64_t> r.head.revision)
                         + 1 + kv_varint_size(<uint64_t> r.keys_max + 1))
    if size < stream_bytes // 2:
        return r.keys_max * 2
    return max(r.keys_max // 2, 1) if size > stream_bytes * 2 else r.keys_max


cdef void start_sizing(LongRead *r, int64_t keys_max) noexcept:
    """Starts the first pass of a RangeStream's next message."""
    r.keys_max = min(keys_max, r.state.limit - r.state.emitted) if r.state.limit else keys_max
    range_save(&r.state, &r.saved)
    r.state.size = 0
    r.state.sizing = True
    r.state.stop_hard = False
    r.state.stop_at = r.state.emitted + r.keys_max


cdef class LongReads:
    """The long reads in progress. `stream_bytes` is the target size of a RangeStream message."""

    def __cinit__(self, ResponseWriters writers not None, int64_t stream_bytes,
                  uint64_t message_bytes_max):
        self.writers = writers
        self.stream_bytes = stream_bytes
        self.message_bytes_max = message_bytes_max
        # A whole response is copied once, and both copies must fit into the gateway's memory.
        self.whole_bytes_max = min(message_bytes_max, RESPONSE_BYTES_MAX,
                                   writers.accounts.all_max // 5 * 3)

    def __dealloc__(self):
        for r in self.reads:
            long_free(r)

    def lowest(self) -> int:
        """Returns the lowest revision being read, or 0 if there is none."""
        cdef int64_t revision, lowest = 0
        for r in self.reads:
            revision = r.txn.lowest if r.is_txn else r.state.revision
            lowest = min(lowest, revision) if lowest else revision
        return lowest

    cdef size_t sort_space(self) noexcept nogil:
        """Returns the bytes left for a sorted read: at least 1, because 0 means unlimited."""
        cdef size_t used = 0
        count_work(self.reads.size() // 8)
        for r in self.reads:
            used += (r.state.items_cap + r.txn.range.items_cap) * sizeof(r.state.items[0])
        return SORT_BYTES_MAX - used if used < SORT_BYTES_MAX else 1

    # --- starting -------------------------------------------------------------------------------

    cdef LongRead *new_read(self, const RequestHandle *ref, const uint8_t *body, size_t n,
                            const RespHeader *head) except NULL:
        cdef LongRead *r = new LongRead()
        r.body.assign(body, body + n)
        r.ref = ref[0]
        r.head = head[0]
        r.queued_ns = self.queued_ns
        r.started_ns = meter_now_ns()
        self.writers.accounts.count_long(ref, 1)
        return r

    cdef int take(self, const RequestHandle *ref, const uint8_t *body, size_t body_n,
                  RangeState *state, int phase, const RespHeader *head, const uint8_t *done,
                  size_t done_n) except -1:
        cdef LongRead *r = self.new_read(ref, body, body_n, head)
        decode_range(r.body.data(), body_n, &r.req)
        r.state = state[0]
        r.state.req = &r.req
        memset(state, 0, sizeof(RangeState))
        r.head.revision = r.state.head_revision
        if self.writers.of(ref).calls is not None and not r.req.count_only:
            r.mode = LONG_CHUNKED
            r.saved.phase = phase
            r.state.sizing = True
            r.state.size = done_n
        else:
            kv_put_bytes(&r.out, done, done_n)
        self.charge(r)
        self.reads.push_back(r)
        return 0

    cdef int start_stream(self, const RequestHandle *ref, const uint8_t *body, size_t body_n,
                          const RespHeader *head, RangeReader reader) except -1:
        cdef LongRead *r = self.new_read(ref, body, body_n, head)
        decode_range(r.body.data(), body_n, &r.req)
        cdef int code = range_init(&r.state, &r.req, <int64_t> reader.heads.revision,
                                   <int64_t> reader.heads.compacted, NULL, &r.out)
        r.mode = LONG_STREAM
        if code != CODE_OK:
            return self.end(r, code)
        r.head.revision = r.state.head_revision
        start_sizing(r, FIRST_KEYS)
        if not self.step_one(reader, r):
            self.reads.push_back(r)
        return 0

    cdef int start_txn(self, const RequestHandle *ref, const uint8_t *body, size_t body_n,
                       const RespHeader *head, RangeReader reader) except -1:
        cdef LongRead *r = self.new_read(ref, body, body_n, head)
        r.is_txn = True
        r.mode = LONG_WHOLE if self.writers.of(ref).calls is None else LONG_CHUNKED
        cdef int rc = read_txn_init(&r.txn, reader, kv_slice(r.body.data(), body_n), head)
        if rc != REC_OK:
            return self.end(r, read_code(rc))
        if not self.step_one(reader, r):
            self.reads.push_back(r)
        return 0

    # --- turns ----------------------------------------------------------------------------------

    def step(self, RangeReader reader not None) -> bool:
        """Advances some reads by one slice. Returns True if more work is ready."""
        cdef size_t _
        cdef int slices = 0
        cdef LongRead *r
        cdef ResponseWriter writer
        cdef bint ready = False
        cdef size_t served = 0       # the reads up to the last that got a slice
        cdef size_t kept = 0
        # The other reads stay in the list during a slice, because sort_space counts them.
        for _ in range(self.reads.size()):
            r = self.reads.front()
            self.reads.pop_front()
            writer = self.writers.of(&r.ref)
            if not writer.alive(&r.ref):
                self.note(r, CODE_CANCELLED, meter_now_ns())
                self.drop(r)
                continue
            if slices < TURN_SLICES and self.may_continue(writer, r):
                slices += 1
                if self.step_one(reader, r):
                    continue
                served = kept + 1
            ready = self.may_continue(writer, r) or ready
            self.reads.push_back(r)
            kept += 1
        # The reads that got a slice come last in the next turn.
        rotate(self.reads.begin(), self.reads.begin() + served, self.reads.end())
        return ready

    cdef bint may_continue(self, ResponseWriter writer, LongRead *r) noexcept:
        """Whether there is space for the output of another slice."""
        cdef MemoryAccounts accounts = self.writers.accounts
        if r.is_txn and not r.txn.measured:
            return True
        if r.mode != LONG_WHOLE:
            return r.state.sizing or writer.calls.space(call_of(&r.ref)) > 0
        if not accounts.full(accounts.of(&r.ref)):
            return True
        if self.large == NULL and not accounts.crowded(1):
            self.large = r
        return self.large == r

    cdef void charge(self, LongRead *r) noexcept:
        cdef MemoryAccounts accounts = self.writers.accounts
        accounts.count_out(accounts.of(&r.ref), <int64_t> r.out.n - r.charged)
        r.charged = <int64_t> r.out.n
        cdef int64_t held = (r.body.size() + read_txn_bytes(&r.txn)
                             + revisions_bytes(&r.state.stamped))
        accounts.count_in(accounts.of(&r.ref), held - r.held)
        r.held = held

    cdef bint step_one(self, RangeReader reader, LongRead *r) except -1:
        """Advances a read by one slice. Returns True if it has ended and was freed."""
        cdef ResponseWriter writer = self.writers.of(&r.ref)
        cdef int rc
        if r.is_txn:
            return self.step_txn(writer, reader, r)
        r.state.items_bytes_max = self.sort_space()
        if r.mode == LONG_WHOLE:
            return self.step_whole(reader, r)
        # Both passes of a small message take less than a slice.
        for _ in range(2):
            if r.state.sizing:
                rc = size_slice(reader, r)
                self.charge(r)          # the second pass needs no more memory than this
                if holds_too_much(self.writers.accounts, r):
                    rc = REC_NOMEM
                if rc == RANGE_MORE:
                    return False
                if rc != REC_OK:
                    self.end(r, read_code(rc))
                    return True
                if self.start_message(writer.calls, r):
                    return True
            if writer.calls.space(call_of(&r.ref)) <= 0:
                break
            rc = send_slice(writer.calls, reader, r)
            if rc == RANGE_MORE:
                break
            if rc != REC_OK or r.last:
                self.end(r, read_code(rc))
                return True
            start_sizing(r, next_keys_max(r, self.stream_bytes))
        if r.out.n == 0 and writer.calls.space(call_of(&r.ref)) <= 0:
            kv_buf_trim(&r.out, 0)
        return False

    cdef bint step_whole(self, RangeReader reader, LongRead *r) except -1:
        cdef int rc = read_slice(reader, &r.state, &r.out)
        self.charge(r)
        return self.refuse_large(r, r.out.n) or self.end_slice(r, rc)

    cdef bint step_txn(self, ResponseWriter writer, RangeReader reader, LongRead *r) except -1:
        """Runs a slice of each pass, so that a small Txn is answered at once."""
        cdef MemoryAccounts accounts = self.writers.accounts
        cdef int rc
        if not r.txn.measured:
            rc = self.txn_slice(reader, r)
            self.charge(r)
            if holds_too_much(accounts, r):
                rc = REC_NOMEM
            if rc != REC_OK or r.txn.code:
                return self.end_slice(r, rc)
            r.left = r.txn.whole.size
            if self.refuse_large(r, r.left):
                return True
            if r.mode == LONG_CHUNKED:
                writer.calls.begin_long(call_of(&r.ref), r.left)
        rc = self.txn_slice(reader, r)
        if r.mode == LONG_CHUNKED:
            rc = send_chunk(writer.calls, r, rc)
            kv_buf_trim(&r.out, 0)
        self.charge(r)
        return self.end_slice(r, rc)

    cdef int txn_slice(self, RangeReader reader, LongRead *r) noexcept:
        r.txn.sort_bytes_max = self.sort_space()
        cdef int rc = read_txn_step(&r.txn, reader, SLICE_WORK, SLICE_BYTES, &r.out)
        return rc

    cdef bint end_slice(self, LongRead *r, int rc) except -1:
        """Ends the read unless `rc` is RANGE_MORE. Returns whether it has ended."""
        if rc != RANGE_MORE:
            self.end(r, r.txn.code or read_code(rc))
        return rc != RANGE_MORE

    cdef bint refuse_large(self, LongRead *r, uint64_t size) except -1:
        """Ends the read if it may not send `size` bytes at once. Returns whether it has ended."""
        cdef ResponseWriter writer = self.writers.of(&r.ref)
        if r.mode == LONG_WHOLE and size > self.whole_bytes_max:
            writer.refuse(&r.ref, CODE_REQUEST_TOO_LARGE, b"the response is larger than %d bytes: "
                          b"read fewer keys at a time" % self.whole_bytes_max)
        elif size > self.message_bytes_max:
            writer.calls.finish(
                call_of(&r.ref), GRPC_RESOURCE_EXHAUSTED, b"grpc: trying to send message larger "
                b"than max (%d vs. %d)" % (size, self.message_bytes_max))
        else:
            return False
        self.note(r, CODE_REQUEST_TOO_LARGE, meter_now_ns())
        self.drop(r)
        return True

    cdef bint start_message(self, Calls calls, LongRead *r) except -1:
        """Starts the second pass. Returns True if the message is too large and the read ended."""
        cdef uint64_t inner = r.state.size
        kv_buf_clear(&r.out)
        if r.mode == LONG_STREAM:
            if r.last:
                inner += 2 + header_size(&r.head)
            kv_put_varint(&r.out, TAG_RANGE_STREAM_RESPONSE_RANGE_RESPONSE)
            kv_put_varint(&r.out, inner)
        r.left = r.out.n + inner
        if self.refuse_large(r, r.left):
            return True
        if r.last or r.mode == LONG_CHUNKED:
            put_header(&r.out, &r.head)
        calls.begin_long(call_of(&r.ref), r.left)
        r.state.sizing = False
        r.state.stop_at = r.state.emitted
        r.state.stop_hard = True
        if range_back(&r.state, &r.saved) != REC_OK:
            raise MemoryError
        return False

    # --- ending ---------------------------------------------------------------------------------

    def refuse_all(self, int code) -> None:
        """Ends all reads with `code`, even in the middle of a message."""
        cdef deque[LongRead *] todo
        todo.swap(self.reads)
        for r in todo:
            self.end(r, code)

    cdef int cancel(self, uint32_t writer, uint32_t conn, uint32_t generation,
                    uint32_t id) except -1:
        cdef size_t i
        cdef LongRead *r
        count_work(self.reads.size() // 8)
        for i in range(self.reads.size()):
            r = self.reads[i]
            if (r.ref.id == id and r.ref.conn == conn and r.ref.generation == generation
                    and r.ref.writer == writer):
                self.reads.erase(self.reads.begin() + i)
                return self.end(r, CODE_CANCELLED)
        return 0

    cdef int end(self, LongRead *r, int code) except -1:
        cdef ResponseWriter writer = self.writers.of(&r.ref)
        cdef uint64_t now = meter_now_ns()
        self.note(r, code, now)
        if r.mode != LONG_WHOLE:
            writer.calls.finish_code(call_of(&r.ref), code)
        elif code == CODE_OK:
            writer.respond(&r.ref, CODE_OK, STATE_EXECUTED, r.out.p, r.out.n)
        else:
            writer.refuse(&r.ref, code)
        if r.is_txn:
            meter_response(KIND_TXN, code != CODE_OK, now - r.queued_ns, 1)
        elif r.mode != LONG_WHOLE:
            meter_long_range(code, now - r.started_ns)
        return self.drop(r)

    cdef int note(self, LongRead *r, int code, uint64_t now_ns) except -1:
        """Reports a read that has ended, if it was slow."""
        if self.writers.slow.wants(&r.ref, now_ns):
            self.writers.slow.note(
                &r.ref, KIND_TXN if r.is_txn else KIND_RANGE,
                kv_slice(r.body.data(), r.body.size()), code, r.sent + r.out.n, r.queued_ns,
                r.started_ns)
        return 0

    cdef int drop(self, LongRead *r) except -1:
        kv_buf_clear(&r.out)
        self.charge(r)
        self.writers.accounts.count_in(self.writers.accounts.of(&r.ref), -r.held)
        if self.large == r:
            self.large = NULL
        self.writers.accounts.count_long(&r.ref, -1)
        long_free(r)
        return 0
