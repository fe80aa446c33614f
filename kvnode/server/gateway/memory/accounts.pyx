# distutils: language = c++
"""Counts the memory that a gateway holds for each client, and decides which clients must wait.

A client can send faster than the Raft log commits, or ask for responses and never read them. Either
would fill the gateway's memory. So every byte that a protocol holds is either covered by a
reservation in one of the `pools`, or charged to the client's account as general memory. Before a
protocol takes more, it asks here.

The obvious rule would be to refuse everything above a limit. But etcd serves large bursts, and its
clients handle a refusal badly: a Go watch ends for good. So output and large requests wait. A
request is refused only as a last resort: if its client holds too much (`for_request`), or the
requests in execution do (`for_execution`).

A client could block itself, so its account has separate limits:

- Its waiting requests could take the memory that their own responses need. So requests and unread
  output are counted apart.
- It may neglect a watch, and still read and write through the same connection. So its streams stop
  earlier than its calls (`stream_room`), and it may claim only a share of each pool (`may_claim`).

docs/internals/memory.md has all rules, and config/memory_plan all sizes. This module is not
thread-safe.

Invariants:
  1. An account holds nothing once its client is gone and its requests have ended.
  2. An account's number is reused only when no RequestHandle can be charged to it any more
     (`refs`).
  3. NODE_ACCOUNT belongs to the node itself and has no limit.
  4. The general memory and each pool stay within their terms of the sum (`excess_bytes`).
"""

from collections import OrderedDict

from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.shared.codes cimport USER_NOBODY
from kvnode._core.shared.meters cimport meter_now_ns
from kvnode._core.shared.work cimport CLIENT_WORK, WORK_PYTHON
from kvnode.server.gateway.context.request_handle cimport (
    LARGE_RESPONSE,
    NO_VALUES,
    SMALL_RESPONSE,
    WORST_CASE,
)
from kvnode.server.gateway.memory.pools cimport (
    CHUNKS,
    MEDIUM,
    OVERSIZED,
    POOLS,
    REQUESTS,
    RESPONSES,
    fits,
)
from kvnode.server.gateway.metering.load_meter cimport UNBOUND, name_client

from kvnode._core.shared import metrics, refusals
from kvnode._core.shared.connection_errors import log
from kvnode.base.connections.authors import ADDRESS, CERTIFICATE, author_of, grantor_of
from kvnode.base.connections.source_address import address_of, host_of, source_of
from kvnode.base.system.open_files import has_room_for_client

cdef enum:
    BYTES_PER_SLOT = 16384  # 64 MiB allow 4,096 open calls, and leave room for their messages
    SLOTS_MIN = 8
    RUNNING_READS_MAX = 100  # per client, because the long reads of all clients take turns
    BUDGET_BYTES = 2097152  # response bytes per client and turn
    FIRST_CALL_NS = 1000000000  # a new connection has this long before it counts as idle
    MEASURE_NS = 2000000
    CROWDED_PART = 64  # of the total; a client that holds more is refused if memory is crowded
    WRITE_BYTES_MIN = 4096

cdef WaitingRequest EMPTY

GENERAL = POOLS
"""Stands for the general memory among the numbers of the pools."""


cdef tuple client_of(Account *account, uint32_t user):
    """Returns (user, author, address, name), which name a request's client in the server log."""
    address = account.address.data()[:account.address.size()]
    return user, author_of_account(account), address, <bytes> account.client.name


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
        self.pools = Pools(budget)
        self.room = self.limits.general
        self.load = LoadMeter()
        self.holders = set()
        self.connections = {}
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
        account.payer = account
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
        self.room = self.limits.general - min(self.fixed_bytes, self.budget.general_connections)
        return count_source(self.connections, holder, sign)

    cdef void unref(self, Account *account) noexcept nogil:
        account.refs -= 1
        if account.refs == 0:
            self.free_numbers.push_back(account.number)
            if account.payer != account:
                self.unref(account.payer)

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
                assert account.queued_bytes == account.value_writes == 0
                assert account.expected == account.read_bytes == 0, "a free account has requests"
                assert not any(account.holdings.claimed), "a free account has reservations"
                assert not any(account.holdings.awaited) and account.holdings.granted == 0
        assert self.read_bytes == sum([account.read_bytes for account in self.table])
        assert in_bytes == self.in_bytes
        assert out_bytes >= self.out_bytes  # each recipient also counts its shared bytes
        assert self.clients == len(held) == len(self.holders)
        assert self.fixed_bytes == sum([holder.fixed for holder in self.holders])
        assert self.pools.used_bytes >= sum([account.holdings.granted for account in self.table])
        if self.free_numbers.size() + 1 == self.table.size() and self.table[NODE_ACCOUNT].refs == 1:
            assert self.general_bytes() == self.pools.used_bytes == 0, "memory is held for nobody"

    @property
    def charged_bytes(self) -> int:
        """All memory that is in use for messages and calls, without the connections themselves."""
        return self.used_bytes()

    cdef int64_t used_bytes(self) noexcept:
        # The node's own account has the reservations for worst cases, which are rarely used.
        cdef int64_t unused = self.table[NODE_ACCOUNT].expected
        return self.general_bytes() + self.pools.used_bytes - unused

    @property
    def excess_bytes(self) -> int:
        """By how much the charges exceed the sum, without the oversized messages. For tests."""
        pooled = sum([self.pools.used(pool) for pool in self.pools.capacities()])
        general = self.limits.general - self.room + self.general_bytes()
        return max(general + pooled - self.limits.total, 0)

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
        if self.used_bytes() <= self.limits.busy and not self.has_pressure():
            # Far from the limit, measuring less often is enough. Clients can fill about one byte
            # per nanosecond, so the free bytes give the interval: 32 MiB take at least 33 ms.
            pause_ns = max(pause_ns, <uint64_t> self.limits.busy)
        if self.measure is not None and meter_now_ns() - self.measured_ns > pause_ns:
            self.measure()
            self.measured_ns = meter_now_ns()
        return 0

    cdef Decision for_execution(self, int64_t n) noexcept nogil:
        """Returns the decision on reading any request, while those in execution take n bytes."""
        if n > self.limits.executing_max:
            return REFUSE
        return WAIT if n > self.limits.executing else GO

    cdef Decision for_request(self, const Account *account) noexcept nogil:
        """Returns the decision on a client's next request. WAIT: slow the client down."""
        cdef int64_t held = max(account.in_bytes, account.out_bytes)
        if held <= ALLOWANCE or account.number == NODE_ACCOUNT:
            return GO
        if held > self.limits.client or self.is_full():
            return REFUSE
        if self.exhausted and held > self.limits.small:
            return REFUSE
        # The largest clients are refused earlier, so that they can't use up the memory of the rest.
        if held > self.limits.total // CROWDED_PART and self.is_crowded():
            return REFUSE
        return WAIT if held > self.limits.client // 2 else GO

    cdef bint may_queue(self, const Account *account, int64_t unread_max) noexcept nogil:
        """Whether a client may get more small output, if it may leave `unread_max` bytes unread."""
        cdef int64_t unread = account.out_bytes + account.expected
        cdef int64_t output = self.out_bytes + self.shared_bytes
        if unread >= unread_max:
            return account.number == NODE_ACCOUNT
        if self.is_full():
            # Waiting requests may fill the memory, so their responses have an eighth of their own.
            return unread <= ALLOWANCE and 8 * output < self.room
        # Clients that don't read can take only a quarter. The rest is for those that do.
        return unread <= self.limits.small or not (4 * output > self.room or self.is_crowded())

    cdef bint may_respond(self, const Account *account) noexcept nogil:
        """Whether a client's next request may run, as far as its response is small."""
        if self.may_queue(account, self.limits.unread) or account.number == NODE_ACCOUNT:
            return True
        self.has_delayed_output |= account.out_bytes + account.expected < self.limits.unread
        return False

    cdef Decision for_read(self, const Account *account) noexcept nogil:
        """Returns the decision on starting a client's next read.

        REFUSE means that too many of its requests wait already.
        """
        # The size of the response is not known yet. The read may start as a small one, because a
        # large response can still wait for its pool.
        if account.number == NODE_ACCOUNT or (
            self.may_respond(account)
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
        cdef bint is_busy = account.in_bytes > self.limits.client // 2 and not account.is_ordered
        return not (is_busy or self.has_pressure())

    cdef int64_t upload_room(self, const Account *account) noexcept nogil:
        """Returns the bytes of uploads above which a client may start no further one.

        An *upload* is a request that is still arriving (grpc/request_windows). If the result
        is negative, the client may not start even one.
        """
        if account.in_bytes > self.limits.uploads and account.waiting_count:
            return -1  # its earlier requests have not even started, so more would only pile up
        # A result of 0 still allows one request at a time, so that uploads make progress.
        return 0 if self.has_pressure() else self.limits.uploads

    cdef int64_t slots(self) noexcept nogil:
        """Returns the number of unary calls that a connection may have open.

        Each takes one slot. Further calls wait in grpc/call_queue.
        """
        cdef int64_t memory = self.limits.client
        if self.has_pressure():
            memory = min(memory, self.room // (self.clients + 1))
        return max(memory // BYTES_PER_SLOT, <int64_t> SLOTS_MIN)

    cdef int64_t write_room(self) noexcept nogil:
        """Returns the size of a write to a transport, which keeps it if its client doesn't read.

        An event exists once, but for 800 such watchers, writes of 256 KiB would take 200 MiB. So
        while memory is tight, the clients divide half of what is free.
        """
        if not self.is_tight():
            return STREAM_ROOM // 2
        cdef int64_t share = (self.room - self.general_bytes()) // (2 * self.clients + 1)
        return min(max(share, <int64_t> WRITE_BYTES_MIN), <int64_t> STREAM_ROOM // 2)

    cdef int64_t stream_room(self, const Account *account) noexcept:
        """Returns the bytes that each stream of a client may queue.

        It is reduced long before memory runs out, so that paused streams hold little.
        """
        cdef int64_t chunks = self.pools.table[<int> CHUNKS].used
        if 4 * chunks > self.pools.table[<int> CHUNKS].capacity or self.has_pressure():
            return REDUCED_ROOM
        return REDUCED_ROOM if 8 * account.queued_bytes > self.limits.unread else STREAM_ROOM

    cdef void starve(self, Account *account) noexcept:
        """Records that other output blocks one of the client's streams. See `take_starved`."""
        self.has_delayed_output |= account.out_bytes <= ALLOWANCE
        if not account.starved:
            account.starved = True
            self.starved.push_back(account)

    cdef bint take_starved(self, bint is_timer) noexcept:
        """Returns whether all streams that may queue nothing should ask again.

        A stream normally asks when its own output is read. But one that is blocked by other output
        (`starved`) may have none of its own, so nothing would wake it. Waking visits every stream
        of the gateway. So it waits for the timer, unless a client has read most of its output.
        """
        cdef bint is_due = False
        for account in self.starved:
            is_due |= is_timer or (
                self.may_queue(account, self.limits.unread // 8) and self.may_claim(account, CHUNKS)
            )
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

    # --- large responses ------------------------------------------------------------------------

    cdef int64_t share_of(self, int pool) noexcept:
        """Returns the bytes of a pool above which a client makes no further reservation."""
        return min(self.limits.client, self.pools.table[pool].capacity) // 2

    cdef bint may_claim(self, Account *account, int pool) noexcept:
        cdef Holdings *holdings = holdings_of(account)
        # An oversized message uses up the share, or the client would wait for itself. But a huge
        # revision may stay unread on one stream, while the client reads its other streams.
        has_other_streams = pool == CHUNKS and not account.copies
        if holdings.claimed[pool + <int> OVERSIZED] and not has_other_streams:
            return False
        return holdings.claimed[pool] + holdings.claimed[pool + <int> MEDIUM] < self.share_of(pool)

    cdef bint reserve_response(
        self, Reservation *reservation, Account *account, int64_t size
    ) except -1:
        """Returns whether a large response may be built whole. If not, ask again in each turn."""
        if reservation.owner == NULL and not self.may_claim(account, RESPONSES):
            return False
        size = with_copies(account, size)
        return self.pools.reserve(reservation, holdings_of(account), RESPONSES, size)

    cdef bint try_reserve(
        self, Reservation *reservation, Account *account, int pool, int64_t size
    ) noexcept:
        """Reserves a large response if that needs no wait. Returns whether it did."""
        size = with_copies(account, size)
        cdef int chosen = self.pools.pool_for(pool, size)
        if not (self.may_claim(account, pool) and self.pools.has_spare(chosen, size)):
            return False
        self.pools.take(reservation, holdings_of(account), chosen, size)
        return True

    # --- stalled clients ------------------------------------------------------------------------

    def awaited_memory(self) -> dict:
        """Returns the memory that only clients can free: {holder: {number of the pool: bytes}}."""
        cdef AccountHolder holder
        awaited = {}
        if self.pools.used_bytes or self.out_bytes or self.shared_bytes:
            for holder in self.holders:
                if sizes := holder.awaited_memory():
                    awaited[holder] = sizes
        return awaited

    def take_contended(self) -> list:
        """Returns the numbers of the pools for which somebody waits.

        GENERAL is among them if unread output has delayed a request since the last call.
        """
        contended = [pool for pool in range(<int> POOLS) if self.pools.waiting(pool)]
        if self.has_delayed_output and 8 * (self.out_bytes + self.shared_bytes) >= self.room:
            contended.append(GENERAL)
        self.has_delayed_output = False
        return contended

    # --- connections that wait ------------------------------------------------------------------

    def can_connect(self, int files=1) -> bool:
        """Returns whether there is room for a connection and `files` descriptors. Logs if not."""
        is_used_up = self.exhausted or self.general_bytes() >= self.room
        if is_used_up or self.fixed_bytes >= self.limits.connections:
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

    def attach(self, *, measure) -> None:
        """Sets the function that measures the process, and then calls `on_measured`."""
        self.measure = measure

    def on_measured(self, *, bint exhausted) -> None:
        self.exhausted = exhausted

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
        waiting.ref.is_pooled = self.needs_pool(n)
        self.count_in(account, <int64_t> (sizeof(WaitingRequest) + n))
        self.count_pooled(&waiting.ref, 1)
        return waiting

    cdef void pop_waiting(self, Account *account, int queue) noexcept:
        cdef WaitingRequest *waiting = &account.waiting[queue].front()
        self.count_in(account, -<int64_t> (sizeof(WaitingRequest) + waiting.body.size()))
        self.count_pooled(&waiting.ref, -1)
        self.pools.release(&waiting.response)
        account.waiting[queue].pop_front()
        account.waiting_count -= 1

    cdef void start_turn(self, vector[Account *] &taken) noexcept nogil:
        """Starts a turn, and moves the waiting accounts to `taken`.

        Pass each of them to `put_back`.
        """
        self.turn += 1
        taken.swap(self.waiting_accounts)

    cdef int put_back(self, Account *account) except -1:
        if account.waiting_count == 0:
            self.unref(account)
        else:
            self.waiting_accounts.push_back(account)
        return 0

    # --- requests in progress -------------------------------------------------------------------

    cdef bint needs_pool(self, int64_t request_bytes) noexcept:
        """Whether a request that has arrived must go on counting in the pool of requests.

        Up to a quarter of the general memory takes such requests. So those that wait for the pool
        of responses don't delay other uploads. Beyond that, uploads wait until they have ended.
        """
        if request_bytes <= self.limits.small:
            return False
        return 4 * (self.general_bytes() + request_bytes) > self.room

    cdef void count_pooled(self, const RequestHandle *ref, int sign) noexcept:
        """Moves a pooled request from the general memory to its pool (1), or back (-1)."""
        if ref.is_pooled:
            self.write_bytes -= sign * <int64_t> ref.size
            self.pools.add(self.pools.pool_for(REQUESTS, ref.size), sign * <int64_t> ref.size)

    cdef bint may_start_write(self, const Account *account, bint returns_values) noexcept:
        """Whether the client's unread output leaves room for the response to another write."""
        if not self.may_respond(account):
            return False
        # A write may return a value that the client's other open writes are storing, and which no
        # estimate includes. So a client with open puts of 1 MiB gets only 32 such writes at once.
        cdef int64_t unforeseen = account.value_writes * account.largest_write
        return not returns_values or unforeseen < self.share_of(RESPONSES)

    cdef bint has_spare_for(self, Account *account, uint64_t size) noexcept:
        """Whether a write can reserve this much for its response without delaying anybody."""
        size = with_copies(account, min(size, <uint64_t> self.limits.total))
        if 4 * (self.general_bytes() + <int64_t> size) > self.room:
            return False
        # If its response does turn out large, it must not pass others that wait for their pool.
        for pool in (<int> RESPONSES, <int> RESPONSES + <int> MEDIUM):
            if not self.pools.has_spare(pool, self.limits.small):
                return False
        return self.may_claim(account, RESPONSES)

    cdef void start_write(self, RequestHandle *ref, ResponseMemory memory, uint32_t size) noexcept:
        """Counts a write, and `size` bytes for its response. `end_write` must follow.

        A WORST_CASE needs `has_spare_for`. For a LARGE_RESPONSE, the caller must release the
        reservation that it was granted.
        """
        cdef Account *account = self.of(ref)
        ref.reserved_in = memory
        ref.reserved = size if memory == SMALL_RESPONSE else with_copies(account, size)
        account.refs += 1
        account.largest_write = max(account.largest_write if account.write_bytes else 0, ref.size)
        self.count_write(ref, 1)

    cdef void count_write(self, const RequestHandle *ref, int sign) noexcept:
        """Adds (1) or removes (-1) an open write.

        `write_bytes` has the open writes and their small or worst responses, less pooled requests.
        """
        cdef Account *account = self.of(ref)
        cdef int64_t reserved = sign * <int64_t> ref.reserved
        account.write_bytes += sign * <int64_t> ref.size
        self.write_bytes += sign * <int64_t> ref.size
        self.count_pooled(ref, sign)
        if ref.reserved_in == NO_VALUES:
            return
        account.value_writes += sign
        if ref.reserved_in != LARGE_RESPONSE:
            # A worst case is not the client's, or a few compare-and-swaps would use up its limit.
            if ref.reserved_in == WORST_CASE:
                account = self.table[NODE_ACCOUNT]
            account.expected += reserved
            self.write_bytes += reserved
            return
        cdef Holdings *owner = holdings_of(account)
        cdef int pool = self.pools.pool_for(RESPONSES, ref.reserved)
        owner.claimed[pool] += reserved
        owner.granted += reserved
        self.pools.add(pool, reserved)

    cdef void end_write(self, const RequestHandle *ref) noexcept:
        self.count_write(ref, -1)
        self.unref(self.of(ref))

    cdef bint hold_response(
        self, Reservation *reservation, const RequestHandle *ref, int64_t size
    ) noexcept:
        """Finds the memory for the large response of a write, right after `end_write`.

        It can't wait any more. If it exceeds its estimate, it takes whatever is free: the pool, the
        place for an oversized message, or the general memory, which needs no reservation. Returns
        False if none of them is.
        """
        cdef Account *account = self.of(ref)
        cdef int64_t needed = with_copies(account, size)
        cdef int pool = self.pools.pool_for(RESPONSES, ref.reserved)
        cdef bint is_foreseen = needed <= ref.reserved + self.limits.small
        if is_foreseen and ref.reserved_in == LARGE_RESPONSE:
            self.pools.take(reservation, holdings_of(account), pool, min(needed, ref.reserved))
            return True
        if is_foreseen and ref.reserved_in != WORST_CASE:
            return True
        for pool in (self.pools.pool_for(RESPONSES, needed), <int> RESPONSES + <int> OVERSIZED):
            if fits(&self.pools.table[pool], needed):
                self.pools.take(reservation, holdings_of(account), pool, needed)
                return True
        is_within_limit = account.out_bytes + size <= self.limits.client
        is_within_limit &= 4 * (self.general_bytes() + needed) <= 3 * self.room
        return is_foreseen or is_within_limit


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
        cdef Account *account = self.account
        if account == NULL:
            return 0
        return self.fixed + account.in_bytes + account.out_bytes + account.holdings.granted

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

        The call has a name of its own, because a proxy carries the calls of many programs. Its
        reservations count as the connection's, so it must have none yet.
        """
        if self.account == NULL or connection.account == NULL:
            return
        self.account.payer = connection.account
        connection.account.refs += 1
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

    def watch_for_stalls(self, connection, waits_for_client=None) -> None:
        """Lets `stalls` disconnect it.

        connection: its transport, whose bytes it must add to `traffic_bytes`. Or the holder of the
            connection that carries it.
        waits_for_client: returns False while it is the gateway that makes no progress.
        """
        if isinstance(connection, AccountHolder):
            self.connection = connection
        else:
            self.transport = connection
        self.waits_for_client = waits_for_client

    cdef dict awaited_memory(self):
        """Returns the bytes that only its client can free, by the number of their pool, or None."""
        cdef int64_t *awaited = self.account.holdings.awaited
        cdef int pool
        cdef bint has_any = self.account.out_bytes > ALLOWANCE
        for pool in range(<int> POOLS):
            has_any |= awaited[pool] != 0
        if not has_any or (self.connection or self).transport is None:
            return None
        if self.waits_for_client is not None and not self.waits_for_client():
            return None
        sizes = {pool: awaited[pool] for pool in range(<int> POOLS) if awaited[pool]}
        if self.account.out_bytes > ALLOWANCE:
            sizes[GENERAL] = self.account.out_bytes
        return sizes

    def reserve(self, int pool, int64_t size, resume) -> PoolMemory:
        """Asks a pool for `size` bytes. Unless they are granted at once, `resume()` follows."""
        cdef PoolMemory memory = PoolMemory(self)
        if self.account != NULL:
            owner = holdings_of(self.account)
            self.accounts.pools.reserve(&memory.reservation, owner, pool, size, resume)
        return memory

    def take(self, int pool, int64_t size) -> PoolMemory:
        """Takes over `size` bytes from a reservation that has just been released."""
        cdef PoolMemory memory = PoolMemory(self)
        cdef Pools pools = self.accounts.pools
        if self.account != NULL:
            owner = holdings_of(self.account)
            pools.take(&memory.reservation, owner, pools.pool_for(pool, size), size)
        return memory

    cpdef void add(self, int64_t n) noexcept:
        """Charges n more bytes, or refunds them if n is negative."""
        if self.account != NULL:
            self.added += n
            self.accounts.count_in(self.account, n)

    cpdef void add_unsent(self, int64_t n) noexcept:
        """Like `add`, for output."""
        if self.account != NULL:
            self.unsent += n
            self.accounts.count_out(self.account, n)

    cpdef void set_buffered(self, int64_t n) noexcept:
        """Replaces the charge for the output that its transport holds."""
        self.add_unsent(n - self.buffered)
        self.buffered = n

    cpdef int close(self) except -1:
        """Refunds its charges. Further calls do nothing."""
        if self.account == NULL:
            return 0
        while self.memories:
            self.memories.pop().release()
        self.add_unsent(-self.unsent)
        self.add(-self.added)
        self.accounts.remove_holder(self)
        self.account = NULL
        self.evict = self.end_if_idle = self.waits_for_client = self.transport = None
        return 0


cdef class PoolMemory:
    """A reservation for Python code. It ends with `release`, or when its holder is closed."""

    def __cinit__(self, AccountHolder holder not None):
        self.holder = holder
        if holder.memories is None:
            holder.memories = set()
        holder.memories.add(self)

    @property
    def is_granted(self) -> bool:
        return self.holder.accounts.pools.is_granted(&self.reservation)

    def set_awaited(self, bint is_awaited) -> None:
        """Records whether only the client can free it now, by reading or sending."""
        if self.is_granted:
            self.holder.accounts.pools.set_awaited(&self.reservation, is_awaited)

    def release(self) -> None:
        self.holder.accounts.pools.release(&self.reservation)
        self.holder.memories.discard(self)
