# distutils: language = c++
"""Decides when a valid write is proposed. `WriteScheduler.why_wait` has all reasons for a delay.

The Raft log has one order. If 2 MB of a bulk load are in it, and the applier manages 200 kB a
second, the next put waits ten seconds. So a write that can't start waits in its client's memory
account, where the writes of other clients can pass it, until `release_waiting` starts it. That
method also resumes the reads that wait in the accounts, because both share the work of a turn.

Two limits protect the applier. The write window limits the bytes of the open writes to what the
applier executes in 0.1 s (server/applier/write_window). OPEN_SCANS_MAX limits their scans. The
gateways of a node share both (write_shares.pyx).

Invariants:
  1. The writes in one queue of a client are proposed in their order.
  2. Open writes are limited to the write window, apart from the exceptions in `passes_window`.
  3. Open writes contain at most OPEN_SCANS_MAX scans, unless one write has them all. Clients
     with further scans are served round-robin, so the Raft log never holds a long queue of
     expensive requests.
  4. Under a memory limit, a delete that can't fit is refused. Other deletes, and revokes, count as
     scans by their share of the memory. So those that reach the Raft log together fit together.
  5. A write that may have a large response reserves memory for it before it is proposed.
  6. For 4 and 5, a write waits for its estimate (write_estimates.pyx). That work counts towards its
     client's share of a turn.
"""

from libc.stdint cimport UINT32_MAX, int64_t, uint8_t
from libcpp cimport bool as cpp_bool
from libcpp.algorithm cimport stable_sort

from kvnode._core.bytes.buf cimport kv_arena_free, kv_arena_init, kv_slice
from kvnode._core.codec.request_checks cimport RequestShape
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.kind_properties cimport may_only_read
from kvnode._core.shared.work cimport (
    BYTES_PER_WORK,
    DECODED_PER_WORK,
    QUEUE_WORK,
    WORK_REQUEST,
    count_work,
    work_clock,
    work_clock_reached,
    work_done,
)
from kvnode._core.storage.store cimport STATUS_OK, STATUS_PAUSED
from kvnode.server.gateway.context.request_handle cimport (
    NO_WAIT,
    WAIT_EARLIER_WRITE,
    WAIT_ESTIMATE,
    WAIT_RANGE_SCANS,
    WAIT_UNREAD_OUTPUT,
    WAIT_WRITE_WINDOW,
)
from kvnode.server.gateway.memory.accounts cimport (
    GO,
    PLAIN_WRITES,
    QUEUES,
    READS,
    VALUE_WRITES,
    Queue,
)
from kvnode.server.gateway.watches.watch_hub cimport WatchHub
from kvnode.server.gateway.writes.write_estimates cimport estimate_has_started, estimate_step

from kvnode.base.limits import OPEN_SCANS_MAX, SESSION_WINDOW


cdef enum:
    READS_RELEASED_MAX = 100  # per client and turn; their work is counted only when they are served
    WRITES_RELEASED_MAX = 4096
    SMALL_WRITE_BYTES = 4096
    # A write stops waiting for the write window this long before its deadline, so that it still has
    # time to commit. It must not fail only because of that wait.
    MARGIN_SECONDS = 3

# The rest of the gateway's deduplication window is for requests from Python, which can't wait here.
cdef uint64_t OWN_WINDOW_USED_MAX = SESSION_WINDOW * 3 // 4


cdef inline bint passes_window(
    MemoryAccounts accounts, const Account *client, size_t n, double seconds_left
) noexcept:
    """Returns whether a write of `n` bytes may start even if the write window is full.

    A client's only write passes if it is small, such as a put that takes a lock. A bulk load gains
    little from that, because its next write is no longer the only one.
    """
    if (client.write_bytes == 0 and n <= SMALL_WRITE_BYTES) or seconds_left < MARGIN_SECONDS:
        return True
    return not accounts.may_hold_writes(client)


cdef inline bint is_its_turn(
    const Account *client, uint64_t window, uint64_t sharers, bint others_wait
) noexcept:
    """Returns whether a client may use free capacity in the write window.

    `sharers` is the number of clients that waited for the window in the last turn. With four of
    them and a window of 1 MB, each may start writes until it has 250 kB open. A new client queues
    up behind those that wait, or a stream of new ones would take all the capacity.
    """
    if others_wait and client.waiting_count == 0:
        return False
    return client.write_bytes * sharers < window


cdef cpp_bool has_waited_longer(Account *a, Account *b) noexcept nogil:
    return a.served_turn < b.served_turn


cdef cpp_bool has_waited_longer_to_write(Account *a, Account *b) noexcept nogil:
    return a.write_turn < b.write_turn


cdef inline int older_write_queue(Account *client) noexcept:
    """Returns the queue that goes first, so that the other can't keep the whole write window."""
    cdef int plain = PLAIN_WRITES, values = VALUE_WRITES
    if client.waiting[plain].empty() or client.waiting[values].empty():
        return plain
    if client.waiting[values].front().turn < client.waiting[plain].front().turn:
        return values
    return plain


cdef class WriteScheduler:
    """Passes writes to `proposer`, and reads that have waited to `reads`."""

    def __cinit__(
        self,
        Proposer proposer not None,
        WriteShares shares not None,
        ReadQueue reads not None,
        Admission admission not None,
    ):
        self.proposer = proposer
        self.writers = proposer.writers
        self.accounts = proposer.accounts
        self.deadlines = proposer.deadlines
        self.shares = shares
        self.reads = reads
        self.admission = admission
        self.delete_bytes_max = self.accounts.budget.deletes
        self.watched = InterestIndex(seed=0)  # empty until `attach_watches`
        self.scans_max = OPEN_SCANS_MAX
        kv_arena_init(&self.arena)

    def __dealloc__(self):
        kv_arena_free(&self.arena)

    def check(self) -> None:
        """Asserts invariant 3. For tests."""
        assert self.proposer.open_scans() <= self.scans_max

    cdef uint64_t held_bytes(self) noexcept nogil:
        """Returns the size of the requests in execution: proposed writes, and queued reads."""
        return self.proposer.held_bytes() + self.reads.held_bytes()

    @property
    def overloaded(self) -> bool:
        """Whether so many requests are being executed that no client may be read."""
        return self.accounts.for_execution(self.held_bytes()) != GO

    cdef int submit(
        self,
        const RequestHandle *ref,
        int kind,
        const SessionPosition *position,
        kv_slice body,
        const RequestShape *shape,
        uint64_t value_bytes_max,
    ) except -1:
        """Proposes a valid write, or copies it into its client's queue.

        value_bytes_max: the size of the largest key with its value that a request can store.
        """
        cdef Account *client = self.accounts.of(ref)
        cdef Write write = Write(
            ref=ref,
            kind=kind,
            position=position,
            body=body,
            scans=min(shape.scans, <size_t> self.scans_max),
            deadline=self.deadlines.current(),
            returns_values=shape.values != 0 and kind != KIND_TXN_BATCH,
            reserved_bytes=0,
        )
        # A publication or a batch of Txns enters the Raft log even if it writes nothing.
        if may_only_read(kind) and shape.writes == 0:
            write.scans = self.scans_max  # any reader may send it, so only one is open at a time
        cdef bint may_be_large = (
            kind in (KIND_LEASE_REVOKE, KIND_LEASE_PURGE) or shape.large_ops != 0
        )
        cdef bint needs_estimate = self.delete_bytes_max != 0 and may_be_large
        cdef uint64_t worst_case
        if write.returns_values and not needs_estimate:
            # An estimate would slow down a compare-and-swap. While there is memory to spare, it is
            # cheaper to reserve the most that the write can return.
            worst_case = min(shape.values, <size_t> UINT32_MAX) * value_bytes_max
            if self.accounts.has_spare_room(worst_case):
                write.reserved_bytes = worst_case
            else:
                needs_estimate = True
        # A native client (`is_ordered`) sends writes without awaiting the earlier ones. With two
        # queues, its put could overtake its own transaction, so all its writes share one.
        cdef bint may_pass = not write.returns_values and not client.is_ordered
        cdef Queue queue = PLAIN_WRITES if may_pass else VALUE_WRITES
        cdef bint is_first = client.waiting[<int> queue].empty()
        cdef WaitReason reason = self.why_wait(&write, is_first, needs_estimate, write.deadline)
        if reason == NO_WAIT:
            return self.proposer.add_write(&write)
        cdef WaitingRequest *waiting = self.accounts.add_waiting(ref, queue, kind, body.p, body.n)
        waiting.returns_values = write.returns_values
        waiting.scans = write.scans
        waiting.deadline = write.deadline
        waiting.turn = self.accounts.turn
        waiting.needs_estimate = needs_estimate or write.returns_values
        if position != NULL:
            waiting.position = position[0]
        self.record_wait(waiting, reason)
        return 0

    cdef WaitReason why_wait(
        self, const Write *write, bint is_first, bint needs_estimate, double hold_until
    ) noexcept:
        """Returns the first reason why a write can't be proposed now, or NO_WAIT.

        It reserves the write's scans last, because a successful reservation uses up the gateway's
        position in the queue of gateways that wait for scans (write_shares.pyx).

        is_first: no other write is before it in its queue.
        hold_until: the write window releases it MARGIN_SECONDS before this time.
        """
        cdef const Account *client = self.accounts.of(write.ref)
        if not is_first:
            return WAIT_EARLIER_WRITE
        if needs_estimate:
            return WAIT_ESTIMATE
        if self.proposer.own_window_used() >= OWN_WINDOW_USED_MAX:  # the applier would refuse it
            return WAIT_WRITE_WINDOW
        if not self.fits_window(client, write.body.n, hold_until):
            return WAIT_WRITE_WINDOW
        if not self.accounts.may_start_write(client, write.returns_values):
            return WAIT_UNREAD_OUTPUT
        if write.reserved_bytes and not self.accounts.admit_write_response(write.reserved_bytes):
            return WAIT_UNREAD_OUTPUT
        # If another write already waits for the open scans to end, this one must not overtake it.
        if write.scans:
            if self.scans_wait:
                return WAIT_RANGE_SCANS
            if not self.shares.reserve_scans(self.proposer.open_scans(), write.scans):
                return WAIT_RANGE_SCANS
        return NO_WAIT

    cdef bint fits_window(self, const Account *client, size_t n, double hold_until) noexcept:
        """Returns whether invariant 2 lets a write of `n` bytes start."""
        cdef uint64_t window = self.shares.window()
        if self.proposer.open_bytes() < window:
            if is_its_turn(client, window, self.window_sharers, self.held_clients != 0):
                return True
        cdef double seconds_left = hold_until - self.deadlines.running_at
        return window == 0 or passes_window(self.accounts, client, n, seconds_left)

    cdef void record_wait(self, WaitingRequest *waiting, WaitReason reason) noexcept:
        """Stores the reason for the slow-request log. Later writes of this turn must queue up."""
        waiting.ref.wait_reason = reason
        if reason == WAIT_WRITE_WINDOW:
            self.held_clients += 1
        elif reason == WAIT_RANGE_SCANS:
            self.scans_wait = True

    # --- requests that wait ---------------------------------------------------------------------

    def release_waiting(self) -> bool:
        """Starts the waiting requests of clients that have space again. Call it after each turn.

        The clients that have waited longest go first. Returns whether another turn is needed.
        """
        cdef vector[Account *] waiting_accounts
        cdef vector[Refusal] refusals
        cdef int i
        cdef bint progressed = False
        cdef uint64_t until = work_clock() + QUEUE_WORK
        # `record_wait` sets `scans_wait` and `held_clients` again for the writes that still wait.
        self.scans_wait = False
        self.accounts.start_turn(waiting_accounts)
        self.window_sharers = self.held_clients
        self.held_clients = 0
        for i in range(2):  # reads go first in every other turn, or one side could use all work
            if (self.accounts.turn + i) % 2:
                stable_sort(waiting_accounts.begin(), waiting_accounts.end(), &has_waited_longer)
                for account in waiting_accounts:
                    progressed |= self.release_client(account, READS, until, refusals)
            else:
                stable_sort(
                    waiting_accounts.begin(), waiting_accounts.end(), &has_waited_longer_to_write
                )
                for account in waiting_accounts:
                    progressed |= self.release_writes(account, until, refusals)
        for account in waiting_accounts:
            self.accounts.put_back(account)
        for refusal in refusals:  # last, because a response may close its client's account
            self.writers.of(&refusal.ref).refuse(&refusal.ref, refusal.code)
        self.publish_share()
        return progressed

    @property
    def waits_for_other_gateways(self) -> bool:
        """Whether the caller must poll `release_waiting`, because no result will start a turn."""
        return self.shares.position != 0

    cpdef publish_share(self):
        """Tells the other gateways about the open writes. Call it at least once a second."""
        cdef bint is_waiting = self.shares.position != 0 and self.has_write_waiting_for_scans()
        self.shares.publish(self.proposer.open_bytes(), self.proposer.open_scans(), is_waiting)

    cdef bint has_write_waiting_for_scans(self) noexcept:
        """Unlike `scans_wait`, this includes the writes that a busy turn has not reached.

        Writes that wait for the write window count too, or a bulk load would cost the gateway its
        queue position again and again.
        """
        cdef const WaitingRequest *first
        cdef int queue
        for account in self.accounts.waiting_accounts:
            for queue in range(<int> PLAIN_WRITES, <int> QUEUES):
                if account.waiting[queue].empty():
                    continue
                first = &account.waiting[queue].front()
                if first.scans and first.ref.wait_reason in (WAIT_RANGE_SCANS, WAIT_WRITE_WINDOW):
                    return True
        return False

    cdef bint release_writes(
        self, Account *account, uint64_t until, vector[Refusal] &refusals
    ) except -1:
        """Runs `release_client` on both queues of writes, starting with the older write."""
        cdef int first = older_write_queue(account)
        cdef int second = VALUE_WRITES if first == PLAIN_WRITES else PLAIN_WRITES
        cdef bint progressed = self.release_client(account, first, until, refusals)
        return self.release_client(account, second, until, refusals) or progressed

    cdef bint release_client(
        self, Account *account, int queue, uint64_t until, vector[Refusal] &refusals
    ) except -1:
        """Starts some requests of a client's queue. Returns whether another turn is needed."""
        cdef WaitingRequest *waiting
        cdef kv_slice body
        cdef int _
        cdef Code code
        cdef bint progressed = False
        for _ in range(<int> (READS_RELEASED_MAX if queue == READS else WRITES_RELEASED_MAX)):
            if account.waiting[queue].empty():
                break
            if work_clock_reached(until) or self.accounts.used_turn_budget(account):
                return True
            waiting = &account.waiting[queue].front()
            # A request whose caller has left is only removed from the queue.
            if self.writers.of(&waiting.ref).alive(&waiting.ref):
                code = CODE_OK
                if waiting.needs_estimate and self.charge_estimate(waiting, &code) == STATUS_PAUSED:
                    # The write stays first in its queue. Its estimate continues in the next
                    # iteration, unless the client's share of the turn is used up.
                    self.record_wait(waiting, WAIT_ESTIMATE)
                    progressed = True
                    continue
                # If the first request must go on waiting, so must those after it (invariant 1).
                if code == CODE_OK and not self.release_request(waiting, queue):
                    break
                if code != CODE_OK:
                    body = kv_slice(waiting.body.data(), waiting.body.size())
                    self.writers.slow.note_refusal(&waiting.ref, waiting.kind, body, code)
                    refusals.push_back(Refusal(waiting.ref, code))
            progressed = True
            count_work(WORK_REQUEST + waiting.body.size() // BYTES_PER_WORK)
            self.accounts.pop_waiting(account, queue)
        return progressed

    cdef bint release_request(self, WaitingRequest *waiting, int queue) except -1:
        """Starts a request. Returns False if it must go on waiting."""
        cdef const uint8_t *p = waiting.body.data()
        cdef size_t n = waiting.body.size()
        if queue == READS:
            if self.accounts.for_read(self.accounts.of(&waiting.ref)) != GO:
                return False
            self.reads.enqueue(&waiting.ref, waiting.read_flags, p, n)
            return True
        cdef uint64_t before = work_done()
        cdef uint64_t started = work_clock()
        # An expired write needs no path of its own: its proposal times out without being sent.
        cdef double deadline = self.deadlines.after_wait(waiting.deadline)
        # Each result extends `deadline`, so a full write window could hold a write for ever. It
        # would then undo newer writes that have passed it, long after its caller gave up. So this
        # wait gets only one more timeout: 7 + 7 s, less a margin of 3
        # (docs/concepts/failed-writes.md).
        cdef double hold_until = min(deadline, waiting.deadline + self.deadlines.timeout)
        cdef int64_t response_bytes = waiting.estimate.size.response
        cdef Write write = Write(
            ref=&waiting.ref,
            kind=waiting.kind,
            position=&waiting.position,
            body=kv_slice(p, n),
            scans=waiting.scans,
            deadline=deadline,
            returns_values=waiting.returns_values,
            reserved_bytes=response_bytes if response_bytes > self.accounts.limits.small else 0,
        )
        cdef WaitReason reason = self.why_wait(
            &write, is_first=True, needs_estimate=waiting.needs_estimate, hold_until=hold_until
        )
        if reason != NO_WAIT:
            self.record_wait(waiting, reason)
            return False
        self.proposer.add_write(&write)
        # The client moves to the end of the round (invariants 2 and 3).
        self.accounts.of(&waiting.ref).write_turn = self.accounts.turn
        self.accounts.charge_work(&waiting.ref, work_done() - before, work_clock() - started)
        return True

    # --- estimates ------------------------------------------------------------------------------

    cdef Status charge_estimate(self, WaitingRequest *waiting, Code *code) except STATUS_RAISED:
        """Adds a write's share of the memory to its scans. Returns as `estimate_step` does."""
        cdef uint64_t before = work_done()
        cdef uint64_t started = work_clock()
        cdef Status rc = self.continue_estimate(waiting, code)
        self.accounts.of(&waiting.ref).write_turn = self.accounts.turn
        self.accounts.charge_work(&waiting.ref, work_done() - before, work_clock() - started)
        if rc != STATUS_OK or code[0] != CODE_OK:
            return rc
        waiting.needs_estimate = False
        if self.delete_bytes_max == 0:
            return STATUS_OK
        cdef uint64_t memory = waiting.estimate.size.memory
        cdef uint64_t scans_max = self.scans_max
        # A delete that needs all of `parallel_deletes` counts as all scans, so it runs alone.
        cdef uint64_t scans_for_memory = memory * scans_max // self.accounts.budget.parallel_deletes
        waiting.scans = min(waiting.scans + scans_for_memory, scans_max)
        return STATUS_OK

    cdef Status continue_estimate(self, WaitingRequest *waiting, Code *code) except STATUS_RAISED:
        """Runs one step of `estimate_step`. A user without permission learns nothing from it."""
        cdef kv_slice body = kv_slice(waiting.body.data(), waiting.body.size())
        code[0] = CODE_OK
        reader_or_code = self.admission.newest()
        if not isinstance(reader_or_code, RangeReader):
            code[0] = reader_or_code  # the code that says why there is no read snapshot
            return STATUS_OK
        cdef RangeReader reader = reader_or_code
        # Permission is checked before the first step. A refusal for its size would otherwise tell a
        # user how much data a forbidden range holds.
        if not estimate_has_started(&waiting.estimate):
            count_work(body.n // DECODED_PER_WORK)
            self.admission.use_snapshot(reader)
            refusal = self.admission.admit_request(reader, waiting.ref.user, waiting.kind, body)
            if refusal != CODE_OK:
                return STATUS_OK  # the applier refuses it
        cdef Status rc = estimate_step(
            &waiting.estimate,
            reader,
            self.watched,
            waiting.kind,
            body,
            self.delete_bytes_max,
            &self.arena,
            code,
        )
        kv_arena_free(&self.arena)
        return rc

    def attach_watches(self, WatchHub hub not None) -> None:
        """Makes the estimate of a delete include its events for this hub's watchers."""
        self.watched = hub.index
