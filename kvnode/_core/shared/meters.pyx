"""Counters, gauges and histograms that the processes of a node share, for /metrics.

Each process writes its own region, and the process that serves /metrics reads all of them. The
regions follow the shared counters in the same in-memory file (counters.pyx). A restarted process
continues where its predecessor stopped, so counters only reset when the whole node restarts.
Callers: `_core` uses the C functions, server/ uses the Python functions, and api/metrics reads.

Layout: 4096 bytes of shared counters, then regions of METER_CELLS u64 each. Region 0 belongs to
the supervisor, 1 to the applier, 2 to consensus, and the rest to the gateways.

    cell
      0  magic, 0x313053524554454D ("METERS01" read little-endian)
      1  process id of the writer
      2  Unix time of its start, microseconds
     16  counters and gauges, M_* of meters.pxd
    512  histograms in the order of H_* in meters.pxd. Each has one count per bound in BOUNDS,
         one count for larger values, and the sum in nanoseconds

For example, the region of process 1234 starts with: 4d 45 54 45 52 53 30 31 d2 04 00 ...

Invariants:
  1. One process writes a region; its threads add atomically.
  2. Until `attach`, values go into private memory, so any code may count at any time.
  3. Counting allocates nothing and takes no lock.
"""

import mmap
import os

from libc.stdint cimport uint64_t
from libc.string cimport memset
from libc.time cimport time
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec

from kvnode._core.shared.codes cimport (
    CODE_LEARNER_NOT_READY, CODE_MEMBER_NOT_FOUND, CODE_MEMBER_NOT_LEARNER, CODE_OK,
    KIND_LEASE_GRANT, KIND_LEASE_REVOKE, KIND_RANGE, KIND_TXN, KIND_TXN_BATCH,
)

from kvnode.base.codes import REQUESTS

cdef extern from *:
    """
    #define kv_meter_add(p, n) __atomic_fetch_add(p, n, __ATOMIC_RELAXED)
    #define kv_meter_store(p, v) __atomic_store_n(p, v, __ATOMIC_RELAXED)
    #define kv_meter_load(p) __atomic_load_n(p, __ATOMIC_RELAXED)
    """
    void kv_meter_add(uint64_t *p, uint64_t n) noexcept nogil
    void kv_meter_store(uint64_t *p, uint64_t v) noexcept nogil
    uint64_t kv_meter_load(const uint64_t *p) noexcept nogil

cdef enum:
    BASE = 4096
    SLOTS = METER_HEAD
    HISTOGRAMS = 512
    KINDS = 128
    SLOW_APPLY_NS = 100000000

cdef uint64_t MAGIC = 0x313053524554454D

# Per histogram: the number of bounds, the first bound (each next one doubles), and the first cell.
cdef int bounds[H_COUNT]
cdef uint64_t first_ns[H_COUNT]
cdef int starts[H_COUNT]
cdef uint64_t ranges[2]        # not yet published: succeeded, failed
cdef uint64_t freeing_since
cdef uint64_t own[METER_CELLS]
cdef uint64_t *region = own
cdef uint64_t done[KINDS]
cdef uint64_t refused[KINDS]
cdef int op_of[KINDS]

OPERATIONS = (
    "Put", "DeleteRange", "Txn", "Compaction", "LeaseGrant", "LeaseRevoke", "Alarm", "Range",
    "unknown",
)
"""The values of the `op` label, in the order of the H_APPLY histograms."""

PROMOTE_REFUSALS = (CODE_LEARNER_NOT_READY, CODE_MEMBER_NOT_LEARNER, CODE_MEMBER_NOT_FOUND)
"""The reasons for refusing to promote a learner, in the order of the `not_promoted` slots."""


cdef void lay_out() noexcept:
    cdef int h, op, at = HISTOGRAMS
    for h in range(H_COUNT):
        bounds[h], first_ns[h] = 20, 100000
    for h in (H_WAL_FSYNC, H_WAL_WRITE, H_COMMIT, H_FLUSH, H_FLUSH_RECORD,
              H_RECEIVED_SYNC):
        bounds[h], first_ns[h] = 14, 1000000
    for h in range(H_REQUEST, H_REQUEST + 2 * APPLY_OPS):
        bounds[h], first_ns[h] = 14, 1000000
    bounds[H_DEFRAG], first_ns[H_DEFRAG] = 13, 100000000
    bounds[H_LEASE_TTL], first_ns[H_LEASE_TTL] = 24, 1
    bounds[H_FREEING], first_ns[H_FREEING] = 14, 100000000
    bounds[H_FREEING_SLICE], first_ns[H_FREEING_SLICE] = 13, 1000000
    bounds[H_COPY], first_ns[H_COPY] = 17, 10000000
    bounds[H_RECEIVED], first_ns[H_RECEIVED] = 10, 100000000
    for h in (H_HASH, H_HASH_KV):
        bounds[h], first_ns[h] = 15, 10000000
    for h in range(H_PEERS, H_COUNT, PEER_TIMES):
        bounds[h + T_ROUND_TRIP], first_ns[h + T_ROUND_TRIP] = 16, 100000
        for op in (T_SNAPSHOT_SENT, T_SNAPSHOT_RECEIVED):
            bounds[h + op], first_ns[h + op] = 10, 100000000
    for h in range(H_COUNT):
        starts[h] = at
        at += bounds[h] + 2
    for h in range(KINDS):
        op_of[h] = OPERATIONS.index(REQUESTS[h].operation if h in REQUESTS else "unknown")
    assert at <= METER_CELLS


lay_out()


cdef uint64_t meter_now_ns() noexcept nogil:
    cdef timespec t
    clock_gettime(CLOCK_MONOTONIC, &t)
    return <uint64_t>t.tv_sec * 1000000000 + <uint64_t>t.tv_nsec


cdef void meter_add(int slot, uint64_t n) noexcept nogil:
    kv_meter_add(region + SLOTS + slot, n)


cdef void meter_set(int slot, uint64_t value) noexcept nogil:
    kv_meter_store(region + SLOTS + slot, value)


cdef void meter_observe(int histogram, uint64_t ns, uint64_t times) noexcept nogil:
    """Records `times` observations of ns each."""
    cdef uint64_t *h = region + starts[histogram]
    cdef uint64_t bound = first_ns[histogram]
    cdef int i = 0, n = bounds[histogram]
    while i < n and ns > bound:
        bound <<= 1
        i += 1
    kv_meter_add(h + i, times)
    kv_meter_add(h + n + 1, ns * times)


cdef void meter_request(int kind, int code) noexcept nogil:
    if code == CODE_OK:
        done[kind & (KINDS - 1)] += 1
    else:
        refused[kind & (KINDS - 1)] += 1


cdef void meter_forget() noexcept nogil:
    memset(done, 0, sizeof(done))
    memset(refused, 0, sizeof(refused))


cdef void meter_applied(uint64_t ns) noexcept nogil:
    """The requests share one transaction, so each is recorded with the mean duration."""
    cdef uint64_t total = 0
    cdef int kind, at
    for kind in range(KINDS):
        total += done[kind] + refused[kind]
    if total == 0:
        return
    ns //= total
    for kind in range(KINDS):
        at = H_APPLY + 2 * op_of[kind]
        if done[kind]:
            meter_observe(at, ns, done[kind])
        if refused[kind]:
            meter_observe(at + 1, ns, refused[kind])
    meter_add(M_TXNS, done[KIND_TXN] + done[KIND_TXN_BATCH])
    meter_add(M_LEASES_GRANTED, done[KIND_LEASE_GRANT])
    meter_add(M_LEASES_REVOKED, done[KIND_LEASE_REVOKE])
    if ns > SLOW_APPLY_NS:
        meter_add(M_SLOW_APPLIES, total)
    meter_forget()


cdef void meter_range(int code) noexcept nogil:
    ranges[code != CODE_OK] += 1


cdef void meter_response(int kind, bint failed, uint64_t ns, uint64_t times) noexcept nogil:
    meter_observe(H_REQUEST + 2 * op_of[kind & (KINDS - 1)] + failed, ns, times)


cdef void observe_ranges(bint failed, uint64_t ns, uint64_t waited_ns, uint64_t n) noexcept nogil:
    meter_add(M_RANGES, n)
    meter_observe(H_RANGE_FAILED if failed else H_RANGE, ns, n)
    meter_response(KIND_RANGE, failed, waited_ns, n)


cdef void meter_ranges(uint64_t ns, uint64_t waited_ns) noexcept nogil:
    cdef int failed
    for failed in range(2):
        if ranges[failed]:
            observe_ranges(failed, ns // (ranges[0] + ranges[1]), waited_ns, ranges[failed])
    ranges[0] = ranges[1] = 0


cdef void meter_long_range(int code, uint64_t ns) noexcept nogil:
    observe_ranges(code != CODE_OK, ns, ns, 1)


cdef void meter_freed(uint64_t began_ns, uint64_t records, bint more) noexcept nogil:
    global freeing_since
    cdef uint64_t now = meter_now_ns()
    if freeing_since == 0:
        freeing_since = began_ns
    meter_observe(H_FREEING_SLICE, now - began_ns, 1)
    meter_add(M_FREED, records)
    if not more:
        meter_observe(H_FREEING, now - freeing_since, 1)
        meter_set(M_FREED_AT, <uint64_t> time(NULL))
        freeing_since = 0


# --- Python ---------------------------------------------------------------------------------------

SUPERVISOR, APPLIER, CONSENSUS, GATEWAY = 0, 1, 2, 3
"""Numbers of regions; gateway N is GATEWAY + N."""

BOUNDS = [[first_ns[h] * (1 << i) for i in range(bounds[h])] for h in range(H_COUNT)]
"""Upper bounds of each histogram in nanoseconds."""

SLOT = {
    "wal_bytes": M_WAL_BYTES, "leader_changes": M_LEADER_CHANGES, "has_leader": M_HAS_LEADER,
    "is_leader": M_IS_LEADER, "proposals_failed": M_PROPOSALS_FAILED,
    "heartbeat_failures": M_HEARTBEAT_FAILURES, "slow_read_indexes": M_SLOW_READ_INDEXES,
    "read_indexes_failed": M_READ_INDEXES_FAILED, "puts": M_PUTS, "deletes": M_DELETES,
    "txns": M_TXNS, "revision": M_REVISION, "compact_revision": M_COMPACT_REVISION,
    "slow_applies": M_SLOW_APPLIES, "defrag_running": M_DEFRAG_RUNNING,
    "leases_granted": M_LEASES_GRANTED, "leases_revoked": M_LEASES_REVOKED, "ranges": M_RANGES,
    "health_good": M_HEALTH_GOOD, "health_bad": M_HEALTH_BAD, "probes": M_PROBES,
    "events": M_EVENTS, "watchers": M_WATCHERS, "watch_streams": M_WATCH_STREAMS,
    "slow_watchers": M_SLOW_WATCHERS, "pending_events": M_PENDING_EVENTS,
    "grpc_connections": M_GRPC_CONNECTIONS, "http_requests": M_HTTP_REQUESTS,
    "clients_ended": M_CLIENTS_ENDED, "logins_refused": M_LOGINS_REFUSED,
    "hash_comparisons": M_HASH_COMPARISONS, "hash_mismatches": M_HASH_MISMATCHES,
    "quarantines": M_QUARANTINES, "connection_errors": M_CONNECTION_ERRORS,
    "restarts": M_RESTARTS, "dead_cpu_us": M_DEAD_CPU_US,
    "installing": M_INSTALLING, "promoted": M_PROMOTED, "not_promoted": M_NOT_PROMOTED,
    "put_bytes": M_PUT_BYTES, "freed": M_FREED, "freed_at": M_FREED_AT, "scrapes": M_SCRAPES,
    "memtables": M_MEMTABLES, "memtable_bytes": M_MEMTABLE_BYTES, "write_stalls": M_WRITE_STALLS,
    "write_stall_us": M_WRITE_STALL_US, "flush_failures": M_FLUSH_FAILURES,
    "memtable_bypasses": M_MEMTABLE_BYPASSES,
}
"""Counters and gauges by name."""

GAUGES = frozenset((
    M_HAS_LEADER, M_IS_LEADER, M_REVISION, M_COMPACT_REVISION, M_DEFRAG_RUNNING, M_WATCHERS,
    M_WATCH_STREAMS, M_SLOW_WATCHERS, M_PENDING_EVENTS, M_GRPC_CONNECTIONS, M_INSTALLING,
    M_MEMTABLES, M_MEMTABLE_BYTES,
    *[M_PEERS + row * PEER_SLOTS + slot for row in range(PEER_ROWS)
      for slot in (P_ACTIVE, P_SNAPSHOT_SENDING, P_SNAPSHOT_RECEIVING)],
))
"""The slots that can also decrease. They reset when their process restarts."""

HISTOGRAM = {
    "wal_fsync": H_WAL_FSYNC, "wal_write": H_WAL_WRITE, "commit": H_COMMIT, "defrag": H_DEFRAG,
    "range": H_RANGE, "range_failed": H_RANGE_FAILED, "hash": H_HASH, "hash_kv": H_HASH_KV,
    "apply": H_APPLY, "request": H_REQUEST, "lease_ttl": H_LEASE_TTL, "freeing": H_FREEING,
    "freeing_slice": H_FREEING_SLICE, "copy": H_COPY, "flush": H_FLUSH,
    "flush_record": H_FLUSH_RECORD, "received": H_RECEIVED,
    "received_sync": H_RECEIVED_SYNC, "round_trip": H_PEERS + T_ROUND_TRIP,
    "snapshot_sent": H_PEERS + T_SNAPSHOT_SENT, "snapshot_received": H_PEERS + T_SNAPSHOT_RECEIVED,
}
"""Histograms by name. A per-operation or per-peer name maps to the first of its histograms."""

PEER = {
    "sent": P_SENT, "received": P_RECEIVED, "send_failures": P_SEND_FAILURES,
    "receive_failures": P_RECEIVE_FAILURES, "active": P_ACTIVE, "disconnects": P_DISCONNECTS,
    "snapshots_sent": P_SNAPSHOTS_SENT, "snapshots_unsent": P_SNAPSHOTS_UNSENT,
    "snapshot_sending": P_SNAPSHOT_SENDING, "snapshots_received": P_SNAPSHOTS_RECEIVED,
    "snapshots_broken": P_SNAPSHOTS_BROKEN, "snapshot_receiving": P_SNAPSHOT_RECEIVING,
}
"""The offsets of counters and gauges within a peer's row, by name."""


def _map(str path, int number, bint create):
    fd = os.dup(int(path[3:])) if path.startswith("fd:") else os.open(path, os.O_RDWR)
    try:
        size = BASE + (number + 1) * METER_CELLS * 8
        if create and os.fstat(fd).st_size < size:
            os.ftruncate(fd, size)
        return mmap.mmap(fd, METER_CELLS * 8, offset=BASE + number * METER_CELLS * 8)
    finally:
        os.close(fd)


_attached = None       # keeps this process's Region mapped
_leader = 0


def create(str path, int gateways):
    """Extends the file at `path` to hold all regions. The supervisor calls this once."""
    _map(path, GATEWAY + gateways - 1, True).close()


def forked():
    """Detaches a forked child from its parent's region and resets its counts."""
    global region, _attached, _leader
    region = own
    _attached = None
    _leader = 0
    memset(own, 0, sizeof(own))


def attach(str path, int number, unsigned long long now_us):
    """Makes this process write to region `number`. `now_us` is Unix time.

    Anything counted so far is carried over.
    """
    global region, _attached
    cdef int i
    assert _attached is None, "a process writes one region"
    _attached = Region(path, number)
    cdef uint64_t *mapped = (<Region> _attached).cells
    for i in range(METER_HEAD, METER_CELLS):
        if own[i]:
            kv_meter_add(mapped + i, own[i])
    # The previous process's gauges no longer apply.
    for slot in GAUGES:
        kv_meter_store(mapped + SLOTS + <int>slot, own[SLOTS + <int>slot])
    mapped[0] = MAGIC
    mapped[1] = os.getpid()
    mapped[2] = now_us
    region = mapped


def add(int slot, unsigned long long n=1):
    """Adds to a counter of this process."""
    assert 0 <= slot < HISTOGRAMS - SLOTS
    meter_add(slot, n)


def put(int slot, unsigned long long value):
    """Sets a gauge of this process."""
    assert 0 <= slot < HISTOGRAMS - SLOTS
    meter_set(slot, value)


def observe(int histogram, unsigned long long ns, unsigned long long times=1):
    """Records `times` observations of `ns` each."""
    assert 0 <= histogram < H_COUNT
    meter_observe(histogram, ns, times)


def record_leader(unsigned long long leader, unsigned long long member):
    """Records the current leader (0 if none). `member` is this member's id."""
    global _leader
    meter_set(M_HAS_LEADER, leader != 0)
    meter_set(M_IS_LEADER, leader == member)
    if leader and leader != _leader:
        meter_add(M_LEADER_CHANGES, 1)
    _leader = leader


def count_request(int kind, int code):
    """Calls meter_request. For tests."""
    meter_request(kind, code)


def count_applied(unsigned long long ns):
    """Calls meter_applied."""
    meter_applied(ns)


# --- other members --------------------------------------------------------------------------------

cdef int row_of(const uint64_t *cells, uint64_t member) noexcept:
    """Returns a member's row in a region, or the last row if it has none."""
    cdef int row
    for row in range(PEER_ROWS - 1):
        if kv_meter_load(cells + SLOTS + M_PEERS + row * PEER_SLOTS + P_MEMBER) == member:
            return row
    return PEER_ROWS - 1


def set_peers(members) -> None:
    """Assigns a row to each of these peers, and clears the rows of members that have left."""
    cdef int row, h
    cdef uint64_t *slots
    for row in range(PEER_ROWS - 1):
        slots = region + SLOTS + M_PEERS + row * PEER_SLOTS
        if slots[P_MEMBER] and slots[P_MEMBER] not in members:
            memset(slots, 0, PEER_SLOTS * 8)
            for h in range(H_PEERS + row * PEER_TIMES, H_PEERS + (row + 1) * PEER_TIMES):
                memset(region + starts[h], 0, (bounds[h] + 2) * 8)
    for member in members:
        row = row_of(region, 0)
        if row < PEER_ROWS - 1 and row_of(region, member) == PEER_ROWS - 1:
            meter_set(M_PEERS + row * PEER_SLOTS + P_MEMBER, member)


def peer_slots(unsigned long long member) -> int:
    """Returns the first slot of a peer's row. Add an offset from `PEER` to it."""
    return M_PEERS + row_of(region, member) * PEER_SLOTS


def observe_peer(unsigned long long member, str name, unsigned long long ns) -> None:
    """Records one observation in a peer's histogram."""
    meter_observe(<int> HISTOGRAM[name] + row_of(region, member) * PEER_TIMES, ns, 1)


cdef class Region:
    """Maps one process's region and reads its values."""
    cdef unsigned char[::1] view
    cdef uint64_t *cells

    def __init__(self, str path, int number):
        self.view = _map(path, number, False)
        self.cells = <uint64_t *>&self.view[0]

    @property
    def process_id(self) -> int:
        """The writer's process id, or 0 if no process has attached yet."""
        return kv_meter_load(self.cells + 1) if kv_meter_load(self.cells) == MAGIC else 0

    def peers(self) -> list:
        """Returns the ids of the peers that have a row."""
        cdef int row
        slots = [M_PEERS + row * PEER_SLOTS + P_MEMBER for row in range(PEER_ROWS - 1)]
        return [member for slot in slots if (member := self.get(slot))]

    def peer(self, unsigned long long member, str name) -> int:
        """Returns a peer's counter or gauge."""
        return self.get(M_PEERS + row_of(self.cells, member) * PEER_SLOTS + <int> PEER[name])

    def peer_histogram(self, unsigned long long member, str name) -> tuple:
        """Returns a peer's histogram, in the same form as `histogram`."""
        return self.histogram(<int> HISTOGRAM[name] + row_of(self.cells, member) * PEER_TIMES)

    def get(self, int slot) -> int:
        """Returns a counter or gauge."""
        assert 0 <= slot < HISTOGRAMS - SLOTS
        return kv_meter_load(self.cells + SLOTS + slot)

    def histogram(self, int number) -> tuple:
        """Returns (the count of each bucket including the overflow bucket, sum in nanoseconds)."""
        assert 0 <= number < H_COUNT
        cdef const uint64_t *h = self.cells + starts[number]
        cdef int i, n = bounds[number]
        counts = [kv_meter_load(h + i) for i in range(n + 1)]
        return counts, kv_meter_load(h + n + 1)
