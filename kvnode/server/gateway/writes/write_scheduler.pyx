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
  7. If later writes can have overtaken a write, it gets TIMEOUT once it has waited for the
     `wait_seconds_max` of context/deadlines, unless the gateway can see that its caller waits.
     Only a burst of scans that is served in its order has no such cap.
"""

from libc.stdint cimport UINT32_MAX, int64_t, uint8_t
from libcpp cimport bool as cpp_bool
from libcpp.algorithm cimport stable_sort
from libcpp.list cimport list as linked_list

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
from kvnode.server.gateway.context.deadlines cimport MARGIN_SECONDS
from kvnode.server.gateway.context.request_handle cimport (
    LARGE_RESPONSE,
    NO_VALUES,
    NO_WAIT,
    SMALL_RESPONSE,
    WAIT_EARLIER_WRITE,
    WAIT_ESTIMATE,
    WAIT_RANGE_SCANS,
    WAIT_UNREAD_OUTPUT,
    WAIT_WRITE_WINDOW,
    WORST_CASE,
    ResponseMemory,
)
from kvnode.server.gateway.memory.accounts cimport (
    GO,
    LARGE_WRITES,
    PLAIN_WRITES,
    QUEUES,
    READS,
    VALUE_WRITES,
    Queue,
)
from kvnode.server.gateway.watches.watch_hub cimport WatchHub
from kvnode.server.gateway.writes.write_estimates cimport estimate_has_started, estimate_step

from kvnode.base.limits import OPEN_SCANS_MAX, SESSION_WINDOW


cdef extern from *:
    """
    /* Cython's declaration of std::list lacks splice. */
    template <class List> static void kv_move_first(List &source, List &target) {
      target.splice(target.end(), source, source.begin());
    }
    """
    void move_first "kv_move_first" (
        linked_list[WaitingRequest] &source, linked_list[WaitingRequest] &target
    ) noexcept

cdef enum:
    READS_RELEASED_MAX = 100  # per client and turn; their work is counted only when they are served
    WRITES_RELEASED_MAX = 4096
    SMALL_WRITE_BYTES = 4096
    BURST_SECONDS = 1  # writes that arrive within this time count as simultaneous
    TICK_SECONDS = 1  # a write that waits for the write window is looked at this often

# The rest of the gateway's deduplication window is for requests from Python, which can't wait here.
cdef uint64_t OWN_WINDOW_USED_MAX = SESSION_WINDOW * 3 // 4


cdef inline bint passes_window(
    MemoryAccounts accounts, const Account *client, size_t n, bint is_due
) noexcept:
    """Returns whether a write of `n` bytes may start even if the write window is full.

    A client's only write passes if it is small, such as a put that takes a lock. A bulk load gains
    little from that, because its next write is no longer the only one.
    """
    if (client.write_bytes == 0 and n <= SMALL_WRITE_BYTES) or is_due:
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


cdef inline int oldest_write_queue(Account *client) noexcept:
    """Returns the queue that goes first, so that another can't keep the whole write window."""
    cdef int queue, oldest = PLAIN_WRITES
    for queue in range(<int> VALUE_WRITES, <int> QUEUES):
        if client.waiting[queue].empty():
            continue
        if client.waiting[oldest].empty():
            oldest = queue
        elif client.waiting[queue].front().turn < client.waiting[oldest].front().turn:
            oldest = queue
    return oldest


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

    cdef Code submit(
        self,
        const RequestHandle *ref,
        int kind,
        const SessionPosition *position,
        kv_slice body,
        const RequestShape *shape,
        uint64_t value_bytes_max,
    ) except CODE_RAISED:
        """Proposes a valid write, or copies it into its client's queue.

        Returns CODE_TIMEOUT if it has already waited too long, and otherwise CODE_OK.

        value_bytes_max: the size of the largest key with its value that a request can store.
        """
        cdef Account *client = self.accounts.of(ref)
        cdef double deadline = self.deadlines.current()
        cdef double arrived_at = self.deadlines.arrival() - client.input_delay
        if self.is_overdue(client, arrived_at):
            return CODE_TIMEOUT
        cdef RequestHandle handle = ref[0]
        handle.is_pooled = self.accounts.needs_pool(body.n)
        cdef bint returns_values = shape.values != 0 and kind != KIND_TXN_BATCH
        cdef Write write = Write(
            ref=&handle,
            kind=kind,
            position=position,
            body=body,
            scans=min(shape.scans, <size_t> self.scans_max),
            deadline=self.final_deadline(client, deadline, arrived_at),
            response_memory=NO_VALUES,
            response_bytes=0,
        )
        # A publication or a batch of Txns enters the Raft log even if it writes nothing.
        if may_only_read(kind) and shape.writes == 0:
            write.scans = self.scans_max  # any reader may send it, so only one is open at a time
        cdef bint may_be_large = (
            kind in (KIND_LEASE_REVOKE, KIND_LEASE_PURGE) or shape.large_ops != 0
        )
        cdef bint needs_estimate = self.delete_bytes_max != 0 and may_be_large
        cdef uint64_t worst_case
        if returns_values and not needs_estimate:
            # An estimate would slow down a compare-and-swap. While there is memory to spare, it is
            # cheaper to reserve the most that the write can return.
            worst_case = min(shape.values, <size_t> UINT32_MAX) * value_bytes_max
            if self.accounts.has_spare_for(client, worst_case):
                write.response_memory = WORST_CASE
                write.response_bytes = worst_case
            else:
                needs_estimate = True
        # A native client (`is_ordered`) sends writes without awaiting the earlier ones. With two
        # queues, its put could overtake its own transaction, so all its writes share one.
        cdef bint may_pass = not returns_values and not client.is_ordered
        cdef Queue queue = PLAIN_WRITES if may_pass else VALUE_WRITES
        cdef WaitReason reason
        if not client.waiting[<int> queue].empty():
            reason = WAIT_EARLIER_WRITE
        elif needs_estimate:
            reason = WAIT_ESTIMATE
        else:
            reason = self.why_wait(&write, NULL, self.hold_until(deadline, arrived_at))
        if reason == NO_WAIT:
            self.propose(&write, arrived_at)
            return CODE_OK
        cdef WaitingRequest *waiting = self.accounts.add_waiting(ref, queue, kind, body.p, body.n)
        waiting.returns_values = returns_values
        waiting.scans = write.scans
        waiting.deadline = deadline
        waiting.arrived_at = arrived_at
        waiting.turn = self.accounts.turn
        waiting.needs_estimate = needs_estimate or returns_values
        if position != NULL:
            waiting.position = position[0]
        self.record_wait(waiting, reason)
        return CODE_OK

    cdef int propose(self, const Write *write, double arrived_at) except -1:
        self.overtaken_until = max(self.overtaken_until, arrived_at - BURST_SECONDS)
        return self.proposer.add_write(write)

    cdef bint has_cap(self, const Account *client, double arrived_at) noexcept:
        """Returns whether invariant 7 limits the wait of a write."""
        if client.is_caller_visible:
            return False
        return arrived_at <= self.overtaken_until or client.input_delay > 0

    cdef bint is_overdue(self, const Account *client, double arrived_at) noexcept:
        cdef double seconds = self.deadlines.running_at - arrived_at
        return seconds > self.deadlines.wait_seconds_max and self.has_cap(client, arrived_at)

    cdef double hold_until(self, double deadline, double arrived_at) noexcept:
        """Returns when a write stops waiting for the write window, which must not make it fail."""
        cdef double last_tick = arrived_at + self.deadlines.wait_seconds_max - TICK_SECONDS
        return min(deadline - MARGIN_SECONDS, last_tick)

    cdef double final_deadline(
        self, const Account *client, double deadline, double arrived_at
    ) noexcept:
        """Returns the deadline of a write's proposal. An unseen caller may have given up early."""
        if not self.has_cap(client, arrived_at):
            return deadline
        return min(deadline, arrived_at + 2 * self.deadlines.timeout)

    cdef WaitReason why_wait(
        self, const Write *write, Reservation *response, double hold_until
    ) except *:
        """Returns why the first write of a queue, with its estimate, can't be proposed, or NO_WAIT.

        It reserves the write's scans last, because a successful reservation uses up the gateway's
        position in the queue of gateways that wait for scans (write_shares.pyx).

        response: where it reserves a LARGE_RESPONSE.
        """
        cdef Account *client = self.accounts.of(write.ref)
        if self.proposer.own_window_used() >= OWN_WINDOW_USED_MAX:  # the applier would refuse it
            return WAIT_WRITE_WINDOW
        if not self.fits_window(client, write.body.n, hold_until):
            return WAIT_WRITE_WINDOW
        if write.response_memory == LARGE_RESPONSE:
            # Others may wait for its reservation, so with that it no longer waits for its client.
            if response.owner == NULL and not self.accounts.may_start_write(client, True):
                return WAIT_UNREAD_OUTPUT
            if not self.accounts.reserve_response(response, client, write.response_bytes):
                return WAIT_UNREAD_OUTPUT
        elif not self.accounts.may_start_write(client, write.response_memory != NO_VALUES):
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
        cdef bint is_due = self.deadlines.running_at > hold_until
        return window == 0 or passes_window(self.accounts, client, n, is_due)

    cdef void record_wait(self, WaitingRequest *waiting, WaitReason reason) noexcept:
        """Stores the reason for the slow-request log. Later writes of this turn must queue up."""
        waiting.ref.wait_reason = reason
        if reason in (WAIT_WRITE_WINDOW, WAIT_UNREAD_OUTPUT):
            self.overtaken_until = self.deadlines.running_at  # if only through other gateways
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
        cdef bint progressed = self.accounts.pools.grant_waiting()
        cdef uint64_t until = work_clock() + QUEUE_WORK
        # `record_wait` sets `scans_wait` and `held_clients` again for the writes that still wait.
        self.scans_wait = False
        self.accounts.start_turn(waiting_accounts)
        if not waiting_accounts.empty():
            self.deadlines.tick()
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
        """Runs `release_client` on all queues of writes, starting with the oldest write."""
        cdef int queue, first = oldest_write_queue(account)
        cdef bint progressed = self.release_client(account, first, until, refusals)
        for queue in range(<int> PLAIN_WRITES, <int> QUEUES):
            if queue != first:
                progressed |= self.release_client(account, queue, until, refusals)
        return progressed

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
                if queue != READS and self.is_overdue(account, waiting.arrived_at):
                    code = CODE_TIMEOUT
                elif waiting.needs_estimate:
                    if self.charge_estimate(waiting, &code) == STATUS_PAUSED:
                        # The write stays first in its queue. Its estimate continues in the next
                        # iteration, unless the client's share of the turn is used up.
                        self.record_wait(waiting, WAIT_ESTIMATE)
                        progressed = True
                        continue
                    if code == CODE_OK and self.set_aside(account, queue):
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
        cdef Account *client = self.accounts.of(&waiting.ref)
        if waiting.response.ticket and client.is_caller_visible:
            # The wait for a pool says nothing about the cluster, so the timeout starts after it.
            waiting.deadline = self.deadlines.current()
        # An expired write needs no path of its own: its proposal times out without being sent.
        cdef double deadline = self.deadlines.after_wait(waiting.deadline)
        cdef int64_t response_bytes = waiting.estimate.size.response
        cdef ResponseMemory memory = SMALL_RESPONSE if waiting.returns_values else NO_VALUES
        if response_bytes > self.accounts.limits.small:
            memory = LARGE_RESPONSE
        cdef Write write = Write(
            ref=&waiting.ref,
            kind=waiting.kind,
            position=&waiting.position,
            body=kv_slice(p, n),
            scans=waiting.scans,
            deadline=self.final_deadline(client, deadline, waiting.arrived_at),
            response_memory=memory,
            response_bytes=response_bytes,
        )
        cdef double hold_until = self.hold_until(deadline, waiting.arrived_at)
        cdef WaitReason reason = self.why_wait(&write, &waiting.response, hold_until)
        if reason != NO_WAIT:
            self.record_wait(waiting, reason)
            return False
        self.propose(&write, waiting.arrived_at)
        # The client moves to the end of the round (invariants 2 and 3).
        client.write_turn = self.accounts.turn
        self.accounts.charge_work(&waiting.ref, work_done() - before, work_clock() - started)
        return True

    cdef bint set_aside(self, Account *account, int queue) noexcept:
        """Moves a queue's first write to LARGE_WRITES if its response is large, so that the small
        ones of its client can pass it. Returns whether it did."""
        cdef int64_t response_bytes = account.waiting[queue].front().estimate.size.response
        if account.is_ordered or response_bytes <= self.accounts.limits.small:
            return False
        move_first(account.waiting[queue], account.waiting[<int> LARGE_WRITES])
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
