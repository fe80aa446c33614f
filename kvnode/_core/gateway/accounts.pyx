# distutils: language = c++
"""Counts the memory that a gateway holds for each client, and decides which clients must wait.

Each connection has one account, whatever its protocol. `streams` and `h2` charge it for calls,
incomplete messages and responses, `conns` for responses, and `proposer` for open writes. Requests
that cannot start yet wait here until `proposer` releases them. It is not thread-safe.

A client that does not read its responses gets no more: above three quarters of its limit, its
requests wait (`full`). When requests and responses together exceed the limit (`over_limit`), the
server refuses further requests, and disconnects a client that keeps sending them.

Invariants:
  1. `in_bytes` and `out_bytes` are 0 once a client is gone and its requests have ended.
  2. A number is reused only when no RequestHandle can be charged to it any more (`refs`).
  3. Account 0 belongs to the node itself and has no limit.

The size of a transaction's response is unknown until it is applied, and by then it uses memory in
the applier too. It is therefore estimated from earlier responses. The first estimate is high, so a
client's first transactions run a few at a time.
"""

from kvnode.base.limits import CLIENT_BYTES_DEFAULT, CLIENTS_BYTES_DEFAULT

cdef enum:
    SHARED_PART = 8              # shared bytes exist only once, so they count at an eighth
    ESTIMATE_FIRST = 16777216
    ESTIMATE_MIN = 256
    LONGS_MAX = 100              # long reads per client; a turn reads only two slices
    LONG_BYTES = 16384           # the cost of a long read besides its response
    TURN_BYTES = 2097152         # response bytes per client and turn

cdef Waiting EMPTY


cdef class Accounts:
    """`one_max` limits the bytes held for one client, `all_max` those for all clients."""

    def __cinit__(self, *, int64_t one_max=CLIENT_BYTES_DEFAULT,
                  int64_t all_max=CLIENTS_BYTES_DEFAULT):
        self.one_max = one_max
        self.all_max = all_max
        self.responses_max = one_max - one_max // 4
        self.new_account()
        self.clients = 0

    def __dealloc__(self):
        cdef Account *a
        for a in self.table:
            del a

    cdef Account *new_account(self) except NULL:
        if self.free_numbers.empty():
            self.table.push_back(new Account())
            self.free_numbers.push_back(self.table.size() - 1)
        cdef Account *a = self.table[self.free_numbers.back()]
        a[0] = Account()
        a.number = self.free_numbers.back()
        self.free_numbers.pop_back()
        a.refs = 1
        a.estimate = ESTIMATE_FIRST
        self.clients += 1
        return a

    cdef void close(self, Account *a) noexcept nogil:
        self.clients -= 1
        while not a.waiting.empty():
            self.pop_waiting(a)
        self.unref(a)

    cdef void unref(self, Account *a) noexcept nogil:
        a.refs -= 1
        if a.refs == 0:
            self.free_numbers.push_back(a.number)

    # --- limits ---------------------------------------------------------------------------------

    cdef bint crowded(self, int parts) noexcept nogil:
        cdef int64_t held = self.in_bytes + self.out_bytes + self.shared_bytes // SHARED_PART
        return held > self.all_max // parts

    cdef bint above_share(self, int64_t n) noexcept nogil:
        return self.crowded(1) and n > self.all_max // (self.clients + 1)

    cdef bint over_limit(self, const Account *a) noexcept nogil:
        cdef int64_t held = a.in_bytes + a.out_bytes
        return a.number != 0 and (held > self.one_max or self.above_share(held))

    cdef bint full(self, const Account *a) noexcept nogil:
        return a.number != 0 and (a.out_bytes > self.responses_max or a.longs >= LONGS_MAX
                                  or self.above_share(a.out_bytes))

    cdef bint had_turn(self, const Account *a) noexcept nogil:
        return a.number != 0 and a.turn == self.turn and a.turn_bytes > TURN_BYTES

    # --- requests that wait ---------------------------------------------------------------------

    cdef int wait(self, const RequestHandle *ref, int kind, int flags, const Origin *origin,
                  const uint8_t *p, size_t n) except -1:
        cdef Account *a = self.of(ref)
        if a.waiting.empty():
            self.backlogged.push_back(a)
            a.refs += 1
        a.waiting.push_back(EMPTY)
        cdef Waiting *w = &a.waiting.back()
        w.ref = ref[0]
        if origin != NULL:
            w.origin = origin[0]
        w.kind = kind
        w.flags = flags
        w.body.assign(p, p + n)
        self.count_in(a, <int64_t> (sizeof(Waiting) + n))
        return 0

    cdef void pop_waiting(self, Account *a) noexcept nogil:
        self.count_in(a, -<int64_t> (sizeof(Waiting) + a.waiting.front().body.size()))
        a.waiting.pop_front()

    # --- requests in progress -------------------------------------------------------------------

    cdef bint start_write(self, RequestHandle *ref, bint reads) noexcept nogil:
        cdef Account *a = self.of(ref)
        ref.expected = 0
        if self.full(a):
            return False
        if reads and a.number:
            if a.expected and a.out_bytes + a.expected + a.estimate > self.responses_max:
                return False
            ref.expected = <uint32_t> a.estimate
            a.expected += ref.expected
        a.refs += 1
        return True

    cdef void end_write(self, const RequestHandle *ref, size_t response) noexcept nogil:
        cdef Account *a = self.of(ref)
        cdef int64_t size = min(max(<int64_t> response, ESTIMATE_MIN), <int64_t> 0x40000000)
        if ref.expected:
            a.expected -= ref.expected
            # The estimate rises at once and falls slowly.
            a.estimate = max(size, a.estimate - (a.estimate - size) // 4)
        self.unref(a)

    cdef void count_long(self, const RequestHandle *ref, int change) noexcept nogil:
        """Counts the start (+1) or the end (-1) of a long read."""
        cdef Account *a = self.of(ref)
        a.longs += change
        self.count_in(a, change * LONG_BYTES)
        if change > 0:
            a.refs += 1
        else:
            self.unref(a)


cdef class Held:
    """A context manager that accounts for a response of `n` bytes while Python writes it."""

    cdef Accounts accounts
    cdef Account *account
    cdef int64_t n

    def __init__(self, Accounts accounts not None, int64_t n):
        self.accounts = accounts
        self.n = n

    def __enter__(self):
        self.account = self.accounts.new_account()
        self.accounts.count_out(self.account, self.n)

    def __exit__(self, *_):
        self.accounts.count_out(self.account, -self.n)
        self.accounts.close(self.account)
