# distutils: language = c++
"""Counts the memory that a gateway holds for each client, and decides which clients must wait.

Each connection has one account, whatever its protocol. `http2/streams` and `http2/connection`
charge it for calls, incomplete messages and responses, `native_connections` for responses, and
`proposer` for open writes. Requests that cannot start yet wait here until `proposer` releases them.
It is not thread-safe.

A client that does not read its responses gets no more: above three quarters of its limit, its
requests wait (`full`). When requests and responses together exceed the limit (`over_limit`), the
server refuses further requests, and disconnects a client that keeps sending them.

Large requests wait too. While the gateway is `congested`, connections with an incomplete message
are paused, and finish their messages in turn (`Holder.must_wait`). Libraries allocate more than can
be counted here, so `server/gateway/memory_guard` also measures the process, and evicts Holders.

Invariants:
  1. `in_bytes` and `out_bytes` are 0 once a client is gone and its requests have ended.
  2. A number is reused only when no RequestHandle can be charged to it any more (`refs`).
  3. Account 0 belongs to the node itself and has no limit.

The size of a transaction's response is unknown until it is applied, and by then it uses memory in
the applier too. It is therefore estimated from earlier responses. The first estimate is high, so a
client's first transactions run a few at a time.
"""

from collections import OrderedDict

from kvnode._core.shared.meters cimport meter_now_ns
from kvnode._core.shared.work cimport CLIENT_WORK

from kvnode._core.shared.connection_errors import log
from kvnode.base.limits import CLIENT_BYTES_DEFAULT, CLIENTS_BYTES_DEFAULT, PENDING_BYTES_MAX
from kvnode.base.system.open_files import has_room_for_client
from kvnode.base.connections.source_address import address_of

cdef enum:
    SHARED_PART = 8  # shared bytes exist only once, so they count at an eighth
    ESTIMATE_FIRST = 16 << 20  # of a transaction's response, in bytes
    ESTIMATE_MAX = 1 << 30
    ESTIMATE_MIN = 256
    LONGS_MAX = 100  # long reads per client; a turn reads only two slices
    LONG_BYTES = 16384  # the cost of a long read besides its response
    ALLOWANCE_BYTES = 2097152  # response bytes per client and turn
    MODEST_BYTES = 65536  # a client that holds no more is served even without free memory
    MEASURE_NS = 2000000
    QUIET_PART = 32  # of the memory; while clients hold less, it is measured rarely
    ADMIT_MAX = 16  # paused connections that a tick resumes after congestion

cdef Waiting EMPTY


cdef tuple client_of(Account *account, uint32_t user):
    author = account.author.data()[:account.author.size()]
    address = account.address.data()[:account.address.size()]
    return user, author, address


cdef class MemoryAccounts:
    """`one_max` limits the bytes held for one client, `all_max` those for all clients."""

    def __cinit__(
        self, *, int64_t one_max=CLIENT_BYTES_DEFAULT, int64_t all_max=CLIENTS_BYTES_DEFAULT
    ):
        self.one_max = one_max
        self.all_max = all_max
        self.responses_max = min(one_max - one_max // 4, all_max // 4)
        self.pending_max = min(all_max // 5, PENDING_BYTES_MAX)
        self.holders = set()
        self.paused = OrderedDict()
        self.new_account()
        self.clients = 0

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
        account.estimate = ESTIMATE_FIRST
        self.clients += 1
        return account

    cdef void close(self, Account *account) noexcept nogil:
        self.clients -= 1
        while not account.waiting.empty():
            self.pop_waiting(account)
        self.unref(account)

    cdef void unref(self, Account *account) noexcept nogil:
        account.refs -= 1
        if account.refs == 0:
            self.free_numbers.push_back(account.number)

    # --- limits ---------------------------------------------------------------------------------

    cdef bint crowded(self, int parts) noexcept nogil:
        cdef int64_t held = self.in_bytes + self.out_bytes + self.shared_bytes // SHARED_PART
        return self.exhausted or held > (self.all_max - self.fixed_bytes) // parts

    cdef bint congested(self) noexcept nogil:
        return self.overloaded or self.crowded(3)

    cpdef int check(self) except -1:
        cdef uint64_t pause_ns = MEASURE_NS
        if not (self.overloaded or self.crowded(QUIET_PART)):
            # Clients can fill about one byte per nanosecond.
            pause_ns = max(pause_ns, <uint64_t> (self.all_max // QUIET_PART))
        if self.measure is not None and meter_now_ns() - self.measured_ns > pause_ns:
            self.measure()
            self.measured_ns = meter_now_ns()
        return 0

    cdef bint above_share(self, int64_t n) noexcept nogil:
        return self.crowded(1) and n > self.all_max // (self.clients + 1)

    cdef bint over_limit(self, const Account *account) noexcept nogil:
        cdef int64_t held = account.in_bytes + account.out_bytes
        if account.number == 0:
            return False
        if held > self.one_max or (self.exhausted and held > MODEST_BYTES):
            return True
        # A share can be smaller than one request, which waits for memory and is not refused.
        return held > self.one_max // 4 and self.above_share(held)

    cdef bint full(self, const Account *account) noexcept nogil:
        if account.number == 0:
            return False
        return (
            account.out_bytes > self.responses_max
            or account.longs >= LONGS_MAX
            or self.above_share(account.out_bytes)
        )

    cdef bint used_allowance(self, const Account *account) noexcept nogil:
        if account.number == 0:
            return False
        if account.turn == self.turn and account.turn_bytes > ALLOWANCE_BYTES:
            return True
        return account.served_turn == self.turn and account.work > CLIENT_WORK

    # --- connections that wait ------------------------------------------------------------------

    def can_connect(self) -> bool:
        """Returns whether there is room for another connection, and warns if not."""
        if self.fixed_bytes < self.all_max - self.all_max // 4:
            return has_room_for_client()
        log.warning("there are too many connections: raise --max-all-clients-bytes to accept more")
        return False

    cdef int admit_next(self) except -1:
        if self.paused and not self.overloaded:
            holder, resume = self.paused.popitem(last=False)
            (<Holder> holder).admitted = True
            resume()
        return 0

    def attach(self, *, measure) -> None:
        """Sets the function that measures the process, and then calls `on_measured`."""
        self.measure = measure

    def on_measured(self, *, bint exhausted) -> None:
        self.exhausted = exhausted

    def tick(self) -> bool:
        """Resumes paused connections, so that stalled ones can't block them.

        Returns whether some are still paused. While they are, call it every 10 ms.
        """
        if not self.congested():
            for _ in range(ADMIT_MAX):
                self.admit_next()
        elif not self.progressed:  # no admitted connection has finished its message
            self.admit_next()
        self.progressed = False
        return bool(self.paused)

    # --- requests that wait ---------------------------------------------------------------------

    cdef int wait(
        self,
        const RequestHandle *ref,
        int kind,
        int flags,
        const Origin *origin,
        const uint8_t *p,
        size_t n,
    ) except -1:
        cdef Account *account = self.of(ref)
        if account.waiting.empty():
            self.backlogged.push_back(account)
            account.refs += 1
        account.waiting.push_back(EMPTY)
        cdef Waiting *waiting = &account.waiting.back()
        waiting.ref = ref[0]
        if origin != NULL:
            waiting.origin = origin[0]
        waiting.kind = kind
        waiting.flags = flags
        waiting.body.assign(p, p + n)
        self.count_in(account, <int64_t> (sizeof(Waiting) + n))
        return 0

    cdef void pop_waiting(self, Account *account) noexcept nogil:
        self.count_in(account, -<int64_t> (sizeof(Waiting) + account.waiting.front().body.size()))
        account.waiting.pop_front()

    # --- requests in progress -------------------------------------------------------------------

    cdef bint start_write(self, RequestHandle *ref, bint reads) noexcept nogil:
        cdef Account *account = self.of(ref)
        ref.expected = 0
        if self.full(account):
            return False
        if reads and account.number:
            if (
                account.expected
                and account.out_bytes + account.expected + account.estimate > self.responses_max
            ):
                return False
            ref.expected = <uint32_t> account.estimate
            account.expected += ref.expected
        account.refs += 1
        return True

    cdef void end_write(self, const RequestHandle *ref, size_t response) noexcept nogil:
        cdef Account *account = self.of(ref)
        cdef int64_t size = min(max(<int64_t> response, ESTIMATE_MIN), <int64_t> ESTIMATE_MAX)
        if ref.expected:
            account.expected -= ref.expected
            # The estimate rises at once and falls slowly.
            account.estimate = max(size, account.estimate - (account.estimate - size) // 4)
        self.unref(account)

    cdef void count_long(self, const RequestHandle *ref, int change) noexcept nogil:
        """Counts the start (+1) or the end (-1) of a long read."""
        cdef Account *account = self.of(ref)
        account.longs += change
        self.count_in(account, change * LONG_BYTES)
        if change > 0:
            account.refs += 1
        else:
            self.unref(account)


cdef class Holder:
    """A connection or call that owns an account. Its owner must close it.

    `evict()` must end the owner soon, and may be called more than once. `fixed` is what a
    connection costs while it is idle, in bytes.
    """

    def __cinit__(self, MemoryAccounts accounts not None, evict, int64_t fixed=0):
        self.accounts = accounts
        self.evict = evict
        self.fixed = fixed
        self.account = accounts.new_account()
        accounts.fixed_bytes += fixed
        accounts.holders.add(self)

    @property
    def size(self) -> int:
        """All bytes that are charged to it."""
        return self.fixed + self.account.in_bytes + self.account.out_bytes if self.account else 0

    @property
    def over_limit(self) -> bool:
        """Whether it may not take more memory."""
        return self.account != NULL and self.accounts.over_limit(self.account)

    @property
    def author(self) -> bytes:
        """The author of its writes (base/connections/authors). It is empty if unknown."""
        return self.account.author.data()[:self.account.author.size()] if self.account else b""

    @author.setter
    def author(self, bytes author not None) -> None:
        cdef const uint8_t *p = author
        if self.account != NULL:
            self.account.author.assign(p, p + len(author))

    def set_peer(self, peer) -> None:
        """Records the client's address, for the log."""
        cdef bytes address = address_of(peer).encode()
        cdef const uint8_t *p = address
        if self.account != NULL:
            self.account.address.assign(p, p + len(address))

    cpdef void add(self, int64_t n) noexcept:
        """Charges n more bytes, or refunds them if n is negative."""
        if self.account != NULL:
            self.added += n
            self.accounts.count_in(self.account, n)

    cpdef void set_buffered(self, int64_t n) noexcept:
        """Replaces the estimate of the bytes that a library buffers for it."""
        self.add(n - self.buffered)
        self.buffered = n

    cpdef bint must_wait(self, resume) except -1:
        """Returns whether the rest of a large message must wait. If so, `resume()` follows."""
        cdef MemoryAccounts accounts = self.accounts
        # A connection that has its turn goes on during congestion, and stops only for an overload.
        cdef bint blocked = accounts.overloaded if self.admitted else accounts.congested()
        if self.account == NULL or not blocked:
            accounts.paused.pop(self, None)
            return False
        accounts.paused[self] = resume
        if self.admitted:
            accounts.paused.move_to_end(self, last=False)
        return True

    cpdef int message_done(self) except -1:
        """Passes its turn on to the next connection that waits."""
        if self.admitted:
            self.admitted = False
            self.accounts.progressed = True
            self.accounts.admit_next()
        return 0

    cpdef int close(self) except -1:
        """Refunds its charges. Further calls do nothing."""
        if self.account == NULL:
            return 0
        self.add(-self.added)
        self.accounts.fixed_bytes -= self.fixed
        self.accounts.close(self.account)
        self.accounts.holders.remove(self)
        self.account = NULL
        self.evict = None
        if resume := self.accounts.paused.pop(self, None):
            resume()
        return self.message_done()
