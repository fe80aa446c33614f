# distutils: language = c++
"""Counts the memory that a gateway holds for each client, and decides which clients must wait.

A client can send faster than the Raft log commits, or ask for responses and never read them. Either
would fill the gateway's memory. The simple remedy is to count. Each protocol charges the client's
account for every byte that it holds, and refunds the byte when it is freed. Before it takes more,
it asks here for a decision: GO, WAIT or REFUSE.

The obvious rule would be to refuse everything above a limit. But etcd serves large bursts, and its
clients handle a refusal badly: a Go watch ends for good. So a large message waits for memory, and
small calls overtake it. A request is refused only as a last resort: if its client already holds too
much (`for_request`), or the requests in execution do (`for_execution`).

Waiting could deadlock, because whoever waits may hold the memory that others wait for:

- A client's waiting requests could take the memory that their own responses need. So an account
  counts requests and unread output separately, and each has its own limit.
- A program may neglect a watch, and still read and write through the same connection. With one
  limit for all output, the unread events would block those calls. So each kind of output has its
  own threshold (`for_output`). Watches stop early, which leaves memory for reads and writes.
- A thousand connections could each send half of a large put. The memory would be used up, and no
  put could run. So under memory pressure, large requests queue up, and each is read to its end once
  it is admitted (`wait_if_congested`).
- Large responses wait while too much output is unsent (`admit_response`). Most are then sent in
  chunks. One that must be fully buffered gets all its memory at once (`admit_whole`), so that it
  never holds a part while it waits for the rest. A write can't wait once it has run, so it reserves
  the memory for its response before it is proposed (`admit_write_response`).
- A client that has stalled may never free its memory. So whoever has waited long enough is admitted
  anyway, at a low rate (`admit_next`, `move_ceiling`).

At the hard limit, a client gets no more output while its unread output exceeds an equal share of
the memory. The accounts can't see what libzmq and OpenSSL allocate. So `monitor` measures
the process, and sets `exhausted`.

docs/internals/memory.md has all rules, and config/memory_plan all thresholds. This module is not
thread-safe.

Invariants:
  1. `in_bytes` and `out_bytes` are 0 once a client is gone and its requests have ended.
  2. An account's number is reused only when no RequestHandle can be charged to it any more
     (`refs`).
  3. NODE_ACCOUNT belongs to the node itself and has no limit.
  4. An admitted request or fully buffered response never waits for another client's memory.
"""

from collections import OrderedDict

from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.shared.codes cimport USER_NOBODY
from kvnode._core.shared.meters cimport meter_now_ns
from kvnode._core.shared.work cimport CLIENT_WORK, WORK_PYTHON
from kvnode.server.gateway.metering.load_meter cimport UNBOUND, name_client

from kvnode._core.shared import metrics, refusals
from kvnode._core.shared.connection_errors import log
from kvnode.base.connections.authors import ADDRESS, CERTIFICATE, author_of, grantor_of
from kvnode.base.connections.source_address import address_of, host_of, source_of
from kvnode.base.limits import RESPONSE_BYTES_MAX
from kvnode.base.system.open_files import has_room_for_client

cdef enum:
    BYTES_PER_SLOT = 16384  # 64 MiB allow 4,096 open calls, and leave room for their messages
    SLOTS_MIN = 8
    ESTIMATE_FIRST = 16 << 20  # of a transaction's response, in bytes
    ESTIMATE_MAX = 1 << 30
    ESTIMATE_MIN = 256
    RUNNING_READS_MAX = 100  # per client, because the long reads of all clients take turns
    BUDGET_BYTES = 2097152  # response bytes per client and turn
    FIRST_CALL_NS = 1000000000  # a new connection has this long before it counts as idle
    MEASURE_NS = 2000000
    RESUME_MAX = 16  # paused connections that a tick resumes after congestion
    STALLED_TICKS = 10  # after these, the temporary limit for large responses rises
    OVERDRAFT_TICKS = 50  # in this many, large requests that wait in vain gain one `overdraft`
    UNKNOWN_MESSAGE_BYTES = 4 << 20  # the default limit of a JSON body

cdef WaitingRequest EMPTY
cdef int64_t response_bytes_max = RESPONSE_BYTES_MAX


cdef tuple client_of(Account *account, uint32_t user):
    """Returns (user, author, address, name), which name a request's client in the server log."""
    address = account.address.data()[:account.address.size()]
    return user, author_of_account(account), address, <bytes> account.client.name


cdef inline int64_t unread_bytes(const Account *account, Output output) noexcept nogil:
    """Returns the unread bytes that count against this kind of output.

    A revision or a write's response is queued whole, however large. If an unread revision of 60 MiB
    counted in full, even a put would wait until the program reads its watch. So a stream counts as
    one `unread_step` at most. The bytes above that cap, here 52 MiB, are in `stream_excess`.

    A unary response is capped in this way only for small calls. Large output can safely wait for
    it, because gRPC libraries read a unary response without the program's help.
    """
    cdef int64_t excess = account.stream_excess + (account.unary_excess if output == SMALL else 0)
    return account.out_bytes - excess


cdef inline int64_t unsent_bytes(MemoryAccounts accounts) noexcept nogil:
    return accounts.out_bytes + accounts.unsent_in_bytes


cdef inline int64_t reservations_max(MemoryAccounts accounts) noexcept nogil:
    """Returns what the open writes may reserve. The applier may build their responses at once."""
    return min(accounts.pools.responses, response_bytes_max)


cdef inline bint admit_to_pool(MemoryAccounts accounts) noexcept nogil:
    """Returns whether the unsent responses of all clients leave room for another large one."""
    if unsent_bytes(accounts) >= max(accounts.pools.responses, accounts.ceiling):
        return False
    accounts.stalled_ticks = 0
    return True


cdef int count_source(dict connections, AccountHolder holder, int sign) except -1:
    """Adds (1) or removes (-1) a holder's connection, if it has one, among those of its source."""
    if holder.fixed == 0:
        return 0
    if sign > 0:
        connections.setdefault(holder.source, OrderedDict())[holder] = None
    elif len(connections[holder.source]) > 1:
        del connections[holder.source][holder]
    else:
        del connections[holder.source]
    return 0


cdef class MemoryAccounts:
    """The accounts of a gateway. `budget` is its GatewayBudget (config/memory_plan)."""

    def __cinit__(self, budget not None):
        self.budget = budget
        self.limits = vars(self.budget)
        self.unread_max = [
            budget.unread_range_streams,
            budget.unread_streams,
            budget.unread_reads,
            budget.unread_writes,
            budget.unread_small,
        ]
        self.pools = self.budget.pools(0)
        self.messages_max = self.pools.full
        self.load = LoadMeter()
        self.holders = set()
        self.connections = {}
        self.paused = OrderedDict()
        self.new_account()  # NODE_ACCOUNT

    def __dealloc__(self):
        cdef Account *account
        for account in self.table:
            del account

    cdef Account *new_account(self) except NULL:
        if self.free_numbers.empty():
            self.table.push_back(new Account())
            self.free_numbers.push_back(self.table.size() - 1)
        cdef Account *account = self.table[self.free_numbers.back()]
        account[0] = Account()
        account.number = self.free_numbers.back()
        self.free_numbers.pop_back()
        account.refs = 1
        account.served_turn = self.turn  # so that it does not overtake the clients that wait
        account.write_turn = self.turn
        account.estimate = ESTIMATE_FIRST
        return account

    cdef Account *add_holder(self, AccountHolder holder) except NULL:
        cdef Account *account = self.new_account()
        self.clients += 1
        self.count_connection(holder, 1)
        self.holders.add(holder)
        return account

    cdef int remove_holder(self, AccountHolder holder) except -1:
        """Drops the waiting requests and the reference of a connection that has closed."""
        self.clients -= 1
        self.count_connection(holder, -1)
        cdef int queue
        for queue in range(<int> QUEUES):
            while not holder.account.waiting[queue].empty():
                self.pop_waiting(holder.account, queue)
        self.unref(holder.account)
        self.holders.remove(holder)
        return 0

    cdef int count_connection(self, AccountHolder holder, int sign) except -1:
        """Adds (1) or removes (-1) a holder's connection, if it has one."""
        if holder.fixed == 0:
            return 0
        self.fixed_bytes += sign * holder.fixed
        metrics.CONNECTIONS_BYTES.set(self.fixed_bytes)  # other gateways compare theirs with it
        self.pools = self.budget.pools(self.fixed_bytes)
        return count_source(self.connections, holder, sign)

    cdef void unref(self, Account *account) noexcept nogil:
        account.refs -= 1
        if account.refs == 0:
            self.free_numbers.push_back(account.number)

    def check(self) -> None:
        """Asserts the totals, and invariants 1 and 2. For tests, between turns."""
        cdef Account *account
        cdef AccountHolder holder
        cdef int64_t in_bytes = 0, out_bytes = 0
        unused = {number for number in self.free_numbers}
        waiting_accounts = {account.number for account in self.waiting_accounts}
        held = {holder.account.number for holder in self.holders}
        assert <size_t> len(unused) == self.free_numbers.size(), "an account was freed twice"
        assert unused.isdisjoint(held | waiting_accounts), "a free account is in use"
        for account in self.table:
            in_bytes += account.in_bytes
            out_bytes += account.out_bytes
            assert min(account.in_bytes, account.out_bytes, account.expected) >= 0
            if account.waiting_count:
                assert account.number in waiting_accounts, "requests are lost"
            assert (account.refs == 0) == (account.number in unused)
            if account.refs == 0:
                assert account.in_bytes == account.out_bytes == 0, "a free account holds bytes"
                assert account.expected == account.read_bytes == 0, "a free account has requests"
                assert account.stream_excess == account.unary_excess == 0
        assert self.read_bytes == sum([account.read_bytes for account in self.table])
        assert in_bytes == self.in_bytes
        assert out_bytes == self.out_bytes + self.shared_bytes
        assert self.clients == len(held) == len(self.holders)
        assert self.fixed_bytes == sum([holder.fixed for holder in self.holders])
        assert self.unsent_in_bytes == sum([holder.unsent for holder in self.holders])
        assert self.upload_bytes == sum(
            [holder.message_bytes for holder in self.holders if holder.admitted]
        )
        assert 0 <= self.whole_bytes <= self.out_bytes
        # The gateway's own writes have no size, so only their references show that they are open.
        has_own_writes = self.table[NODE_ACCOUNT].refs > 1
        has_writes = has_own_writes or any([account.write_bytes for account in self.table])
        assert self.reserved_bytes == 0 or has_writes, "memory is reserved for no write"
        assert self.holders.issuperset(self.paused), "a closed connection is paused"

    def connection_labels(self) -> list:
        """Returns a client label (gateway/load) for each connection. It has the latest user."""
        cdef AccountHolder holder
        return [
            self.load.label(&holder.account.client, holder.account.client.user)
            for holder in self.holders
            if holder.account.client.is_connection
        ]

    def label_of(self, uint32_t number, uint32_t user) -> tuple:
        """Returns the label of a user's requests in the account with this number."""
        cdef Account *account = self.table.at(number)
        return self.load.label(&account.client, user)

    # --- decisions ------------------------------------------------------------------------------

    cdef void set_overloaded(self, bint overloaded) noexcept:
        self.overloaded = overloaded

    cpdef int maybe_measure(self) except -1:
        """Calls `measure` unless it has just run. Call it after reading from a client."""
        cdef uint64_t pause_ns = MEASURE_NS
        if self.for_gateway() == GO and self.held_bytes() <= self.limits.busy:
            # Far from the limit, measuring less often is enough. Clients can fill about one byte
            # per nanosecond, so the free bytes give the interval: 32 MiB take at least 33 ms.
            pause_ns = max(pause_ns, <uint64_t> self.limits.busy)
        if self.measure is not None and meter_now_ns() - self.measured_ns > pause_ns:
            self.measure()
            self.measured_ns = meter_now_ns()
        return 0

    cdef Decision for_gateway(self) noexcept nogil:
        """Returns WAIT under memory pressure, REFUSE at the hard limit, and otherwise GO."""
        if self.exhausted or self.held_bytes() > self.pools.full:
            return REFUSE
        return WAIT if self.overloaded or self.held_bytes() > self.pools.tight else GO

    cdef Decision for_execution(self, int64_t n) noexcept nogil:
        """Returns the decision on reading any request, while those in execution take n bytes."""
        if n > self.limits.executing_max:
            return REFUSE
        return WAIT if n > self.limits.executing else GO

    cdef bint above_share(self, int64_t n) noexcept nogil:
        """Whether the gateway is at its hard limit, and n bytes exceed an equal share."""
        return self.for_gateway() == REFUSE and n > self.equal_share()

    cdef Decision for_request(self, const Account *account) noexcept nogil:
        """Returns the decision on a client's next request. WAIT: slow the client down."""
        cdef int64_t held = max(account.in_bytes, unread_bytes(account, SMALL))
        if account.number == NODE_ACCOUNT:
            return GO
        if held > self.limits.client or (self.exhausted and held > self.limits.small):
            return REFUSE
        # With 1,000 clients, an equal share is 640 KiB, which is less than one large put. That put
        # should wait. So only a client that holds more than its uploads may take is refused.
        if held > self.limits.uploads and self.above_share(held):
            return REFUSE
        return WAIT if held > self.limits.client_busy else GO

    cdef Decision for_output(self, const Account *account, Output output) noexcept nogil:
        """Returns the decision on a client's next output of this kind: GO or WAIT."""
        cdef int64_t unread = unread_bytes(account, output)
        if account.number == NODE_ACCOUNT:
            return GO
        if output <= STREAM and account.out_bytes > self.limits.unread_real:
            # `unread` caps each stream. Four watches with a revision of 300 MiB each would
            # count as 32 MiB, and fill the gateway. So the real size has a limit too.
            return WAIT
        return WAIT if unread >= self.unread_max[<int> output] or self.above_share(unread) else GO

    cdef Decision for_read(self, const Account *account) noexcept nogil:
        """Returns the decision on starting a client's next read.

        REFUSE means that too many of its requests wait already.
        """
        # The size of the response is not known yet. The read may start as a small one, because
        # `admit_response` can still make it wait.
        if account.number == NODE_ACCOUNT or (
            self.for_output(account, SMALL) == GO
            and account.read_bytes <= self.limits.uploads
            and account.running_reads < RUNNING_READS_MAX
        ):
            return GO
        return REFUSE if account.in_bytes > self.limits.native_waiting else WAIT

    cdef bint may_hold_writes(self, const Account *account) noexcept nogil:
        """Whether there is memory to let the client's writes wait for the write window.

        A waiting write is charged to its client, whose next calls would be refused at the limit.
        A proposed write counts as in execution, where too many first pause the reading of sockets.
        A native client (`is_ordered`) needs no such relief. It stops sending at its credit, the
        bytes of unanswered requests that its protocol allows.
        """
        cdef bint is_busy = account.in_bytes > self.limits.client_busy and not account.is_ordered
        return not is_busy and self.for_gateway() == GO

    cdef int64_t upload_room(self, const Account *account) noexcept nogil:
        """Returns the bytes of uploads above which a client may start no further one.

        An *upload* is a large request that is still arriving (grpc/request_windows). If the result
        is negative, the client may not start even one.
        """
        if account.in_bytes > self.limits.uploads and account.waiting_count:
            return -1  # its earlier requests have not even started, so more would only pile up
        # A result of 0 still allows one request at a time, so that uploads make progress.
        return self.limits.uploads if self.for_gateway() == GO else 0

    cdef int64_t slots(self) noexcept nogil:
        """Returns the number of unary calls that a connection may have open.

        Each takes one slot. Further calls wait in grpc/call_queue.
        """
        cdef int64_t memory = self.limits.client
        if self.for_gateway() != GO:
            memory = min(memory, self.equal_share())
        return max(memory // BYTES_PER_SLOT, <int64_t> SLOTS_MIN)

    cdef int64_t stream_room(self, Account *account, Output output) noexcept nogil:
        """Returns the bytes that each stream of a client may queue.

        After a result of 0, `take_starved` says when to retry.
        """
        if self.for_output(account, output) != GO:
            if not account.starved:
                account.starved = True
                self.starved.push_back(account)
            return 0
        if account.out_bytes > self.limits.unread_step or self.for_gateway() != GO:
            return REDUCED_ROOM
        return STREAM_ROOM

    cdef bint take_starved(self, bint is_timer) noexcept nogil:
        """Returns whether all streams that may queue nothing should ask again.

        A stream normally asks when its own output is read. But one that is blocked by other output
        (`starved`) may have none of its own, so nothing would wake it. Waking visits every stream
        of the gateway. So it waits for the timer, unless a client has read most of its output.
        """
        cdef bint has_caught_up, is_due = False
        for account in self.starved:
            has_caught_up = account.out_bytes <= self.limits.unread_step
            is_due |= is_timer or (has_caught_up and not self.above_share(account.out_bytes))
        if is_due:
            for account in self.starved:
                account.starved = False
            self.starved.clear()
        return is_due

    cdef bint used_turn_budget(self, const Account *account) noexcept nogil:
        """Whether the client has had its share of this turn. Its reads then wait for the next."""
        if account.number == NODE_ACCOUNT:
            return False
        if account.turn == self.turn and account.turn_bytes > BUDGET_BYTES:
            return True
        # CLIENT_WORK is one client's share of a turn, in units of CPU work (shared/work).
        return account.served_turn == self.turn and account.work > CLIENT_WORK

    # --- responses that wait --------------------------------------------------------------------

    cdef bint admit_response(self, const Account *account, uint64_t size) noexcept nogil:
        """Returns whether a response of this size, or its next part, may be queued now."""
        if <int64_t> size <= self.limits.small or account.number == NODE_ACCOUNT:
            return True
        return self.for_output(account, LARGE_READ) == GO and admit_to_pool(self)

    cdef bint admit_whole(self, const Account *account, uint64_t size) noexcept nogil:
        """The same for a fully buffered response, which takes all its memory at once.

        `move_ceiling` alone would let slow clients fill the gateway with those. So beyond their
        pool, a response must fit. If it doesn't, later ones wait too, until `start_whole_queue`. A
        series of smaller ones would otherwise keep it waiting.
        """
        if <int64_t> size <= self.limits.small or account.number == NODE_ACCOUNT:
            return True
        if self.whole_bytes >= self.pools.responses and self.for_output(account, LARGE_READ) == GO:
            self.whole_waits |= not self.can_reserve(size)
        return not self.whole_waits and self.admit_response(account, size)

    cdef bint has_spare_room(self, uint64_t size) noexcept nogil:
        """Whether a write can reserve this much for its response without delaying anybody."""
        if self.reservation_waits or self.for_gateway() != GO:
            return False
        return unsent_bytes(self) + self.reserved_bytes + <int64_t> size <= reservations_max(self)

    cdef bint admit_write_response(self, uint64_t size) noexcept nogil:
        """Returns whether a write may reserve memory for a large response, and be proposed now.

        That response is fully buffered on every port. So beyond the pool for responses, it must
        fit, as in `admit_whole`. But gRPC clients that never read may keep that memory for ever. So
        the write also passes if none has made a reservation for long enough, as in `admit_next`.
        """
        if self.reserved_bytes:  # a sole write always passes this check
            self.reservation_waits |= self.reserved_bytes + <int64_t> size > reservations_max(self)
            if self.reservation_waits:
                return False
        if <int64_t> size <= self.unreserved_ticks * self.pools.overdraft // OVERDRAFT_TICKS:
            return True
        cdef bint is_pool_used = unsent_bytes(self) + self.reserved_bytes >= self.pools.responses
        if is_pool_used and not self.can_reserve(size):
            return False
        return admit_to_pool(self)

    cdef bint can_reserve(self, int64_t n) noexcept nogil:
        """Whether n more bytes fit, even if all admitted requests and their responses arrive."""
        cdef int64_t promised = self.upload_bytes + self.reserved_bytes
        return self.held_bytes() + promised + n <= self.pools.reservable

    cdef void move_ceiling(self) noexcept nogil:
        """Raises the limit for unsent responses a little if they have stalled.

        Suppose that stopped clients hold all 160 MiB for unsent responses. No other client would
        ever get a large response. So after 100 ms in which none was admitted, a temporary limit
        (`ceiling`) is set 5 MiB above what is unsent. A client that does read can use those 5 MiB
        again and again.

        While responses flow, that limit sinks at the same pace. Otherwise short stalls would add
        up until it limits nothing.
        """
        cdef int64_t step = self.pools.overdraft
        if self.stalled_ticks == 0:
            self.ceiling = max(0, self.ceiling - step // STALLED_TICKS)
        self.stalled_ticks += 1
        if self.stalled_ticks >= STALLED_TICKS:
            self.stalled_ticks = 0
            self.ceiling = unsent_bytes(self) + step

    # --- connections that wait ------------------------------------------------------------------

    def can_connect(self, int files=1) -> bool:
        """Returns whether there is room for a connection and `files` descriptors. Logs if not."""
        if self.fixed_bytes >= self.limits.connections or self.exhausted:
            log.warning("new connections have to wait for memory: raise --max-all-clients-bytes")
        elif has_room_for_client(files):
            return True
        metrics.ACCEPTS_DELAYED.add()
        return False

    def make_room(self, int files=1) -> bool:
        """Closes idle connections if a new one would not fit. Returns whether it has closed any."""
        cdef bint has_closed = not has_room_for_client(files) and self.close_idle()
        while self.fixed_bytes >= self.limits.connections and self.close_idle():
            has_closed = True
        return has_closed

    cdef bint close_idle(self) except -1:
        """Closes an idle connection of the address that has the most. Returns whether it could.

        One program that leaks connections would otherwise lock everybody out, even the operator who
        looks for it. A client that uses a closed connection again just reconnects.
        """
        holders = max(self.connections.values(), key=len, default=())
        for _ in range(len(holders)):
            holder = next(iter(holders))
            if (<AccountHolder> holder).give_way():
                return True
            holders.move_to_end(holder)  # the next search does not begin with the busy ones
        if holders and (source := (<AccountHolder> holder).source):
            log.warning("the node is full; %s has the most connections, and none is idle", source)
        return False

    cdef int pause(self, AccountHolder holder, resume) except -1:
        """Queues a connection. One that was admitted already goes to the front."""
        self.paused[holder] = resume
        if holder.admitted:
            self.paused.move_to_end(holder, last=False)
        return 0

    cdef object unpause(self, AccountHolder holder):
        """Takes a connection out of the queue. Returns how to resume it, or None."""
        return self.paused.pop(holder, None)

    cdef int on_message_done(self, int64_t size) except -1:
        self.upload_bytes -= size
        self.progressed = True
        return self.admit_next()

    cdef bint has_nothing_to_await(self) except -1:
        """Whether no message is admitted, and few have arrived. Waiting would then free nothing."""
        cdef AccountHolder holder
        if self.upload_bytes:
            return False
        cdef int64_t arrived = self.in_bytes
        for holder in self.paused:
            arrived -= holder.account.in_bytes
        return arrived <= self.pools.tight

    cdef int admit_next(self) except -1:
        """Lets the first paused connection finish its message, if that fits.

        Stalled clients may keep the memory for ever. So the message is also admitted once it has
        waited long enough, which overdraws the memory by about 1% per second at most.
        """
        if not self.paused or self.overloaded:
            return 0
        cdef AccountHolder holder = next(iter(self.paused))
        cdef int64_t size = holder.message_bytes
        if not holder.admitted:
            is_overdue = size <= self.idle_ticks * self.pools.overdraft // OVERDRAFT_TICKS
            if not (is_overdue or self.can_reserve(size) or self.has_nothing_to_await()):
                return 0
            self.upload_bytes += size
            holder.on_admitted()
        self.idle_ticks = 0
        self.unpause(holder)()
        return 0

    def attach(self, *, measure) -> None:
        """Sets the function that measures the process, and then calls `on_measured`."""
        self.measure = measure

    def on_measured(self, *, bint exhausted) -> None:
        self.exhausted = exhausted

    def tick(self) -> bool:
        """Resumes paused connections and large reads, so that stalled clients can't block them.

        Returns whether connections are still paused. While they are, call it every 10 ms.
        """
        self.move_ceiling()
        self.unreserved_ticks += 1
        self.idle_ticks = self.idle_ticks + 1 if self.paused and not self.overloaded else 0
        if self.for_gateway() == GO:
            # These are not admitted, and ask again. Otherwise each lull would admit more of them.
            for _ in range(RESUME_MAX):
                if self.paused:
                    self.unpause(next(iter(self.paused)))()
        elif not self.progressed:  # no admitted connection has finished its message
            self.admit_next()
        self.progressed = False
        return bool(self.paused)

    # --- requests that wait ---------------------------------------------------------------------

    @property
    def has_waiting_requests(self) -> bool:
        """Whether requests may be waiting for memory. They need a turn after each tick."""
        return self.read_bytes > 0 or not self.waiting_accounts.empty()

    cdef WaitingRequest *add_waiting(
        self, const RequestHandle *ref, Queue queue, int kind, const uint8_t *p, size_t n
    ) except NULL:
        """Queues a request in its account. The caller fills in the other fields of the result."""
        cdef Account *account = self.of(ref)
        if account.waiting_count == 0:
            self.waiting_accounts.push_back(account)
            account.refs += 1
        account.waiting_count += 1
        account.waiting[<int> queue].push_back(EMPTY)
        cdef WaitingRequest *waiting = &account.waiting[<int> queue].back()
        waiting.ref = ref[0]
        waiting.kind = kind
        waiting.body.assign(p, p + n)
        self.count_in(account, <int64_t> (sizeof(WaitingRequest) + n))
        return waiting

    cdef void pop_waiting(self, Account *account, int queue) noexcept nogil:
        cdef int64_t size = sizeof(WaitingRequest) + account.waiting[queue].front().body.size()
        self.count_in(account, -size)
        account.waiting[queue].pop_front()
        account.waiting_count -= 1

    cdef void start_turn(self, vector[Account *] &taken) noexcept nogil:
        """Starts a turn, and moves the waiting accounts to `taken`.

        Pass each of them to `put_back`.
        """
        self.turn += 1
        self.reservation_waits = False  # a write that still waits sets it again
        taken.swap(self.waiting_accounts)

    cdef int put_back(self, Account *account) except -1:
        if account.waiting_count == 0:
            self.unref(account)
        else:
            self.waiting_accounts.push_back(account)
        return 0

    # --- requests in progress -------------------------------------------------------------------

    cdef bint may_start_write(self, const Account *account, bint returns_values) noexcept nogil:
        """Whether the client's unread output leaves room for the response to another write."""
        if self.for_output(account, WRITE_VALUES if returns_values else SMALL) != GO:
            return False
        # The size of the returned values is known only after the write has run, when it is too late
        # to wait. It may depend on the client's other open writes, which no estimate from the
        # database includes. So each such write reserves the size of the client's recent responses.
        # The first estimate is 16 MiB, so three such writes fit into 48 MiB, and the fourth waits.
        # A sole write always starts, or an estimate above the limit would block it for ever.
        if not returns_values or account.expected == 0:
            return True
        cdef int64_t unread = unread_bytes(account, WRITE_VALUES) + account.expected
        return unread + account.estimate <= self.unread_max[<int> WRITE_VALUES]

    cdef void start_write(
        self, RequestHandle *ref, bint returns_values, uint32_t reserved
    ) noexcept nogil:
        """Counts a write, and reserves memory for its response. `end_write` must follow.

        reserved: the bytes that `has_spare_room` or `admit_write_response` has allowed, or 0.
        """
        cdef Account *account = self.of(ref)
        ref.reserved = reserved
        if reserved:
            self.reserved_bytes += reserved
            self.unreserved_ticks = 0
        ref.expected = 0
        if returns_values and account.number != NODE_ACCOUNT:
            ref.expected = <uint32_t> account.estimate
            account.expected += ref.expected
        account.refs += 1
        account.write_bytes += ref.size

    cdef void end_write(self, const RequestHandle *ref, size_t response) noexcept nogil:
        cdef Account *account = self.of(ref)
        cdef int64_t size = min(max(<int64_t> response, ESTIMATE_MIN), <int64_t> ESTIMATE_MAX)
        if ref.expected:
            account.expected -= ref.expected
            # The estimate rises at once, but falls by only a quarter of the difference. Otherwise
            # one small response among large ones would let a whole burst start.
            account.estimate = max(size, account.estimate - (account.estimate - size) // 4)
        self.reserved_bytes -= ref.reserved
        account.write_bytes -= ref.size
        self.unref(account)


cdef class AccountHolder:
    """A connection or call that owns an account. Its owner must close it.

    `evict()` must end the owner soon, and may be called more than once. `fixed` is what a
    connection costs while it is idle, in bytes. `end_if_idle()` ends a connection unless it has an
    open call, and returns whether it did.
    """

    def __cinit__(self, MemoryAccounts accounts not None, evict, int64_t fixed=0, end_if_idle=None):
        self.accounts = accounts
        self.evict = evict
        self.fixed = fixed
        self.end_if_idle = end_if_idle
        self.source = ""
        self.opened_ns = meter_now_ns()
        self.account = accounts.add_holder(self)

    @property
    def size(self) -> int:
        """All bytes that are charged to it."""
        return self.fixed + self.account.in_bytes + self.account.out_bytes if self.account else 0

    @property
    def over_limit(self) -> bool:
        """Whether it may not take more memory."""
        return self.account != NULL and self.accounts.for_request(self.account) == REFUSE

    @property
    def author(self) -> bytes:
        """The author of its writes (base/connections/authors). It is empty if unknown."""
        return author_of_account(self.account) if self.account else b""

    @property
    def remote(self) -> str:
        """Its client's address and port, for the server log. It is empty if unknown."""
        if self.account == NULL or self.account.address.empty():
            return ""
        return self.account.address.data()[: self.account.address.size()].decode()

    def set_peer(self, peer, bytes author not None=b"") -> None:
        """Records the client's address, for the server log and leases, and its writes' author."""
        cdef bytes grantor = grantor_of(author, peer)
        cdef bytes address = address_of(peer).encode()
        cdef const uint8_t *p = address
        if self.account != NULL:
            self.account.address.assign(p, p + len(address))
            p = author
            self.account.author.assign(p, p + len(author))
            p = grantor
            self.account.grantor.assign(p, p + len(grantor))
            count_source(self.accounts.connections, self, -1)
            self.source = source_of(host_of(peer))
            count_source(self.accounts.connections, self, 1)

    def count_as_client(self, peer, *, bint is_connection) -> None:
        """Counts its load under this address, and under the certificate of its author."""
        if self.account == NULL or peer is None:
            return
        cdef Client *client = &self.account.client
        client.host = author_of(peer).removeprefix(ADDRESS)
        if self.author.startswith(CERTIFICATE):
            client.common_name = self.author.removeprefix(CERTIFICATE)
        client.is_connection = is_connection
        # This makes the load meter look up the client's totals and rate limit again.
        client.rows_version = UNBOUND

    def count_as(self, AccountHolder connection not None) -> None:
        """Counts a call for a connection's client, which is cheaper than describing that again.

        The call has a name of its own, because a proxy carries the calls of many programs.
        """
        if self.account == NULL or connection.account == NULL:
            return
        self.account.address = connection.account.address
        self.account.author = connection.account.author
        self.account.grantor = connection.account.grantor
        self.account.client.host = connection.account.client.host
        self.account.client.common_name = connection.account.client.common_name
        self.account.client.rows_version = UNBOUND

    def set_name(self, bytes name not None) -> None:
        """Records the name that its client gives itself. The first one stays."""
        if self.account != NULL:
            name_client(&self.account.client, slice_of(name))

    def count_read(self, *, uint64_t response_bytes=0, bint failed=False) -> None:
        """Counts a request that is no RPC, such as a probe. Rate limits ignore it."""
        if self.account != NULL:
            totals = self.accounts.load.totals(&self.account.client, USER_NOBODY)
            totals.reads += 1
            totals.errors += failed
            totals.bytes_out += response_bytes
            totals.work += WORK_PYTHON

    def count_as_new(self) -> None:
        """Restarts the time that its client has for a first call, before it counts as idle."""
        self.opened_ns = meter_now_ns()

    cdef bint give_way(self) except -1:
        """Ends its connection if that is idle. Returns whether it did.

        The socket closes only in a later turn. Its cost is refunded now, or `make_room` would go on
        until it has closed every idle connection.
        """
        cdef bint is_new = meter_now_ns() - self.opened_ns < FIRST_CALL_NS
        if is_new or self.end_if_idle is None or not self.end_if_idle():
            return False
        refusals.report_ended_client(refusals.MOST_CONNECTIONS, self.remote)
        self.accounts.count_connection(self, -1)
        self.fixed = 0
        return True

    cdef void on_admitted(self) noexcept:
        self.admitted = True

    cpdef void add(self, int64_t n) noexcept:
        """Charges n more bytes, or refunds them if n is negative."""
        if self.account != NULL:
            self.added += n
            self.accounts.count_in(self.account, n)

    cpdef void add_unsent(self, int64_t n) noexcept:
        """Like `add`, for output. Large responses of all clients wait until that is sent."""
        if self.account != NULL:
            self.add(n)
            self.unsent += n
            self.accounts.count_unsent(n)

    cpdef void set_buffered(self, int64_t n) noexcept:
        """Replaces the estimate of the bytes that a library buffers for it."""
        self.add_unsent(n - self.buffered)
        self.buffered = n

    cpdef bint wait_if_congested(self, resume, int64_t size=UNKNOWN_MESSAGE_BYTES) except -1:
        """Returns whether the rest of a message of `size` bytes must wait. `resume()` then follows.

        If 1,000 connections each sent half of a large put, they would fill the memory, and no put
        could run. So under memory pressure they queue up. An admitted connection may finish its
        message, and `message_done` then admits the next.
        """
        cdef MemoryAccounts accounts = self.accounts
        # A connection that has its turn goes on during congestion, and stops only for an overload.
        cdef bint blocked = accounts.overloaded if self.admitted else accounts.for_gateway() != GO
        if self.account == NULL or not blocked:
            accounts.unpause(self)
            return False
        if not self.admitted:
            self.message_bytes = size
        accounts.pause(self, resume)
        return True

    cpdef int message_done(self) except -1:
        """Passes its turn on to the next connection that waits."""
        if self.admitted:
            self.admitted = False
            self.accounts.on_message_done(self.message_bytes)
        return 0

    cpdef int close(self) except -1:
        """Refunds its charges. Further calls do nothing."""
        if self.account == NULL:
            return 0
        resume = self.accounts.unpause(self)
        self.add_unsent(-self.unsent)
        self.add(-self.added)
        self.accounts.remove_holder(self)
        self.account = NULL
        self.evict = self.end_if_idle = None
        if resume is not None:
            resume()
        return self.message_done()
