# distutils: language = c++
"""The memory that a gateway holds for each client. See accounts.pyx."""

from libc.stdint cimport int64_t, uint32_t, uint64_t, uint8_t
from libcpp cimport bool as cpp_bool
from libcpp.list cimport list as linked_list
from libcpp.vector cimport vector

from kvnode._core.shared.work cimport BYTES_PER_WORK, count_work
from kvnode.server.gateway.context.request_handle cimport (
    RequestHandle,
    ResponseMemory,
    SessionPosition,
)
from kvnode.server.gateway.memory.pools cimport Holdings, Pools, Reservation
from kvnode.server.gateway.metering.load_meter cimport Client, LoadMeter

cdef enum:
    NODE_ACCOUNT = 0  # the number of the node's own account, which has no limit
    STREAM_ROOM = 524288  # the output that a stream may queue
    REDUCED_ROOM = 32768  # the same while memory is short
    ALLOWANCE = 16384  # a client that holds no more is never refused; it is part of its connection

cdef enum Decision:
    GO
    WAIT
    REFUSE

# A client's requests wait in separate queues, because they wait for different things. In a single
# queue, a write that waits for a leader would hold up a serializable read, which needs none.
cdef enum Queue:
    READS
    PLAIN_WRITES
    VALUE_WRITES  # their responses can contain stored values; also all native writes
    LARGE_WRITES  # their estimates have shown a large response
    QUEUES

# Copies of the sizes that C code reads. config/memory_plan explains each.
cdef struct Thresholds:
    int64_t total, general, small, busy, connections, executing, executing_max, sort
    int64_t client, uploads, window, stream_window, unread, rate_limited, native_waiting

# What a write, or one of its operations, will take. Both are in bytes.
cdef struct WriteSize:
    uint64_t memory  # in all processes of the node, with the copies of the response
    uint64_t response

# How far writes/write_estimates has got with a write. It starts as all zeros.
cdef struct WriteEstimate:
    WriteSize size  # the result
    size_t batch_at  # where the current Txn of a batch starts
    vector[WriteSize] scans  # the size so far of each scan in that Txn, depth first
    vector[uint8_t] next_key  # of the last of those; empty if it is complete
    uint64_t keys_left  # until that one reaches its limit
    uint64_t largest  # the most that one of its keys has added to the response

# A request that waits for memory, or for its client's turn.
cdef struct WaitingRequest:
    RequestHandle ref
    SessionPosition position
    uint8_t kind  # KIND_RANGE for all reads
    uint8_t read_flags  # READ_* of read_queue.pxd
    cpp_bool needs_estimate  # the write's `estimate` is not complete yet
    cpp_bool returns_values  # of a write
    int scans  # the key ranges in a write
    double deadline  # of a write (context/deadlines)
    double arrived_at  # likewise
    uint64_t turn  # in which a write began to wait
    WriteEstimate estimate
    Reservation response  # for a large one
    vector[uint8_t] body

# One client: a connection, or a call made inside the process.
cdef cppclass Account:
    uint32_t number
    bint is_ordered  # it sends writes without awaiting earlier ones, and they keep their order
    uint32_t refs  # its connection, each request in progress, and `waiting_accounts`
    bint is_caller_visible  # the gateway would notice if the callers of its writes gave up
    double input_delay  # seconds for which the gateway has kept its current input waiting
    int copies  # of a large response, if Python collects it; otherwise 0
    Account *payer  # whose `holdings` count its reservations: itself, or its HTTP connection
    Holdings holdings
    # Its part of the general memory.
    int64_t in_bytes  # calls, headers, small incomplete messages and waiting requests
    int64_t out_bytes  # unread output that no reservation covers
    int64_t read_bytes  # the part of in_bytes that long reads hold
    int64_t expected  # the estimates of the small responses to its open writes
    int64_t queued_bytes  # all output in its streams, also what the pools count
    int64_t turn_bytes  # response bytes queued during `turn`
    uint64_t turn  # the last one in which output was queued for it
    uint64_t work  # in units of the work clock, spent on it during `served_turn`
    uint64_t served_turn  # the last one in which work was charged to it
    uint64_t write_turn  # the last one in which a waiting write was served
    uint64_t write_bytes  # of its open writes
    uint64_t largest_write  # since it last had none open
    uint64_t value_writes  # how many of them return values
    int running_reads  # long reads that don't wait for memory
    bint starved  # it is in MemoryAccounts.starved
    linked_list[WaitingRequest] waiting[<int> QUEUES]
    size_t waiting_count  # in all queues
    vector[uint8_t] author  # of its writes (base/connections/authors)
    vector[uint8_t] grantor  # the author of its lease grants
    vector[uint8_t] address  # of its connection, for the server log
    Client client  # under which its load is counted


cdef inline bytes author_of_account(Account *account):
    return account.author.data()[:account.author.size()]


cdef inline Holdings *holdings_of(Account *account) noexcept:
    return &account.payer.holdings


cdef inline int64_t with_copies(const Account *account, int64_t response_bytes) noexcept:
    """Returns the memory that a large response of this size takes."""
    return response_bytes * max(account.copies, 1)


cdef tuple client_of(Account *account, uint32_t user)


cdef class MemoryAccounts:
    cdef readonly LoadMeter load
    cdef vector[Account *] table
    cdef vector[uint32_t] free_numbers
    cdef vector[Account *] waiting_accounts  # accounts with waiting requests
    cdef vector[Account *] starved  # accounts with a stream that may queue nothing
    cdef readonly object budget
    cdef Thresholds limits
    cdef readonly Pools pools
    # The general memory, besides the connections themselves.
    cdef int64_t room  # what they leave of it
    cdef readonly int64_t in_bytes
    cdef readonly int64_t out_bytes  # not counting shared bytes
    cdef readonly int64_t shared_bytes  # small events, counted once however many watch them
    cdef int64_t write_bytes  # see `count_write`
    cdef bint has_delayed_output  # since the last `take_contended`
    cdef readonly uint32_t clients
    cdef uint64_t turn  # the number of the current turn
    cdef readonly int64_t fixed_bytes  # the cost of the open connections themselves
    cdef readonly bint overloaded  # too many requests are in execution, so no client is read
    cdef public bint exhausted  # the measured memory is at its limit
    cdef public object measure  # updates `exhausted`
    cdef uint64_t measured_ns  # when `measure` last ran
    cdef readonly set holders
    cdef dict connections  # by source address: an OrderedDict whose keys are AccountHolders
    cdef int64_t read_bytes  # of all clients

    cpdef int maybe_measure(self) except -1
    cdef void set_overloaded(self, bint overloaded) noexcept

    # --- called by AccountHolder ----------------------------------------------------------------

    cdef Account *add_holder(self, AccountHolder holder) except NULL
    cdef int remove_holder(self, AccountHolder holder) except -1
    cdef int count_connection(self, AccountHolder holder, int sign) except -1
    cdef bint close_idle(self) except -1

    cdef Account *new_account(self) except NULL
    cdef void unref(self, Account *account) noexcept nogil
    cdef inline Account *of(self, const RequestHandle *ref) noexcept nogil:
        return self.table[ref.account]
    cdef inline void count_in(self, Account *account, int64_t n) noexcept nogil:
        account.in_bytes += n
        self.in_bytes += n
    cdef inline void count_read(self, Account *account, int64_t n) noexcept nogil:
        account.read_bytes += n
        self.read_bytes += n
        self.count_in(account, n)
    cdef inline void count_out(self, Account *account, int64_t n) noexcept nogil:
        account.out_bytes += n
        self.out_bytes += n
    cdef inline void use_turn_budget(self, Account *account, int64_t n) noexcept nogil:
        if account.turn != self.turn:
            account.turn = self.turn
            account.turn_bytes = 0
        account.turn_bytes += n
        count_work(n // BYTES_PER_WORK)
    # Adds to the client's work in this turn. In the next turn, clients that had to wait go first.
    # `elapsed` includes waits for the disk, which delay other clients, so it counts against the
    # client's share of the turn. Rate limits see only the counted `work`, so a cold cache never
    # throttles a client.
    cdef inline int charge_work(
        self, const RequestHandle *ref, uint64_t work, uint64_t elapsed
    ) except -1:
        cdef Account *account = self.of(ref)
        if account.served_turn != self.turn:
            account.served_turn = self.turn
            account.work = 0
        account.work += elapsed
        return self.load.add_work(&account.client, ref.user, work)
    cdef inline int64_t general_bytes(self) noexcept nogil:
        return self.in_bytes + self.out_bytes + self.shared_bytes + self.write_bytes
    # The three levels of the general memory. docs/internals/memory.md says what happens at each.
    cdef inline bint is_tight(self) noexcept nogil:
        return self.exhausted or 2 * self.general_bytes() > self.room
    cdef inline bint is_crowded(self) noexcept nogil:
        return 4 * self.general_bytes() > 3 * self.room
    cdef inline bint is_full(self) noexcept nogil:
        return 8 * self.general_bytes() > 7 * self.room
    cdef inline bint has_pressure(self) noexcept nogil:
        return self.overloaded or self.is_tight()

    cdef int64_t used_bytes(self) noexcept
    cdef Decision for_execution(self, int64_t n) noexcept nogil
    cdef Decision for_request(self, const Account *account) noexcept nogil
    cdef bint may_queue(self, const Account *account, int64_t unread_max) noexcept nogil
    cdef bint may_respond(self, const Account *account) noexcept nogil
    cdef Decision for_read(self, const Account *account) noexcept nogil
    cdef bint may_hold_writes(self, const Account *account) noexcept nogil
    cdef int64_t upload_room(self, const Account *account) noexcept nogil
    cdef int64_t slots(self) noexcept nogil
    cdef int64_t write_room(self) noexcept nogil
    cdef int64_t stream_room(self, const Account *account) noexcept
    cdef void starve(self, Account *account) noexcept
    cdef bint take_starved(self, bint is_timer) noexcept
    cdef bint used_turn_budget(self, const Account *account) noexcept nogil

    cdef int64_t share_of(self, int pool) noexcept
    cdef bint may_claim(self, Account *account, int pool) noexcept
    cdef bint reserve_response(
        self, Reservation *reservation, Account *account, int64_t size
    ) except -1
    cdef bint try_reserve(
        self, Reservation *reservation, Account *account, int pool, int64_t size
    ) noexcept

    cdef WaitingRequest *add_waiting(
        self, const RequestHandle *ref, Queue queue, int kind, const uint8_t *p, size_t n
    ) except NULL
    cdef void pop_waiting(self, Account *account, int queue) noexcept
    cdef void start_turn(self, vector[Account *] &taken) noexcept nogil
    cdef int put_back(self, Account *account) except -1

    cdef bint needs_pool(self, int64_t request_bytes) noexcept
    cdef void count_pooled(self, const RequestHandle *ref, int sign) noexcept
    cdef bint may_start_write(self, const Account *account, bint returns_values) noexcept
    cdef bint has_spare_for(self, Account *account, uint64_t size) noexcept
    cdef void start_write(self, RequestHandle *ref, ResponseMemory memory, uint32_t size) noexcept
    cdef void count_write(self, const RequestHandle *ref, int sign) noexcept
    cdef void end_write(self, const RequestHandle *ref) noexcept
    cdef bint hold_response(
        self, Reservation *reservation, const RequestHandle *ref, int64_t size
    ) noexcept


cdef class AccountHolder:
    cdef readonly MemoryAccounts accounts
    cdef Account *account  # NULL once it is closed
    cdef readonly object evict
    cdef object end_if_idle
    cdef str source  # its key in MemoryAccounts.connections
    cdef uint64_t opened_ns
    cdef int64_t fixed  # bytes that the idle connection costs; 0 if it does not count as one
    cdef int64_t added  # bytes charged through `add`, which `close` refunds
    cdef int64_t unsent  # likewise, through `add_unsent`
    cdef int64_t buffered  # the part of `unsent` that a transport holds
    cdef set memories  # its PoolMemory objects, or None
    # What `stalls` needs to know.
    cdef readonly object transport  # None unless it is a connection
    cdef public int64_t traffic_bytes  # received, and passed to the transport
    cdef readonly AccountHolder connection  # whose traffic counts for it, if not its own
    cdef object waits_for_client

    cdef bint give_way(self) except -1
    cdef dict awaited_memory(self)
    cpdef void add(self, int64_t n) noexcept
    cpdef void add_unsent(self, int64_t n) noexcept
    cpdef void set_buffered(self, int64_t n) noexcept
    cpdef int close(self) except -1


cdef class PoolMemory:
    cdef AccountHolder holder
    cdef Reservation reservation
