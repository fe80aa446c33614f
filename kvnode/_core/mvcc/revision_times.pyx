"""Gives each revision its time, and finds the revision of a time.

A client may read the keys as they were at some time. A binary search finds that revision only if
times never decrease, but a clock can be set back, and a new leader has another clock.

The leader writes its clock into each entry, and the writer asks `intervals_next` for the revision's
time. If the clock has stepped back by at most a minute, the time stands still until the clock has
caught up. After a larger step the time follows the clock, and a new clock interval starts.

An interval covers the times from its first revision to its last, and the newest interval has no
end. A time that two intervals cover is ambiguous. Within an interval, a binary search of the
records finds the revision. Revisions without a time, which come from etcd, form intervals that
cover nothing.

A recovery or a restore raises the revision and compacts up to it. That revision has no record. It
has the keys of the one before it, so it takes that one's time, and starts the only interval.

TREE_META "eras" holds a u32 CRC-32C of the rest, then the intervals as in revision_times.pxd.
Example: the clock was set back from 13:05 to 12:05 before revision 9. The times 13:00 to 13:05 are
ambiguous:

    (2, 13:00, 13:05) (9, 12:05, 12:10)

Invariants:
1. The clock intervals depend only on the Raft log.
2. An interval counts until a compaction has passed all of it.
3. Beyond CLOCK_INTERVALS_MAX the two oldest intervals are merged. All their times are then refused
   as ambiguous.
"""

from libc.stdint cimport uint8_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp, memcpy, memmove

from kvnode._core.bytes.buf cimport kv_load_u32, kv_slice, kv_store_u32
from kvnode._core.bytes.crc32c cimport kv_crc32c, kv_crc_init
from kvnode._core.mvcc.failed_reads cimport fail_read
from kvnode._core.mvcc.invariants cimport checks_invariants, invariant
from kvnode._core.mvcc.records cimport Record, read_head
from kvnode._core.shared.codes cimport (
    CODE_OK,
    CODE_TIME_AMBIGUOUS,
    CODE_TIME_TOO_OLD,
    CODE_UNAVAILABLE,
)
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_NOT_FOUND,
    STATUS_OK,
    TREE_META,
    store_get,
    store_put,
    txn_is_open,
)

from kvnode.base.limits import CLOCK_STEP_MS_MAX

kv_crc_init()

cdef enum:
    CRC_BYTES = 4
    INTERVAL_BYTES = 24
    MERGED = 0  # in place of an interval's first revision
    NO_INTERVAL = CLOCK_INTERVALS_MAX  # in place of a position in the table
    # A finder remembers the time of every 64th revision that it has read, in 2 MiB.
    KNOWN_STRIDE = 64
    KNOWN_SLOTS = 1 << 17

cdef uint64_t step_ms_max = CLOCK_STEP_MS_MAX
cdef kv_slice NAME = kv_slice(<const uint8_t *>b"eras", 4)


# --- writing --------------------------------------------------------------------------------------

cdef uint64_t intervals_next(const ClockIntervalTable *table, uint64_t clock_ms) noexcept nogil:
    """Returns the time for the next revision, given the leader's clock."""
    cdef uint64_t last = table.intervals[table.count - 1].high_ms if table.count else 0
    cdef bint is_small_step_back = 0 < clock_ms < last and last - clock_ms <= step_ms_max
    return last if is_small_step_back else clock_ms


cdef inline bint is_compacted(
    const ClockIntervalTable *table, size_t interval, int64_t compacted
) noexcept nogil:
    return interval + 1 < table.count and <int64_t>table.intervals[interval + 1].first <= compacted


cdef void drop_oldest(ClockIntervalTable *table) noexcept nogil:
    table.count -= 1
    memmove(&table.intervals[0], &table.intervals[1], table.count * sizeof(ClockInterval))


cdef void check_intervals_kept(
    const ClockIntervalTable *old, const ClockIntervalTable *table, int64_t compacted
) noexcept nogil:
    """Checks that after one interval was added, each readable one is unchanged or was merged."""
    cdef size_t i
    cdef size_t dropped = old.count + 1 - table.count
    cdef const ClockInterval *interval
    cdef const ClockInterval *kept
    for i in range(old.count):
        if is_compacted(old, i, compacted):
            continue
        interval = &old.intervals[i]
        kept = &table.intervals[i - min(i, dropped)]
        if kept.first == MERGED:
            invariant(
                kept.low_ms <= interval.low_ms and interval.high_ms <= kept.high_ms,
                "revision_times 3",
            )
        else:
            invariant(memcmp(kept, interval, sizeof(ClockInterval)) == 0, "revision_times 2")


cdef void intervals_add(
    ClockIntervalTable *table, uint64_t revision, uint64_t time_ms, int64_t compacted
) noexcept nogil:
    """Notes the time of a new revision. Intervals that end below `compacted` may be forgotten."""
    cdef uint64_t last = table.intervals[table.count - 1].high_ms if table.count else 0
    if <int64_t>revision == compacted:  # a recovery or a restore
        table.intervals[0] = ClockInterval(first=revision, low_ms=last, high_ms=last)
        table.count = 1
        table.dirty = True
        return
    if time_ms == last:
        return
    table.dirty = True
    if 0 < last < time_ms:
        # This is the usual case: the clock has advanced, so the newest interval grows.
        table.intervals[table.count - 1].high_ms = time_ms
        return
    # A new interval starts: the clock has stepped back, or exactly one of the two times is unknown
    # (0). `old` is only for the check of the invariants.
    cdef ClockIntervalTable old = table[0]
    while is_compacted(table, 0, compacted):
        drop_oldest(table)
    if table.count == CLOCK_INTERVALS_MAX:
        # The table is full, so the two oldest intervals become one (invariant 3).
        table.intervals[1] = ClockInterval(
            first=MERGED,
            low_ms=min(table.intervals[0].low_ms, table.intervals[1].low_ms),
            high_ms=max(table.intervals[0].high_ms, table.intervals[1].high_ms),
        )
        drop_oldest(table)
    table.intervals[table.count] = ClockInterval(first=revision, low_ms=time_ms, high_ms=time_ms)
    table.count += 1
    if checks_invariants:
        check_intervals_kept(&old, table, compacted)


cdef Status intervals_load(ClockIntervalTable *table, StoreTxn txn) noexcept nogil:
    cdef kv_slice value
    cdef Status rc = store_get(txn, TREE_META, NAME, &value)
    table.count = 0
    if rc != STATUS_OK:
        return STATUS_OK if rc == STATUS_NOT_FOUND else rc
    cdef size_t n = value.n - CRC_BYTES
    if (
        value.n < CRC_BYTES
        or n > sizeof(table.intervals)
        or n % sizeof(ClockInterval)
        or kv_load_u32(value.p) != kv_crc32c(0, value.p + CRC_BYTES, n)
    ):
        return STATUS_CORRUPT
    memcpy(table.intervals, value.p + CRC_BYTES, n)
    table.count = n // sizeof(ClockInterval)
    return STATUS_OK


cdef Status intervals_store(ClockIntervalTable *table, StoreTxn txn) noexcept nogil:
    cdef uint8_t value[CRC_BYTES + CLOCK_INTERVALS_MAX * INTERVAL_BYTES]
    cdef size_t n = table.count * sizeof(ClockInterval)
    if not table.dirty:
        return STATUS_OK
    table.dirty = False
    kv_store_u32(value, kv_crc32c(0, table.intervals, n))
    memcpy(value + CRC_BYTES, table.intervals, n)
    return store_put(txn, TREE_META, NAME, kv_slice(&value[0], CRC_BYTES + n))


# --- reading --------------------------------------------------------------------------------------

cdef inline bint covers(const ClockIntervalTable *table, size_t i, uint64_t time_ms) noexcept nogil:
    cdef const ClockInterval *interval = &table.intervals[i]
    return (
        interval.high_ms != 0
        and interval.low_ms <= time_ms
        and (time_ms <= interval.high_ms or i + 1 == table.count)
    )


cdef inline uint64_t roundest(uint64_t low, uint64_t high) noexcept nogil:
    """Returns the number in (low, high] that ends with the most zero bits."""
    while high & (high - 1) > low:
        high &= high - 1
    return high


cdef Code code_of(Status rc) noexcept nogil:
    if rc == STATUS_OK:
        return CODE_OK
    if rc == STATUS_NOT_FOUND:
        return CODE_TIME_TOO_OLD
    return fail_read(rc)


def oldest_time_ms(RangeReader reader not None):
    """Returns the Unix time of the oldest revision that is readable and has a time, or 0."""
    cdef ClockIntervalTable table
    cdef Record record
    cdef uint64_t compacted = reader.heads.compacted
    assert txn_is_open(reader.txn), "refresh the reader first"
    intervals_load(&table, reader.txn)  # a failure leaves no intervals
    for interval in range(table.count):
        if table.intervals[interval].high_ms == 0 or is_compacted(&table, interval, compacted):
            continue
        if table.intervals[interval].first >= compacted:
            return table.intervals[interval].low_ms
        # The compact revision lies inside this interval, so it is the oldest readable one.
        if read_head(reader.txn, compacted, sub=0, record=&record) == STATUS_OK:
            return record.stamp.time_ms
    return 0


cdef class RevisionFinder:
    """Finds revisions by time. All its readers must belong to one cluster.

    Every search halves at the same round revisions, and a revision's time never changes. So most
    steps are remembered, and about seven records are read, however many are stored.
    """

    def __cinit__(self):
        self.known = <KnownTime *>calloc(KNOWN_SLOTS, sizeof(KnownTime))
        if self.known == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.known)

    cdef Code find(self, RangeReader reader, int64_t time_ms, int64_t *revision) noexcept nogil:
        """Sets *revision to the last one at or before a time, in the reader's snapshot."""
        cdef ClockIntervalTable table
        cdef size_t interval
        cdef size_t covering_interval = NO_INTERVAL
        if not txn_is_open(reader.txn):
            return CODE_UNAVAILABLE
        cdef Status rc = intervals_load(&table, reader.txn)
        if rc != STATUS_OK:
            return code_of(rc)
        if time_ms <= 0:
            return CODE_TIME_TOO_OLD
        # Exactly one interval must cover the time. A merged one has no order to search in.
        for interval in range(table.count):
            if is_compacted(&table, interval, reader.heads.compacted):
                continue
            if covers(&table, interval, time_ms):
                if covering_interval != NO_INTERVAL or table.intervals[interval].first == MERGED:
                    return CODE_TIME_AMBIGUOUS
                covering_interval = interval
        if covering_interval == NO_INTERVAL:
            return CODE_TIME_TOO_OLD
        # The interval's revisions end before the next interval, or with the current revision.
        cdef int64_t first = table.intervals[covering_interval].first
        cdef uint64_t last = reader.heads.revision
        if covering_interval + 1 < table.count:
            last = table.intervals[covering_interval + 1].first - 1
        revision[0] = 0
        rc = self.search(reader, time_ms, max(first, reader.heads.compacted), last, revision)
        if rc == STATUS_NOT_FOUND and revision[0] == first == reader.heads.compacted:
            return CODE_OK  # it has no record, but the interval has its time
        return code_of(rc)

    cdef Status search(
        self, RangeReader reader, uint64_t time_ms, uint64_t low, uint64_t high, int64_t *revision
    ) noexcept nogil:
        """Searches [low, high]. Returns STATUS_NOT_FOUND if the answer is not certain to be there.

        A restore or a recovery leaves no record at `low`. If the answer can only be that revision,
        it is set in spite of STATUS_NOT_FOUND.
        """
        cdef uint64_t middle, middle_ms
        # `below` is the highest revision known to be at or before the time; low - 1 means none. The
        # revisions above `high` are known to be after it.
        cdef uint64_t below = low - 1
        cdef Status rc
        while below < high:
            middle = roundest(below, high)
            rc = self.time_of(reader, middle, &middle_ms)
            if rc == STATUS_NOT_FOUND and middle == low:
                # `low` has no record. Keep it as a candidate, but raise `low`, so that the result
                # is STATUS_NOT_FOUND unless a later revision is found.
                below = low
                low += 1
            elif rc != STATUS_OK:
                return rc
            elif middle_ms <= time_ms:
                below = middle
            else:
                high = middle - 1
        revision[0] = below
        return STATUS_OK if below >= low else STATUS_NOT_FOUND

    cdef Status time_of(
        self, RangeReader reader, uint64_t revision, uint64_t *time_ms
    ) noexcept nogil:
        cdef KnownTime *known = &self.known[revision // KNOWN_STRIDE % KNOWN_SLOTS]
        cdef bint is_round = revision % KNOWN_STRIDE == 0
        cdef Record record
        if is_round and known.revision == revision:
            time_ms[0] = known.time_ms
            return STATUS_OK
        self.records_read += 1
        cdef Status rc = read_head(reader.txn, revision, sub=0, record=&record)
        if rc == STATUS_OK:
            time_ms[0] = record.stamp.time_ms
            if is_round:
                known[0] = KnownTime(revision, record.stamp.time_ms)
        return rc

    def revision_at(self, RangeReader reader not None, int64_t time_ms):
        """Returns (code, revision). For tests and benchmarks."""
        cdef int64_t revision = 0
        cdef Code code = self.find(reader, time_ms, &revision)
        return code, revision if code == CODE_OK else 0
