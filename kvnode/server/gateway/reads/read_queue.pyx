# distutils: language = c++
"""Queues a gateway's reads for read indexes and answers them from read snapshots.

A linearizable read must see every write that was acknowledged before it arrived. So the gateway
asks for a read index: the leader's commit index, confirmed by a quorum. It answers once this member
has applied that index. One read index serves all reads that had arrived when it was requested. A
serializable read needs none.

Every valid Range and read-only Txn comes here, whatever its protocol. `linearizable_reads` requests
the read indexes and supplies the snapshots. This module decides which read is answered when. A read
that must wait is queued in its client's account (memory/accounts).

Invariants:
  1. A read is never answered using a read index that was requested before the read arrived. Reads
     in `waiting` have a read index. Reads in `arriving` came later and get the next one.
  2. A Range that takes more than a step continues in `long_reads` and does not delay other reads.
  3. If a client does not read its responses, its reads wait in its account until it does.
  4. Read permission is checked in the snapshot that answers the read.
  5. Reads also wait in the account once their client, or all clients, have had their share of the
     turn.
  6. If there is no free memory for its large response, a read waits as a long read. So it keeps its
     read index, and its client's other requests go on.
"""

from libcpp.algorithm cimport swap

from kvnode._core.bytes.buf cimport kv_buf_free, kv_buf_trim, kv_put_bytes
from kvnode._core.bytes.protobuf_fields cimport put_int_field
from kvnode._core.codec.field_numbers cimport TAG_RANGE_REVISION
from kvnode._core.codec.kv_messages cimport decode_range
from kvnode._core.mvcc.range_reader cimport reader_serve
from kvnode._core.mvcc.ranges cimport RangePhase, RangeState, needs_sorting, range_free, range_init
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.meters cimport meter_now_ns
from kvnode._core.shared.request_meters cimport (
    READ_ONLY_TXN,
    meter_range,
    meter_ranges,
    meter_response,
)
from kvnode._core.shared.work cimport (
    DECODED_PER_WORK,
    QUEUE_WORK,
    count_work,
    work_clock,
    work_clock_reached,
    work_done,
)
from kvnode._core.storage.store cimport STATUS_PAUSED, Status
from kvnode.server.gateway.memory.accounts cimport GO, NODE_ACCOUNT, READS, Account, WaitingRequest
from kvnode.server.gateway.memory.pools cimport CHUNKS, RESPONSES, Reservation
from kvnode.server.gateway.reads.long_reads cimport read_code, read_step

cdef enum:
    KEEP_BYTES = 1 << 20  # a buffer up to this size is kept for reuse
    RESOLVED_KEEP_BYTES = 1 << 16


cdef inline size_t set_bytes(ReadSet *reads) noexcept nogil:
    return reads.bodies.n + reads.items.size() * sizeof(ReadItem)


cdef void clear_set(ReadSet *reads) noexcept nogil:
    reads.items.clear()
    if reads.items.capacity() * sizeof(ReadItem) > KEEP_BYTES:
        reads.items.shrink_to_fit()
    kv_buf_trim(&reads.bodies, KEEP_BYTES)


cdef int check_set(ReadSet *reads, bint serializable) except -1:
    cdef size_t at = 0
    for item in reads.items:
        assert item.at == at
        assert ((item.flags & READ_SERIALIZABLE) != 0) == serializable, "a read is in the wrong set"
        at += item.n
    assert at == reads.bodies.n
    return 0


cdef class ReadQueue:
    """Sends responses to `writers`, with the ids `member` and `cluster` in their headers.

    `stream_bytes` is the target size of a RangeStream message. No message larger than
    `message_bytes_max` is sent; the default is grpc-go's.
    """

    def __cinit__(
        self,
        ResponseWriters writers not None,
        Admission admission not None,
        *,
        member,
        cluster,
        stream_bytes,
        message_bytes_max=0x7fffffff,
    ):
        self.writers = writers
        self.admission = admission
        self.accounts = writers.accounts
        self.longs = LongReads(writers, stream_bytes, message_bytes_max)
        self.finder = RevisionFinder()
        self.head.member_id = member
        self.head.cluster_id = cluster

    def __dealloc__(self):
        kv_buf_free(&self.waiting.bodies)
        kv_buf_free(&self.arriving.bodies)
        kv_buf_free(&self.serializable.bodies)
        kv_buf_free(&self.resolved)

    def check(self) -> None:
        """Asserts that each read is in its set with its body, and checks the long reads."""
        check_set(&self.waiting, serializable=False)
        check_set(&self.arriving, serializable=False)
        check_set(&self.serializable, serializable=True)
        self.longs.check()

    def set_term(self, unsigned long long term) -> None:
        """Sets the Raft term in response headers."""
        self.head.raft_term = term

    cdef int add_read(
        self, const RequestHandle *ref, int flags, const uint8_t *p, size_t n
    ) except -1:
        """Queues a valid read. It waits in the account first if its client may not read now."""
        cdef Account *account = self.accounts.of(ref)
        if not account.waiting[<int> READS].empty() or self.accounts.for_read(account) != GO:
            return self.postpone(ref, flags, p, n)
        return self.enqueue(ref, flags, p, n)

    cdef int postpone(
        self, const RequestHandle *ref, int flags, const uint8_t *p, size_t n
    ) except -1:
        """Makes a read wait in its client's account."""
        cdef WaitingRequest *waiting = self.accounts.add_waiting(ref, READS, KIND_RANGE, p, n)
        waiting.read_flags = flags
        return 0

    cdef int enqueue(
        self, const RequestHandle *ref, int flags, const uint8_t *p, size_t n
    ) except -1:
        cdef ReadSet *reads = &self.serializable if flags & READ_SERIALIZABLE else &self.arriving
        if reads.items.empty():
            reads.since_ns = meter_now_ns()
        reads.items.push_back(ReadItem(ref=ref[0], flags=flags, at=reads.bodies.n, n=n))
        kv_put_bytes(&reads.bodies, p, n)
        if reads.bodies.err:
            raise MemoryError
        return 0

    cdef size_t held_bytes(self) noexcept nogil:
        """Returns the memory held by queued reads."""
        return set_bytes(&self.waiting) + set_bytes(&self.arriving) + set_bytes(&self.serializable)

    # --- reads ----------------------------------------------------------------------------------

    @property
    def wants_turn(self) -> bool:
        """Whether any read is queued, waiting or in progress."""
        return not (
            self.serializable.items.empty()
            and self.arriving.items.empty()
            and self.waiting.items.empty()
            and self.longs.reads.empty()
        )

    @property
    def reads_queued(self) -> int:
        """The number of reads that have no read index yet."""
        return self.arriving.items.size()

    @property
    def reads_waiting(self) -> int:
        """The number of reads that wait for their read index, or for it to be applied."""
        return self.waiting.items.size()

    @property
    def reads_serializable(self) -> int:
        """The number of reads that need no read index."""
        return self.serializable.items.size()

    def start_read_index(self) -> None:
        """Assigns the new reads to the next read index. Request it after this call."""
        assert self.waiting.items.empty()
        swap(self.waiting, self.arriving)

    def serve_waiting(self, RangeReader reader) -> None:
        """Answers the waiting reads from the reader's snapshot."""
        self.serve(reader, &self.waiting)

    def serve_serializable(self, RangeReader reader) -> None:
        """Answers the serializable reads from the reader's snapshot."""
        self.serve(reader, &self.serializable)

    def refuse_waiting(self, Code code) -> None:
        """Refuses the waiting reads, for example when there is no leader."""
        self.refuse_set(&self.waiting, code)

    def refuse_all(self, Code code) -> None:
        """Refuses all reads except those that wait in their clients' accounts."""
        self.refuse_set(&self.waiting, code)
        self.refuse_set(&self.arriving, code)
        self.refuse_set(&self.serializable, code)
        self.longs.refuse_all(code)

    cdef int note_end(self, const ReadItem *item, kv_slice body, Code code, size_t size) except -1:
        """Reports a read of the current set to the logs. Its response has `size` bytes."""
        if not self.writers.slow.may_report(&item.ref, code, self.started_ns):
            return 0
        cdef RequestHandle ref = item.ref
        if not self.writers.of(&ref).alive(&ref):
            ref.account = NODE_ACCOUNT  # its own account may belong to another client by now
        if not self.writers.slow.try_take_lines(&ref, code, self.started_ns):
            return 0
        return self.writers.slow.note(
            &ref,
            KIND_TXN if item.flags & READ_TXN else KIND_RANGE,
            body,
            code,
            size,
            self.queued_ns,
            self.started_ns,
        )

    cdef int refuse_set(self, ReadSet *reads, Code code) except -1:
        self.queued_ns = reads.since_ns
        self.started_ns = meter_now_ns()
        for item in reads.items:
            self.note_end(&item, kv_slice(reads.bodies.p + item.at, item.n), code, size=0)
            self.writers.of(&item.ref).refuse(&item.ref, code)
            meter_response(
                <int> READ_ONLY_TXN if item.flags & READ_TXN else <int> KIND_RANGE,
                failed=True,
                ns=meter_now_ns() - reads.since_ns,
                times=1,
            )
        clear_set(reads)
        return 0

    cdef int serve(self, RangeReader reader, ReadSet *reads) except -1:
        cdef Account *account
        cdef ResponseWriter writer
        cdef const uint8_t *p
        cdef bint had_share
        cdef uint64_t before, started
        if reads.items.empty():
            return 0
        self.queued_ns = reads.since_ns
        self.started_ns = meter_now_ns()
        self.admission.use_snapshot(reader)
        cdef uint64_t until = work_clock() + QUEUE_WORK
        for item in reads.items:
            writer = self.writers.of(&item.ref)
            p = reads.bodies.p + item.at
            if not writer.alive(&item.ref):
                self.note_end(&item, kv_slice(p, item.n), CODE_CANCELLED, size=0)
                continue
            account = self.accounts.of(&item.ref)
            # The read waits if its client may not read now (`for_read`), or has had its share of
            # the turn (invariants 3 and 5). It is queued again later, and then gets a new read
            # index unless it is serializable.
            had_share = self.accounts.used_turn_budget(account) or work_clock_reached(until)
            if had_share or self.accounts.for_read(account) != GO:
                self.postpone(&item.ref, item.flags, p, item.n)
                continue
            before = work_done()
            started = work_clock()
            count_work(item.n // DECODED_PER_WORK)
            if item.flags & READ_TXN:
                self.serve_txn(reader, &item, p)
            else:
                self.serve_range(reader, writer, &item, p)
            self.accounts.charge_work(&item.ref, work_done() - before, work_clock() - started)
        cdef uint64_t ended = meter_now_ns()
        meter_ranges(ended - self.started_ns, ended - reads.since_ns)
        clear_set(reads)
        return 0

    cdef int serve_range(
        self, RangeReader reader, ResponseWriter writer, ReadItem *item, const uint8_t *p
    ) except -1:
        cdef kv_buf *out
        cdef size_t base
        cdef RangeReq req
        cdef Code code = decode_range(p, item.n, &req)
        if code == CODE_OK and self.admission.auth_enabled and item.ref.user != USER_NODE:
            code = self.admission.admit_read(reader, item.ref.user, req.key, req.range_end)
        cdef kv_slice body = kv_slice(p, item.n)
        # A request may name a time instead of a revision. A `time_ms` of 0 means that it doesn't.
        if code == CODE_OK and req.time_ms:
            code = self.resolve_time(reader, &req, &body)
        if code:
            self.note_end(item, body, code, size=0)
            writer.refuse(&item.ref, code)
            meter_range(code)
        elif item.flags & READ_STREAM:
            self.longs.start_stream(self.start_of(item, body), reader)
        elif req.range_end.n:
            self.serve_short(reader, writer, item, &req, body)
        else:
            # A single key needs no steps, so it is read directly into the response.
            out = writer.open_response(&item.ref)
            base = out.n
            code = reader_serve(reader, KIND_RANGE, body.p, body.n, &self.head, out)
            self.end_range(reader, item, body, code, 0 if code else out.n - base)
        return 0

    cdef Code resolve_time(
        self, RangeReader reader, RangeReq *req, kv_slice *body
    ) except CODE_RAISED:
        """Adds the revision of its time to a request, and to a copy of its body."""
        if req.revision:
            return CODE_TIME_NOT_ALLOWED
        cdef Code code = self.finder.find(reader, req.time_ms, &req.revision)
        if code == CODE_OK:
            kv_buf_trim(&self.resolved, RESOLVED_KEEP_BYTES)
            kv_put_bytes(&self.resolved, body.p, body.n)
            put_int_field(&self.resolved, TAG_RANGE_REVISION, req.revision)
            if self.resolved.err:
                raise MemoryError
            body[0] = kv_slice(self.resolved.p, self.resolved.n)
        return code

    cdef int serve_txn(self, RangeReader reader, ReadItem *item, const uint8_t *p) except -1:
        cdef kv_slice body = kv_slice(p, item.n)
        cdef Code code = self.admission.admit_request(reader, item.ref.user, KIND_TXN, body)
        if code == CODE_OK:
            return self.longs.start_txn(self.start_of(item, body), reader)
        self.note_end(item, body, code, size=0)
        meter_response(READ_ONLY_TXN, failed=True, ns=meter_now_ns() - self.queued_ns, times=1)
        return self.writers.of(&item.ref).refuse(&item.ref, code)

    cdef int serve_short(
        self,
        RangeReader reader,
        ResponseWriter writer,
        ReadItem *item,
        const RangeReq *req,
        kv_slice body,
    ) except -1:
        """Answers a Range over several keys, or hands it to `longs` after its first step."""
        cdef RangeState state
        cdef kv_slice done
        cdef kv_buf *out = writer.open_response(&item.ref)
        cdef size_t base = out.n
        cdef RangePhase phase
        cdef Code code
        cdef Status rc
        self.head.revision = <int64_t> reader.heads.revision
        code = range_init(
            &state,
            req,
            <int64_t> reader.heads.revision,
            <int64_t> reader.heads.compacted,
            &self.head,
            out,
        )
        if code == CODE_OK:
            phase = state.phase
            state.items_bytes_max = self.accounts.limits.sort
            rc = read_step(reader, &state, out, self.longs.first_work(needs_sorting(req)))
            if rc == STATUS_PAUSED:
                # The Range needs more steps (invariant 2). `longs` takes over the state and the
                # output so far, so the open response is withdrawn.
                done = kv_slice(out.p + base, out.n - base)
                self.longs.take(self.start_of(item, body), &state, phase, done)
                return writer.undo_response(&item.ref)
            range_free(&state)
            code = read_code(rc)
        return self.end_range(reader, item, body, code, 0 if code else out.n - base)

    cdef int end_range(
        self, RangeReader reader, ReadItem *item, kv_slice body, Code code, size_t size
    ) except -1:
        """Sends the open response of `size` bytes, unless it must wait (invariant 6)."""
        cdef ResponseWriter writer = self.writers.of(&item.ref)
        cdef Account *account = self.accounts.of(&item.ref)
        cdef Reservation reservation
        if <int64_t> size > self.accounts.limits.small and account.number != NODE_ACCOUNT:
            # This is the pool that it would wait for as a long read.
            pool = RESPONSES if writer.calls is None or account.copies else CHUNKS
            if not self.accounts.try_reserve(&reservation, account, pool, size):
                writer.undo_response(&item.ref)
                return self.restart_as_long(reader, item, body)
            writer.cover(&item.ref, &reservation)
        self.note_end(item, body, code, size)
        if item.ref.account != NODE_ACCOUNT:
            # `keys` samples requests to find the busiest keys. With no items, it counts a response.
            self.accounts.load.keys.offer(KIND_RANGE, body, items=0, size=size)
        writer.close_response(&item.ref, code)
        meter_range(code)
        return 0

    # --- long reads -----------------------------------------------------------------------------

    cdef ReadStart start_of(self, ReadItem *item, kv_slice body) noexcept:
        return ReadStart(ref=&item.ref, body=body, head=&self.head, queued_ns=self.queued_ns)

    cdef int restart_as_long(self, RangeReader reader, ReadItem *item, kv_slice body) except -1:
        """Hands a Range that has just succeeded in this snapshot to `longs`, from its start."""
        cdef RangeReq req
        cdef RangeState state
        cdef kv_buf header = kv_buf(p=NULL, n=0, cap=0, err=0)
        cdef int64_t compacted = reader.heads.compacted
        decode_range(body.p, body.n, &req)
        self.head.revision = <int64_t> reader.heads.revision
        range_init(&state, &req, self.head.revision, compacted, &self.head, &header)
        cdef kv_slice done = kv_slice(header.p, header.n)
        try:
            if header.err:
                raise MemoryError
            return self.longs.take(self.start_of(item, body), &state, state.phase, done)
        finally:
            kv_buf_free(&header)

    def step_long(self, RangeReader reader not None) -> bool:
        """Advances some long reads by one step. Returns True if more work is ready."""
        return self.longs.step(reader)

    def lowest_reading(self, freed_revision) -> int:
        """Returns the lowest revision of any long read that can still finish, or 0."""
        return self.longs.lowest(freed_revision)

    @property
    def long_reads(self) -> int:
        """The number of long reads in progress."""
        return self.longs.reads.size()
