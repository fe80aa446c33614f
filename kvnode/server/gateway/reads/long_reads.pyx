# distutils: language = c++
"""Reads that take more than one step. They continue turn by turn at the same revision.

A Range over a million keys would stop all other clients, and its response might not fit into
memory. So it is read in steps of about a millisecond or 256 KiB. That applies to every RangeStream,
and to every Range that does not finish in its first step. Each step uses a new read snapshot,
because an open one keeps LMDB from reusing pages.

A response takes two passes. The first computes its size without reading values. The second writes
it, once it has the memory. There are three modes:

    LONG_WHOLE    One message, which is fully buffered and then sent (native clients). With
                  count_only, it is small, and takes a single pass on every port.
    LONG_CHUNKED  One message of any size, sent in chunks as the client reads them (unary gRPC).
    LONG_STREAM   RangeStream: several chunked messages, each in two passes. As in etcd, the first
                  has 10 keys. The number doubles after a message below half of stream_bytes, and
                  halves after one above twice that. The last carries the header, more and count.

Every read-only Txn runs here too (txn/read_only_txn). It is chunked for gRPC, and otherwise fully
buffered.

A read's `state` is the position of its Range (mvcc/ranges). With `sizing` set, a step adds to
`state.size` instead of writing output. It pauses once `emitted`, the number of keys so far, reaches
`stop_at`, and then sets `stopped`. With `stop_hard`, it pauses there even if no key follows. A
sorted Range first collects a sort entry for each key (`items`).

Invariants:
  1. A chunked read writes each step's output into its stream. It keeps only its sort entries, if it
     has any.
  2. Both passes read the same revision, so a difference in size means corruption.
  3. A client that stops reading costs only its entry in the list. Garbage collection waits for the
     lowest revision being read, but only for a limited time. After that the read ends with an
     error.
  4. A turn runs at most STEPS_MAX steps. The first ACTIVE_READS that have space take turns.
     After ROUND_STEPS, a read goes to the end of the list. If all took turns, the reads of a burst
     would all finish at the very end, or all time out.
  5. A fully buffered response takes no memory until it has reserved all of it. It never waits for
     space again.
  6. A sort needs all its entries at once, and its size is not known in advance. Half-finished sorts
     could fill their pool. So a sort that outgrows the pool goes on as its oversized message, until
     its read has ended. It waits for the memory of its response only after that.
"""

from collections import Counter

from libc.stdint cimport SIZE_MAX
from libc.string cimport memset

from kvnode._core.bytes.buf cimport (
    kv_buf_clear,
    kv_buf_free,
    kv_buf_need,
    kv_put_bytes,
    kv_put_varint,
    kv_slice,
    kv_varint_size,
)
from kvnode._core.codec.field_numbers cimport TAG_RANGE_STREAM_RESPONSE_RANGE_RESPONSE
from kvnode._core.codec.kv_messages cimport decode_range, header_size, put_header, range_finish
from kvnode._core.mvcc.failed_reads cimport fail_read
from kvnode._core.mvcc.ranges cimport (
    PHASE_COLLECT,
    PHASE_SORT,
    range_back,
    range_free,
    range_init,
    range_save,
    range_step,
)
from kvnode._core.mvcc.revision_set cimport revisions_bytes
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.meters cimport meter_now_ns
from kvnode._core.shared.request_meters cimport READ_ONLY_TXN, meter_long_range, meter_response
from kvnode._core.shared.work cimport STEP_WORK, count_work, work_done
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_NOT_FOUND,
    STATUS_NO_MEMORY,
    STATUS_OK,
    STATUS_PAUSED,
    STATUS_RAISED,
)
from kvnode._core.txn.read_only_txn cimport (
    read_txn_bytes,
    read_txn_free,
    read_txn_init,
    read_txn_step,
)
from kvnode.server.gateway.grpc.calls cimport GRPC_RESOURCE_EXHAUSTED, PREFIX_BYTES
from kvnode.server.gateway.memory.accounts cimport (
    NODE_ACCOUNT,
    REFUSE,
    Account,
    MemoryAccounts,
    holdings_of,
)
from kvnode.server.gateway.memory.pools cimport OVERSIZED, SORTS, Pools
from kvnode.server.gateway.responses.responses cimport call_of

from kvnode._core.shared.refusals import report_limit

cdef enum:
    STEP_BYTES = 262144
    READ_BYTES = 4096  # the cost of a read besides its request and its response
    SHORT_STEP_WORK = 256
    FIRST_SORT_BYTES = 524288  # about the most entries that a full step collects
    TURN_STEPS = 2
    READS_PER_STEP = 256  # a turn visits all reads, so it takes more steps if there are many
    STEPS_MAX = 16
    ACTIVE_READS = 16
    ROUND_STEPS = 16
    FIRST_KEYS = 10
    STEP_MESSAGES = 2  # per step, because both passes of a small message fit into one
    READS_PER_WORK = 8  # looking at this many reads is one unit of work


cdef Status read_step(
    RangeReader reader, RangeState *state, kv_buf *out, uint64_t work, size_t bytes_max=STEP_BYTES
) noexcept nogil:
    # Garbage collection may have deleted what reads below the revision `freed` need. If the read is
    # below it, the step returns STATUS_NOT_FOUND.
    cdef int64_t freed = reader.heads.freed
    return range_step(state, reader.txn, freed, work, bytes_max, out)


cdef Code read_code(Status rc) except CODE_RAISED:
    """Converts the Status of a finished read to a Code, and reports one that took too long."""
    if rc == STATUS_OK:
        return CODE_OK
    if rc == STATUS_NOT_FOUND:
        report_limit("long_read")
        return CODE_COMPACTED
    if rc == STATUS_NO_MEMORY:
        return CODE_TOO_MANY_REQUESTS
    return fail_read(rc)


cdef void long_free(LongRead *read) noexcept nogil:
    range_free(&read.state)
    read_txn_free(&read.txn)
    kv_buf_free(&read.saved.at)
    kv_buf_free(&read.out)
    del read


cdef size_t items_bytes(const LongRead *read) noexcept:
    return (read.state.items_cap + read.txn.range.items_cap) * sizeof(read.state.items[0])


cdef bint is_sorting(const LongRead *read) noexcept:
    cdef RangePhase phase = read.txn.range.phase if read.is_txn else read.state.phase
    return phase == PHASE_COLLECT or phase == PHASE_SORT


cdef bint is_in_first_pass(const LongRead *read) noexcept:
    return not read.txn.measured if read.is_txn else read.state.sizing


cdef bint holds_too_much(MemoryAccounts accounts, const LongRead *read) noexcept:
    cdef bint is_large = read.held_bytes > accounts.limits.small
    return is_large and accounts.for_request(accounts.of(&read.ref)) == REFUSE


cdef Status size_step(RangeReader reader, LongRead *read) noexcept:
    """Runs a step of the first pass. Returns STATUS_OK when the message's size is known."""
    cdef Status rc = read_step(reader, &read.state, &read.out, STEP_WORK)
    read.last = rc == STATUS_OK
    read.more = read.state.more
    read.count = read.state.count
    # `stopped` means that the message has all its keys, although the Range has more.
    return STATUS_OK if rc == STATUS_PAUSED and read.state.stopped else rc


cdef Status send_step(
    CallTransport calls, RangeReader reader, LongRead *read
) except STATUS_RAISED:
    """Runs a step of the second pass. Returns STATUS_OK when the message is complete."""
    if read.mode == LONG_WHOLE:
        return write_step(reader, read, &read.out, STEP_BYTES)
    cdef kv_buf *out = calls.begin_message(call_of(&read.ref))
    cdef size_t base = out.n
    kv_put_bytes(out, read.out.p, read.out.n)  # what start_message has put before the first key
    out.err |= read.out.err
    kv_buf_clear(&read.out)
    return end_chunk(calls, read, write_step(reader, read, out, read.chunk_bytes), out, base)


cdef Status write_step(RangeReader reader, LongRead *read, kv_buf *out, size_t bytes_max) noexcept:
    cdef Status rc = read_step(reader, &read.state, out, STEP_WORK, bytes_max)
    # The second pass stops after the message's last key. So `more` and `count` come from the first
    # pass, which has seen the rest of the range.
    if rc == STATUS_PAUSED and read.state.stopped:
        if read.last:
            range_finish(out, &read.req, read.more, read.count)
        rc = STATUS_OK
    return STATUS_NO_MEMORY if out.err else rc


cdef Status end_chunk(
    CallTransport calls, LongRead *read, Status rc, const kv_buf *out, size_t base
) except STATUS_RAISED:
    """Sends what a step has appended to `out` after `base`. Returns its `rc`, or a failure."""
    cdef size_t n = out.n - base
    if out.err:
        rc = STATUS_NO_MEMORY
    elif (rc == STATUS_PAUSED and n > read.unsent_bytes) or (
        rc == STATUS_OK and n != read.unsent_bytes
    ):
        rc = STATUS_CORRUPT
    if n and rc in (STATUS_OK, STATUS_PAUSED):
        read.unsent_bytes -= n
        read.sent_bytes += n
        calls.end_message(call_of(&read.ref))
    else:
        calls.undo_message(call_of(&read.ref))
    calls.end_output(call_of(&read.ref))
    return rc


cdef int64_t next_keys_max(LongRead *read, int64_t stream_bytes) noexcept:
    """Returns the number of keys for a RangeStream's next message, given the one just sent."""
    # etcd includes the header's revision, more and count in the size.
    cdef int64_t header_bytes = 3 + kv_varint_size(<uint64_t> read.head.revision)
    cdef int64_t more_bytes = 2
    cdef int64_t count_bytes = 1 + kv_varint_size(<uint64_t> read.keys_max + 1)
    cdef int64_t size = read.state.size + header_bytes + more_bytes + count_bytes
    if size < stream_bytes // 2:
        return read.keys_max * 2
    if size > stream_bytes * 2:
        return max(read.keys_max // 2, 1)
    return read.keys_max


cdef void start_sizing(LongRead *read, int64_t keys_max) noexcept:
    """Starts the first pass of a RangeStream's next message."""
    read.keys_max = keys_max
    if read.state.limit:
        read.keys_max = min(keys_max, read.state.limit - read.state.emitted)
    range_save(&read.state, &read.saved)
    read.state.size = 0
    read.state.sizing = True
    read.state.stop_hard = False
    read.state.stop_at = read.state.emitted + read.keys_max


cdef class LongReads:
    """The long reads in progress. `stream_bytes` is the target size of a RangeStream message."""

    def __cinit__(
        self, ResponseWriters writers not None, int64_t stream_bytes, uint64_t message_bytes_max
    ):
        self.writers = writers
        self.stream_bytes = stream_bytes
        # A step ends after a whole key, whose value may be as large as a request.
        self.chunk_bytes_max = min(STEP_BYTES + stream_bytes, writers.accounts.budget.chunks // 3)
        self.message_bytes_max = message_bytes_max
        self.whole_bytes_max = min(message_bytes_max, writers.accounts.budget.native_response)

    def __dealloc__(self):
        for read in self.reads:
            long_free(read)

    def check(self) -> None:
        """Asserts invariant 5, and that the accounts count the same reads. For tests."""
        counts = Counter()  # by account
        in_bytes = Counter()
        for read in self.reads:
            counts[read.ref.account] += read.is_running
            in_bytes[read.ref.account] += read.held_bytes
            charged_bytes = read.response.size + read.held_bytes
            is_own = read.ref.account == NODE_ACCOUNT
            assert <int64_t> read.out.n <= charged_bytes or is_own, "buffered output is not charged"
        for account in self.writers.accounts.table:
            assert account.running_reads == counts[account.number]
            assert account.read_bytes == in_bytes[account.number]

    def lowest(self, int64_t freed_revision) -> int:
        """Returns the lowest revision being read, or 0 if there is none.

        Reads below `freed_revision` don't count, because garbage collection has overtaken them.
        One whose client has stopped reading stays in the list, and would hide all newer reads.
        """
        cdef int64_t revision, lowest = 0
        for read in self.reads:
            revision = read.txn.lowest if read.is_txn else read.state.revision
            if revision >= freed_revision:
                lowest = min(lowest, revision) if lowest else revision
        return lowest

    cdef int insert(self, size_t index, LongRead *read) except -1:
        """Puts a read at `index`, or at the end if the list is shorter."""
        self.reads.insert(self.reads.begin() + min(index, self.reads.size()), read)
        return 0

    cdef LongRead *pop(self, size_t index) noexcept:
        cdef LongRead *read = self.reads[index]
        self.reads.erase(self.reads.begin() + index)
        return read

    # --- starting -------------------------------------------------------------------------------

    cdef LongRead *new_read(self, ReadStart start) except NULL:
        cdef LongRead *read = new LongRead()
        read.body.assign(start.body.p, start.body.p + start.body.n)
        read.ref = start.ref[0]
        read.head = start.head[0]
        read.queued_ns = start.queued_ns
        read.started_ns = meter_now_ns()
        read.mode = LONG_WHOLE if self.writers.of(start.ref).calls is None else LONG_CHUNKED
        read.is_running = True
        read.chunk_bytes = STEP_BYTES
        self.writers.accounts.of(start.ref).running_reads += 1
        self.writers.accounts.of(start.ref).refs += 1
        return read

    cdef int take(
        self, ReadStart start, RangeState *state, RangePhase phase, kv_slice done
    ) except -1:
        """Takes over a Range, and its state, after its first step.

        `done` is the output of that step, including the header, and `phase` is the phase that the
        step started in.
        """
        cdef LongRead *read = self.new_read(start)
        decode_range(read.body.data(), read.body.size(), &read.req)
        read.state = state[0]
        read.state.req = &read.req
        memset(state, 0, sizeof(RangeState))  # its buffers now belong to `read`
        read.head.revision = read.state.head_revision
        if read.req.count_only:
            read.mode = LONG_WHOLE
            kv_put_bytes(&read.out, done.p, done.n)
        else:
            # That step becomes part of the first pass, so only the size of its output is kept. The
            # second pass begins at `saved`, which is the start of the range.
            read.saved.phase = phase
            read.state.sizing = True
            read.state.size = done.n
        self.charge(read)
        self.insert(SIZE_MAX, read)
        return 0

    cdef int start_stream(self, ReadStart start, RangeReader reader) except -1:
        cdef LongRead *read = self.new_read(start)
        decode_range(read.body.data(), read.body.size(), &read.req)
        cdef Code code = range_init(
            &read.state,
            &read.req,
            <int64_t> reader.heads.revision,
            <int64_t> reader.heads.compacted,
            NULL,
            &read.out,
        )
        read.mode = LONG_STREAM
        if code != CODE_OK:
            return self.end(read, code)
        read.head.revision = read.state.head_revision
        start_sizing(read, FIRST_KEYS)
        if not self.step_one(reader, read):
            self.insert(SIZE_MAX, read)
        return 0

    cdef int start_txn(self, ReadStart start, RangeReader reader) except -1:
        cdef LongRead *read = self.new_read(start)
        read.is_txn = True
        cdef Status rc = read_txn_init(
            &read.txn, reader, kv_slice(read.body.data(), read.body.size()), start.head
        )
        if rc != STATUS_OK:
            return self.end(read, read_code(rc))
        if not self.step_one(reader, read):
            self.insert(SIZE_MAX, read)
        return 0

    # --- turns ----------------------------------------------------------------------------------

    def step(self, RangeReader reader not None) -> bool:
        """Advances some reads by one step. Returns True if more work may be ready."""
        cdef size_t _
        cdef int extra_steps = self.reads.size() // READS_PER_STEP
        cdef int steps = min(TURN_STEPS + extra_steps, <int> STEPS_MAX)
        cdef LongRead *read
        cdef ResponseWriter writer
        cdef MemoryAccounts accounts = self.writers.accounts
        cdef RequestHandle ref
        cdef uint64_t before
        cdef size_t at = 0  # the reads before this have no space, and keep their positions
        for _ in range(self.reads.size()):
            if steps == 0:
                break
            read = self.reads[at]
            writer = self.writers.of(&read.ref)
            if not writer.alive(&read.ref):
                self.note_end(read, CODE_CANCELLED, meter_now_ns())
                self.drop(self.pop(at))
            elif not self.reserve_space(writer, read):
                at += 1
            else:
                steps -= 1
                ref = read.ref  # a copy, because step_one may free the read
                before = work_done()
                if not self.step_one(reader, self.pop(at)):
                    read.steps += 1
                    # The read goes behind the other active ones, and after each ROUND_STEPS to the
                    # end of the list (invariant 4).
                    self.insert(at + ACTIVE_READS if read.steps % ROUND_STEPS else SIZE_MAX, read)
                accounts.load.add_work(&accounts.of(&ref).client, ref.user, work_done() - before)
        # Reads without space don't count as ready, because another step would not help them.
        return at < self.reads.size()

    cdef uint64_t first_work(self, bint may_sort) noexcept:
        """Returns the work of a read's first step.

        That step runs before a sort asks for memory, and the sort entries stay while it waits. So
        it is short while their pool is full.
        """
        if may_sort and not self.writers.accounts.pools.has_spare(SORTS, FIRST_SORT_BYTES):
            return SHORT_STEP_WORK
        return STEP_WORK

    cdef bint reserve_sort(self, LongRead *read) except -1:
        """Returns whether a sort has the memory for another step (invariant 6)."""
        cdef MemoryAccounts accounts = self.writers.accounts
        cdef Pools pools = accounts.pools
        cdef int64_t size = items_bytes(read)
        if read.sort.pool >= OVERSIZED:
            return True
        # A step may double the array of entries.
        if pools.pool_for(SORTS, 2 * size) == SORTS and pools.has_spare(SORTS, size):
            pools.release(&read.oversized_sort)
            return True
        owner = holdings_of(accounts.of(&read.ref))
        if not pools.reserve(&read.oversized_sort, owner, SORTS, accounts.limits.sort):
            return False
        pools.release(&read.oversized_sort)
        pools.release(&read.sort)
        pools.take(&read.sort, owner, <int> SORTS + <int> OVERSIZED, max(size, 1))
        return True

    cdef bint reserve_space(self, ResponseWriter writer, LongRead *read) except -1:
        """Returns whether there is space for another step. If not, the read stops running."""
        if read.is_admitted:
            return True
        cdef MemoryAccounts accounts = self.writers.accounts
        cdef Account *account = accounts.of(&read.ref)
        cdef bint has_space = self.has_space(writer, read)
        cdef bint has_output = not is_in_first_pass(read)
        account.running_reads += <int> has_space - <int> read.is_running
        read.is_running = has_space
        if read.sort.owner != NULL:
            is_unread = has_output and not has_space and account.queued_bytes > PREFIX_BYTES
            accounts.pools.set_awaited(&read.sort, is_unread)
        if has_space and has_output and read.mode == LONG_WHOLE:
            read.is_admitted = True
            kv_buf_need(&read.out, read.unsent_bytes)
            self.charge(read)
        return has_space

    cdef bint has_space(self, ResponseWriter writer, LongRead *read) except -1:
        """Returns whether the read has the memory for its next step."""
        cdef MemoryAccounts accounts = self.writers.accounts
        cdef Account *account = accounts.of(&read.ref)
        if is_in_first_pass(read) and is_sorting(read):
            return self.reserve_sort(read)
        if is_in_first_pass(read) or account.number == NODE_ACCOUNT:
            return True
        if <int64_t> (read.sent_bytes + read.unsent_bytes) <= accounts.limits.small:
            if read.last or read.mode != LONG_STREAM:  # no further message follows
                return accounts.may_respond(account)
            if accounts.may_queue(account, accounts.limits.unread // 2):
                return True
        if read.mode == LONG_WHOLE:
            return accounts.reserve_response(&read.response, account, read.unsent_bytes)
        cdef int64_t room = writer.calls.request_chunk(
            call_of(&read.ref), read.unsent_bytes, self.chunk_bytes_max
        )
        if room:
            read.chunk_bytes = min(room, <int64_t> STEP_BYTES)
        return room != 0

    cdef void charge(self, LongRead *read) noexcept:
        """Charges what a read holds: large sort entries to their pool, and the rest to its client.

        A large response has a reservation of its own.
        """
        cdef MemoryAccounts accounts = self.writers.accounts
        cdef Account *account = accounts.of(&read.ref)
        cdef int64_t sort_bytes = items_bytes(read)
        cdef int64_t held_bytes = READ_BYTES + (
            read.body.size() + read_txn_bytes(&read.txn) + revisions_bytes(&read.state.stamped)
        )
        if read.sort.owner != NULL:
            accounts.pools.resize(&read.sort, max(sort_bytes, 1))
        elif sort_bytes > accounts.limits.small:
            accounts.pools.take(&read.sort, holdings_of(account), SORTS, sort_bytes)
        else:
            held_bytes += sort_bytes
        if read.is_admitted and read.response.owner == NULL:
            held_bytes += read.unsent_bytes
        accounts.count_read(account, held_bytes - read.held_bytes)
        read.held_bytes = held_bytes

    cdef bint step_one(self, RangeReader reader, LongRead *read) except -1:
        """Advances a read by one step. Returns True if it has ended and was freed."""
        cdef ResponseWriter writer = self.writers.of(&read.ref)
        cdef Status rc
        if read.is_txn:
            return self.step_txn(writer, reader, read)
        cdef int64_t stream_bytes = self.stream_bytes
        if self.writers.accounts.of(&read.ref).copies:
            # Python holds whole messages, also while its client doesn't read.
            stream_bytes = min(stream_bytes, <int64_t> STEP_BYTES)
        read.state.items_bytes_max = self.writers.accounts.limits.sort
        for _ in range(<int> STEP_MESSAGES):
            if read.state.sizing:
                # The first pass computes the size of the next message.
                rc = size_step(reader, read)
                self.charge(read)  # the second pass needs no more memory than this
                if holds_too_much(self.writers.accounts, read):
                    rc = STATUS_NO_MEMORY
                if rc == STATUS_PAUSED:
                    return False
                if rc != STATUS_OK:
                    self.end(read, read_code(rc))
                    return True
                if self.start_message(writer.calls, read):
                    return True
            # The second pass sends that message, as far as the client has room for it.
            if not self.reserve_space(writer, read):
                break
            rc = send_step(writer.calls, reader, read)
            if rc == STATUS_PAUSED:
                break
            if rc != STATUS_OK or read.last or read.mode != LONG_STREAM:
                self.end(read, read_code(rc))
                return True
            # Only a RangeStream has further messages.
            start_sizing(read, next_keys_max(read, stream_bytes))
        return False

    cdef bint step_txn(self, ResponseWriter writer, RangeReader reader, LongRead *read) except -1:
        """Runs a step of each pass, so that a small Txn is answered at once."""
        cdef MemoryAccounts accounts = self.writers.accounts
        cdef kv_buf *out
        cdef size_t base
        cdef Status rc
        # The first pass computes the size of the response, and the second writes it.
        if not read.txn.measured:
            rc = self.txn_step(reader, read, &read.out)
            self.charge(read)
            if holds_too_much(accounts, read):
                rc = STATUS_NO_MEMORY
            if rc != STATUS_OK or read.txn.code:
                # The pass has paused or failed, or `txn.code` refuses the Txn.
                return self.end_step(read, rc)
            read.unsent_bytes = read.txn.whole.size
            if self.refuse_large(read, read.unsent_bytes):
                return True
            if read.mode == LONG_CHUNKED:
                writer.calls.begin_long(call_of(&read.ref), read.unsent_bytes)
            if not self.reserve_space(writer, read):
                return False
        if read.mode == LONG_CHUNKED:
            out = writer.calls.begin_message(call_of(&read.ref))
            base = out.n
            rc = self.txn_step(reader, read, out)
            rc = end_chunk(writer.calls, read, rc, out, base)
        else:
            rc = self.txn_step(reader, read, &read.out)
        self.charge(read)
        return self.end_step(read, rc)

    cdef Status txn_step(self, RangeReader reader, LongRead *read, kv_buf *out) noexcept:
        read.txn.sort_bytes_max = self.writers.accounts.limits.sort
        cdef uint64_t work = <int> STEP_WORK if read.steps else self.first_work(may_sort=True)
        return read_txn_step(&read.txn, reader, work, read.chunk_bytes, out)

    cdef bint end_step(self, LongRead *read, Status rc) except -1:
        """Ends the read unless `rc` is STATUS_PAUSED. Returns whether it has ended."""
        if rc != STATUS_PAUSED:
            self.end(read, read.txn.code or read_code(rc))
        return rc != STATUS_PAUSED

    cdef bint refuse_large(self, LongRead *read, uint64_t size) except -1:
        """Ends the read if it may not send `size` bytes at once. Returns whether it has ended."""
        cdef ResponseWriter writer = self.writers.of(&read.ref)
        if read.mode == LONG_WHOLE and size > self.whole_bytes_max:
            writer.refuse(
                &read.ref,
                CODE_REQUEST_TOO_LARGE,
                b"the response is larger than %d bytes: "
                b"read fewer keys at a time" % self.whole_bytes_max,
            )
        elif size > self.message_bytes_max:
            writer.calls.finish(
                call_of(&read.ref),
                GRPC_RESOURCE_EXHAUSTED,
                b"grpc: trying to send message larger "
                b"than max (%d vs. %d)" % (size, self.message_bytes_max),
            )
        else:
            return False
        self.note_end(read, CODE_REQUEST_TOO_LARGE, meter_now_ns())
        self.drop(read)
        return True

    cdef bint start_message(self, CallTransport calls, LongRead *read) except -1:
        """Starts the second pass. Returns True if the message is too large and the read ended."""
        cdef uint64_t inner_bytes = read.state.size
        kv_buf_clear(&read.out)
        # A RangeStreamResponse wraps a RangeResponse, whose size is `inner_bytes`.
        if read.mode == LONG_STREAM:
            if read.last:
                inner_bytes += 2 + header_size(&read.head)  # with its tag and length
            kv_put_varint(&read.out, TAG_RANGE_STREAM_RESPONSE_RANGE_RESPONSE)
            kv_put_varint(&read.out, inner_bytes)
        read.unsent_bytes = read.out.n + inner_bytes
        if self.refuse_large(read, read.unsent_bytes):
            return True
        # A Range has counted its header in its first step (`take`).
        if read.last or read.mode != LONG_STREAM:
            put_header(&read.out, &read.head)
        if read.mode != LONG_WHOLE:
            calls.begin_long(call_of(&read.ref), read.unsent_bytes)
        # Go back to the start of the message, and stop after the keys that the first pass measured.
        read.state.sizing = False
        read.state.stop_at = read.state.emitted
        read.state.stop_hard = True
        if range_back(&read.state, &read.saved) != STATUS_OK:
            raise MemoryError
        return False

    # --- ending ---------------------------------------------------------------------------------

    def refuse_all(self, Code code) -> None:
        """Ends all reads with `code`, even in the middle of a message."""
        cdef deque[LongRead *] refused
        refused.swap(self.reads)
        for read in refused:
            self.end(read, code)

    cdef int cancel(
        self, uint32_t writer, uint32_t conn, uint32_t reuse_count, uint32_t id
    ) except -1:
        """Ends a read at its client's request."""
        cdef size_t i
        cdef LongRead *read
        count_work(self.reads.size() // READS_PER_WORK)
        for i in range(self.reads.size()):
            read = self.reads[i]
            if (
                read.ref.id == id
                and read.ref.conn == conn
                and read.ref.reuse_count == reuse_count
                and read.ref.writer == writer
            ):
                return self.end(self.pop(i), CODE_CANCELLED)
        return 0

    cdef int end(self, LongRead *read, Code code) except -1:
        cdef ResponseWriter writer = self.writers.of(&read.ref)
        cdef uint64_t now = meter_now_ns()
        self.note_end(read, code, now)
        if read.mode != LONG_WHOLE:
            writer.calls.finish_code(call_of(&read.ref), code)
        elif code == CODE_OK:
            read.sent_bytes = read.out.n
            writer.cover(&read.ref, &read.response)
            writer.respond_whole(&read.ref, &read.out)
        else:
            writer.refuse(&read.ref, code)
        if read.is_txn:
            meter_response(READ_ONLY_TXN, failed=code != CODE_OK, ns=now - read.queued_ns, times=1)
        elif read.mode != LONG_WHOLE:
            meter_long_range(code, now - read.started_ns)
        return self.drop(read)

    cdef int note_end(self, LongRead *read, Code code, uint64_t now_ns) except -1:
        """Reports a read that has ended to the logs."""
        if self.writers.slow.try_take_report(&read.ref, code, now_ns):
            self.writers.slow.note(
                &read.ref,
                KIND_TXN if read.is_txn else KIND_RANGE,
                kv_slice(read.body.data(), read.body.size()),
                code,
                read.sent_bytes + read.out.n,
                read.queued_ns,
                read.started_ns,
            )
        return 0

    cdef int drop(self, LongRead *read) except -1:
        self.writers.accounts.load.keys.offer(
            KIND_TXN if read.is_txn else KIND_RANGE,
            kv_slice(read.body.data(), read.body.size()),
            items=0,
            size=read.sent_bytes,
        )
        cdef Pools pools = self.writers.accounts.pools
        pools.release(&read.response)
        pools.release(&read.sort)
        pools.release(&read.oversized_sort)
        cdef Account *account = self.writers.accounts.of(&read.ref)
        self.writers.accounts.count_read(account, -read.held_bytes)
        account.running_reads -= read.is_running
        self.writers.accounts.unref(account)
        long_free(read)
        return 0
