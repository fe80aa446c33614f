# distutils: language = c++
"""The memory that a gateway holds for each client. See accounts.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libcpp cimport bool as cpp_bool
from libcpp.list cimport list as linked_list
from libcpp.vector cimport vector

from kvnode._core.shared.work cimport BYTES_PER_WORK, count_work
from kvnode.server.gateway.context.request_handle cimport RequestHandle, SessionPosition
from kvnode.server.gateway.metering.load_meter cimport Client, LoadMeter

cdef enum:
    NODE_ACCOUNT = 0  # the number of the node's own account, which has no limit
    STREAM_ROOM = 524288  # the output that a stream may queue
    REDUCED_ROOM = 32768  # the same while memory is short

cdef enum Decision:
    GO
    WAIT
    REFUSE

# The kinds of output, in the order in which they stop if their client doesn't read.
cdef enum Output:
    RANGE_STREAM
    STREAM  # watches, and other streaming calls
    LARGE_READ
    WRITE_VALUES  # the response to a write with prev_kv or a Range
    SMALL

# A client's requests wait in separate queues, because they wait for different things. In a single
# queue, a write that waits for a leader would hold up a serializable read, which needs none.
cdef enum Queue:
    READS
    PLAIN_WRITES
    VALUE_WRITES  # their responses can contain stored values; also all native writes
    QUEUES

# Copies of the thresholds that C code reads. config/memory_plan explains each.
cdef struct Thresholds:
    int64_t busy, connections, executing, executing_max, sorts, parallel_sorts, small
    int64_t client, client_busy, uploads, window, queued_data, rate_limited
    int64_t unread_step, unread_real, native_waiting, native_buffer

# The thresholds that shrink as the connections themselves take memory (GatewayBudget.pools).
cdef struct Pools:
    int64_t full, reservable, tight, responses, overdraft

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
    uint64_t turn  # in which a write began to wait
    WriteEstimate estimate
    vector[uint8_t] body

# One client: a connection, or a call made inside the process.
cdef cppclass Account:
    uint32_t number
    bint is_ordered  # it sends writes without awaiting earlier ones, and they keep their order
    uint32_t refs  # its connection, each request in progress, and `waiting_accounts`
    int64_t in_bytes  # calls, headers, incomplete messages and waiting requests
    int64_t out_bytes  # unread responses
    int64_t stream_excess  # the part of those beyond each stream's `unread_step`
    int64_t unary_excess  # the same for the unary calls
    int64_t read_bytes  # the part of in_bytes that long reads hold
    int64_t expected  # the estimated size of the responses to its open writes
    int64_t estimate  # the estimated size of the next such response
    int64_t turn_bytes  # response bytes queued during `turn`
    uint64_t turn  # the last one in which output was queued for it
    uint64_t work  # in units of the work clock, spent on it during `served_turn`
    uint64_t served_turn  # the last one in which work was charged to it
    uint64_t write_turn  # the last one in which a waiting write was served
    uint64_t write_bytes  # of its open writes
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


cdef tuple client_of(Account *account, uint32_t user)


cdef class MemoryAccounts:
    cdef readonly LoadMeter load
    cdef vector[Account *] table
    cdef vector[uint32_t] free_numbers
    cdef vector[Account *] waiting_accounts  # accounts with waiting requests
    cdef vector[Account *] starved  # accounts with a stream that may queue nothing
    cdef readonly object budget
    cdef Thresholds limits
    cdef vector[int64_t] unread_max  # by Output
    cdef Pools pools  # for the current `fixed_bytes`
    cdef int64_t messages_max  # `pools.full` without connections
    cdef readonly int64_t in_bytes
    cdef readonly int64_t out_bytes  # not counting shared bytes
    cdef readonly int64_t shared_bytes  # counted once for each recipient
    cdef int64_t unsent_in_bytes  # the part of in_bytes that counts as unsent responses
    cdef readonly uint32_t clients
    cdef uint64_t turn  # the number of the current turn
    cdef readonly int64_t fixed_bytes  # the cost of the open connections themselves
    cdef readonly bint overloaded  # too many requests are in execution, so no client is read
    cdef public bint exhausted  # the measured memory is at its limit
    cdef public object measure  # updates `exhausted`
    cdef uint64_t measured_ns  # when `measure` last ran
    cdef readonly set holders
    cdef dict connections  # by source address: an OrderedDict whose keys are AccountHolders
    cdef object paused  # how to resume each waiting AccountHolder, oldest first
    cdef bint progressed  # an AccountHolder has finished a message since the last tick
    cdef int idle_ticks  # for which `paused` has not moved
    cdef int64_t upload_bytes  # the messages of the admitted AccountHolders
    cdef int64_t read_bytes  # of all clients
    cdef int64_t whole_bytes  # the part of out_bytes that fully buffered responses take
    cdef bint whole_waits  # a fully buffered response waits for the memory of the others
    cdef int64_t ceiling  # a temporary limit for unsent responses, raised if they stall
    cdef int stalled_ticks  # since a large response was admitted
    cdef int64_t reserved_bytes  # for the responses of the open writes
    cdef bint reservation_waits  # a write waits for those to end, and no other may overtake it
    cdef int64_t unreserved_ticks  # since the last such reservation

    cpdef int maybe_measure(self) except -1
    cdef bint can_reserve(self, int64_t n) noexcept nogil
    cdef bint has_nothing_to_await(self) except -1
    cdef int admit_next(self) except -1
    cdef void set_overloaded(self, bint overloaded) noexcept

    # --- called by AccountHolder ----------------------------------------------------------------

    cdef Account *add_holder(self, AccountHolder holder) except NULL
    cdef int remove_holder(self, AccountHolder holder) except -1
    cdef int count_connection(self, AccountHolder holder, int sign) except -1
    cdef bint close_idle(self) except -1
    cdef int pause(self, AccountHolder holder, resume) except -1
    cdef object unpause(self, AccountHolder holder)
    cdef int on_message_done(self, int64_t size) except -1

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
    cdef inline void count_unsent(self, int64_t n) noexcept nogil:
        self.unsent_in_bytes += n
    cdef inline void count_out(self, Account *account, int64_t n) noexcept nogil:
        account.out_bytes += n
        self.out_bytes += n
        if n > 0:
            self.use_turn_budget(account, n)
    cdef inline void count_whole(self, int64_t n) noexcept nogil:
        self.whole_bytes += n
    cdef inline void start_whole_queue(self) noexcept nogil:
        self.whole_waits = False
    cdef inline int64_t excess_of(self, int64_t response_bytes) noexcept nogil:
        return max(response_bytes - self.limits.unread_step, 0)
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
    cdef inline void count_shared(self, Account *account, int64_t n) noexcept nogil:
        account.out_bytes += n
        self.shared_bytes += n
    cdef inline int64_t held_bytes(self) noexcept nogil:
        # An event for many watchers exists once, but `shared_bytes` counts it for each of them. The
        # real size is unknown here, so an eighth serves as an estimate.
        return self.in_bytes + self.out_bytes + self.shared_bytes // 8
    cdef inline int64_t equal_share(self) noexcept nogil:
        return self.messages_max // (self.clients + 1)

    cdef Decision for_gateway(self) noexcept nogil
    cdef Decision for_execution(self, int64_t n) noexcept nogil
    cdef Decision for_request(self, const Account *account) noexcept nogil
    cdef Decision for_output(self, const Account *account, Output output) noexcept nogil
    cdef Decision for_read(self, const Account *account) noexcept nogil
    cdef bint may_hold_writes(self, const Account *account) noexcept nogil
    cdef bint above_share(self, int64_t n) noexcept nogil
    cdef int64_t upload_room(self, const Account *account) noexcept nogil
    cdef int64_t slots(self) noexcept nogil
    cdef int64_t stream_room(self, Account *account, Output output) noexcept nogil
    cdef bint take_starved(self, bint is_timer) noexcept nogil
    cdef bint used_turn_budget(self, const Account *account) noexcept nogil

    cdef bint admit_response(self, const Account *account, uint64_t size) noexcept nogil
    cdef bint admit_whole(self, const Account *account, uint64_t size) noexcept nogil
    cdef bint has_spare_room(self, uint64_t size) noexcept nogil
    cdef bint admit_write_response(self, uint64_t size) noexcept nogil
    cdef void move_ceiling(self) noexcept nogil

    cdef WaitingRequest *add_waiting(
        self, const RequestHandle *ref, Queue queue, int kind, const uint8_t *p, size_t n
    ) except NULL
    cdef void pop_waiting(self, Account *account, int queue) noexcept nogil
    cdef void start_turn(self, vector[Account *] &taken) noexcept nogil
    cdef int put_back(self, Account *account) except -1

    cdef bint may_start_write(self, const Account *account, bint returns_values) noexcept nogil
    cdef void start_write(
        self, RequestHandle *ref, bint returns_values, uint32_t reserved
    ) noexcept nogil
    cdef void end_write(self, const RequestHandle *ref, size_t response) noexcept nogil


cdef class AccountHolder:
    cdef readonly MemoryAccounts accounts
    cdef Account *account  # NULL once it is closed
    cdef readonly object evict
    cdef object end_if_idle
    cdef str source  # its key in MemoryAccounts.connections
    cdef uint64_t opened_ns
    cdef int64_t fixed  # bytes that the idle connection costs; 0 if it does not count as one
    cdef int64_t added  # bytes charged through `add`, which `close` refunds
    cdef int64_t unsent  # the part of `added` that counts as unsent responses
    cdef int64_t buffered  # the part of `unsent` that a library holds
    cdef bint admitted  # it may finish its message despite congestion
    cdef int64_t message_bytes  # of the message for which it waits, or was admitted

    cdef bint give_way(self) except -1
    cdef void on_admitted(self) noexcept
    cpdef void add(self, int64_t n) noexcept
    cpdef void add_unsent(self, int64_t n) noexcept
    cpdef void set_buffered(self, int64_t n) noexcept
    cpdef bint wait_if_congested(self, resume, int64_t size=*) except -1
    cpdef int message_done(self) except -1
    cpdef int close(self) except -1
