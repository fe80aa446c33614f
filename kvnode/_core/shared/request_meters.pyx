"""Collects the metrics of requests in private memory, and publishes them once per batch.

Timing each request would take a reading of the clock and several atomic additions in shared memory
(meters.pyx). So `meter_request` and `meter_range` only count. At the end of a batch,
`meter_applied` or `meter_ranges` records all of them with their mean duration. Each series is
looked up once, at import.

Only one thread of a process may call it.
"""

from libc.stdint cimport uint64_t
from libc.string cimport memset
from libc.time cimport time

from kvnode._core.shared.codes cimport (
    CODE_OK,
    KIND_LEASE_GRANT,
    KIND_LEASE_PURGE,
    KIND_LEASE_REVOKE,
    KIND_RANGE,
    KIND_TXN,
    KIND_TXN_BATCH,
)
from kvnode._core.shared.meters cimport Counter, Gauge, Histogram, meter_now_ns

from kvnode._core.shared import metrics
from kvnode.base.codes import REQUESTS, KindInfo

cdef enum:
    KINDS = 128
    SUCCEEDED = 0
    FAILED = 1
    NO_SERIES = -1
    SLOW_APPLY_NS = 100000000

cdef Counter TXNS = metrics.TXNS
cdef Counter RANGES = metrics.RANGES
cdef Counter LEASES_GRANTED = metrics.LEASES_GRANTED
cdef Counter LEASES_REVOKED = metrics.LEASES_REVOKED
cdef Counter SLOW_APPLIES = metrics.SLOW_APPLIES
cdef Counter FREED = metrics.FREED
cdef Gauge FREED_AT = metrics.FREED_AT
cdef Histogram APPLY_TIME = metrics.APPLY_TIME
cdef Histogram REQUEST_TIME = metrics.REQUEST_TIME
cdef Histogram RANGE_TIME = metrics.RANGE_TIME
cdef Histogram GC_TIME = metrics.GC_TIME
cdef Histogram GC_STEP_TIME = metrics.GC_STEP_TIME

# In these arrays, the last index is SUCCEEDED or FAILED.
cdef uint64_t applied[KINDS][2]  # not published yet
cdef uint64_t ranges[2]  # not published yet
cdef int apply_series[KINDS][2]
cdef int request_series[KINDS][2]  # NO_SERIES if REQUEST_TIME leaves the kind out
cdef int range_series[2]

cdef uint64_t applied_count  # the sum of `applied`
cdef uint64_t gc_since


def _find_series():
    for failed, success in enumerate(("true", "false")):
        range_series[failed] = RANGE_TIME.series(success=success)
        for kind in range(KINDS):
            op = REQUESTS.get(kind, KindInfo()).operation
            apply_series[kind][failed] = APPLY_TIME.series(version="v3", op=op, success=success)
            request_series[kind][failed] = NO_SERIES
            if op in metrics.OPERATIONS:
                request_series[kind][failed] = REQUEST_TIME.series(type=op, success=success)
        read_only = REQUEST_TIME.series(type="ReadonlyTxn", success=success)
        request_series[<int> READ_ONLY_TXN][failed] = read_only


_find_series()


cdef void meter_request(int kind, Code code) noexcept nogil:
    """Counts an executed request. meter_applied publishes the count."""
    global applied_count
    applied[kind & (KINDS - 1)][SUCCEEDED if code == CODE_OK else FAILED] += 1
    applied_count += 1


cdef void meter_forget() noexcept nogil:
    """Drops the counted requests, because they are published or their transaction was aborted."""
    global applied_count
    memset(applied, 0, sizeof(applied))
    applied_count = 0


cdef void meter_applied(uint64_t ns) noexcept nogil:
    """Publishes the requests counted since the last call, which took `ns` in total.

    They share one transaction, so each is recorded with the mean duration.
    """
    cdef uint64_t left = applied_count
    cdef int kind, failed
    if left == 0:
        return
    ns //= applied_count
    for kind in range(KINDS):
        for failed in range(2):
            if applied[kind][failed]:
                APPLY_TIME.observe(ns, applied[kind][failed], apply_series[kind][failed])
                left -= applied[kind][failed]
        if left == 0:
            break
    TXNS.add(applied[KIND_TXN][SUCCEEDED] + applied[KIND_TXN_BATCH][SUCCEEDED])
    LEASES_GRANTED.add(applied[KIND_LEASE_GRANT][SUCCEEDED])
    LEASES_REVOKED.add(applied[KIND_LEASE_REVOKE][SUCCEEDED] + applied[KIND_LEASE_PURGE][SUCCEEDED])
    if ns > SLOW_APPLY_NS:
        SLOW_APPLIES.add(applied_count)
    meter_forget()


cdef void meter_range(Code code) noexcept nogil:
    """Counts a range. meter_ranges publishes the count."""
    ranges[SUCCEEDED if code == CODE_OK else FAILED] += 1


cdef void meter_response(int kind, bint failed, uint64_t ns, uint64_t times) noexcept nogil:
    """Records `times` responses that took ns each. `failed` means that they had no outcome."""
    cdef int series = request_series[kind & (KINDS - 1)][failed]
    if series != NO_SERIES:
        REQUEST_TIME.observe(ns, times, series)


cdef void observe_ranges(bint failed, uint64_t ns, uint64_t waited_ns, uint64_t n) noexcept nogil:
    RANGES.add(n)
    RANGE_TIME.observe(ns, n, range_series[failed])
    meter_response(KIND_RANGE, failed, waited_ns, n)


cdef void meter_ranges(uint64_t ns, uint64_t waited_ns) noexcept nogil:
    """Publishes the ranges counted since the last call.

    They took `ns` in total to execute, and `waited_ns` each from their arrival.
    """
    cdef int failed
    for failed in range(2):
        if ranges[failed]:
            observe_ranges(
                failed, ns // (ranges[SUCCEEDED] + ranges[FAILED]), waited_ns, ranges[failed]
            )
    ranges[SUCCEEDED] = ranges[FAILED] = 0


cdef void meter_long_range(Code code, uint64_t ns) noexcept nogil:
    """Records a single range that took several turns."""
    observe_ranges(failed=code != CODE_OK, ns=ns, waited_ns=ns, n=1)


cdef void meter_freed(uint64_t began_ns, uint64_t records, bint more) noexcept nogil:
    """Records one step of garbage collection. `more` means that the pass is not finished."""
    global gc_since
    cdef uint64_t now = meter_now_ns()
    if gc_since == 0:
        gc_since = began_ns
    GC_STEP_TIME.observe(now - began_ns)
    FREED.add(records)
    if not more:
        GC_TIME.observe(now - gc_since)
        FREED_AT.set(<uint64_t> time(NULL))
        gc_since = 0


def count_request(int kind, Code code) -> None:
    """Calls meter_request. For tests."""
    meter_request(kind, code)


def count_applied(uint64_t ns) -> None:
    """Calls meter_applied."""
    meter_applied(ns)
