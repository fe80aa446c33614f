"""Counters, gauges and histograms in memory that the processes of a node share. See meters.pyx."""

from libc.stdint cimport uint64_t

cdef enum:
    METER_CELLS = 4096            # u64 cells per region
    METER_HEAD = 16               # cells in a region's header

    # counters and gauges, starting at cell METER_HEAD, grouped by the process that writes them
    M_WAL_BYTES = 0               # consensus
    M_LEADER_CHANGES = 1
    M_HAS_LEADER = 2              # gauge
    M_IS_LEADER = 3               # gauge
    M_PROMOTED = 4
    M_NOT_PROMOTED = 5            # + the reason's index in PROMOTE_REFUSALS
    M_HEARTBEAT_FAILURES = 8
    M_SLOW_READ_INDEXES = 9
    M_READ_INDEXES_FAILED = 10
    M_HASH_COMPARISONS = 12
    M_HASH_MISMATCHES = 13
    M_QUARANTINES = 14

    M_PUTS = 16                   # applier
    M_DELETES = 17
    M_TXNS = 18
    M_REVISION = 19               # gauge
    M_COMPACT_REVISION = 20       # gauge
    M_SLOW_APPLIES = 21
    M_PUT_BYTES = 22
    M_FREED = 23                  # records
    M_DEFRAG_RUNNING = 24         # gauge
    M_FREED_AT = 25               # Unix time
    M_INSTALLING = 26             # gauge
    M_LEASES_GRANTED = 27
    M_LEASES_REVOKED = 28

    M_RANGES = 32                 # gateway
    M_HEALTH_GOOD = 33
    M_HEALTH_BAD = 34
    M_PROBES = 35                 # 5 checks: good, bad, last (gauge)
    M_EVENTS = 50
    M_WATCHERS = 51               # gauge
    M_WATCH_STREAMS = 52          # gauge
    M_SLOW_WATCHERS = 53          # gauge
    M_PENDING_EVENTS = 54         # gauge
    M_GRPC_CONNECTIONS = 56       # gauge
    M_HTTP_REQUESTS = 57
    M_PROPOSALS_FAILED = 58
    M_CLIENTS_ENDED = 59
    M_SCRAPES = 60
    M_LOGINS_REFUSED = 61
    M_CONNECTION_ERRORS = 62      # consensus too

    M_RESTARTS = 64               # supervisor
    M_DEAD_CPU_US = 65            # CPU time of children that have exited

    M_MEMTABLES = 66              # applier; gauge
    M_MEMTABLE_BYTES = 67         # gauge
    M_FLUSH_FAILURES = 68
    M_WRITE_STALLS = 69
    M_WRITE_STALL_US = 70
    M_MEMTABLE_BYPASSES = 71

    # Consensus writes one row of PEER_SLOTS per peer. Peers without a row share the last one.
    M_PEERS = 112
    PEER_ROWS = 16
    PEER_SLOTS = 16
    P_MEMBER = 0                  # member id, or 0 if the row is free
    P_SENT = 1                    # bytes
    P_RECEIVED = 2
    P_SEND_FAILURES = 3
    P_RECEIVE_FAILURES = 4
    P_ACTIVE = 5                  # gauge
    P_DISCONNECTS = 6
    P_SNAPSHOTS_SENT = 7
    P_SNAPSHOTS_UNSENT = 8        # failures
    P_SNAPSHOT_SENDING = 9        # gauge
    P_SNAPSHOTS_RECEIVED = 10
    P_SNAPSHOTS_BROKEN = 11       # failures
    P_SNAPSHOT_RECEIVING = 12     # gauge

    # histograms
    H_WAL_FSYNC = 0
    H_WAL_WRITE = 1
    H_COMMIT = 2
    H_DEFRAG = 3
    H_RANGE = 4
    H_RANGE_FAILED = 5
    H_HASH = 6
    H_HASH_KV = 7
    H_APPLY = 8                   # + 2 x operation + (0 done, 1 refused)
    APPLY_OPS = 9
    H_REQUEST = 26                # + 2 x operation + (0 done, 1 refused)
    H_LEASE_TTL = 44              # seconds, not nanoseconds
    H_FREEING = 45
    H_FREEING_SLICE = 46
    H_COPY = 47                   # copying the database for another member
    H_FLUSH = 48
    H_FLUSH_RECORD = 49           # recording a flush's position
    H_RECEIVED = 50               # receiving a snapshot, until it is durable
    H_RECEIVED_SYNC = 51
    H_PEERS = 52                  # + PEER_TIMES x row
    PEER_TIMES = 3
    T_ROUND_TRIP = 0
    T_SNAPSHOT_SENT = 1
    T_SNAPSHOT_RECEIVED = 2
    H_COUNT = 100

cdef void meter_add(int slot, uint64_t n) noexcept nogil
cdef void meter_set(int slot, uint64_t value) noexcept nogil
cdef void meter_observe(int histogram, uint64_t ns, uint64_t times) noexcept nogil
# Counts an executed request. meter_applied publishes the count.
cdef void meter_request(int kind, int code) noexcept nogil
# Discards the unpublished requests, because their transaction was aborted and will be retried.
cdef void meter_forget() noexcept nogil
# Publishes the requests counted since the last call, which took ns in total.
cdef void meter_applied(uint64_t ns) noexcept nogil
# meter_range counts a range. meter_ranges publishes the ranges counted since its last call, which
# took ns in total to execute and waited_ns each from their arrival.
cdef void meter_range(int code) noexcept nogil
cdef void meter_ranges(uint64_t ns, uint64_t waited_ns) noexcept nogil
# Records a single range that took several turns.
cdef void meter_long_range(int code, uint64_t ns) noexcept nogil
# Records `times` responses that took ns each. `failed` means that they had no outcome.
cdef void meter_response(int kind, bint failed, uint64_t ns, uint64_t times) noexcept nogil
# Records one slice of freeing compacted records. `more` means that the pass is not finished.
cdef void meter_freed(uint64_t began_ns, uint64_t records, bint more) noexcept nogil
cdef uint64_t meter_now_ns() noexcept nogil
