"""Counters, gauges and histograms that the processes of a node share, for /metrics.

metrics.py lists them. Each process counts in its own region, and the process that serves /metrics
adds up all regions. The regions follow the shared counters in the same in-memory file
(counters.pyx). A restarted process continues where its predecessor stopped, so counters only reset
when the whole node restarts.

Layout: 64 KiB for the shared counters, then regions of REGION_CELLS u64 each. Region 0 belongs to
the supervisor, 1 to the applier, 2 to consensus, 3 to the relay, and the rest to the gateways.

    cell
      0  magic, 0x323053524554454D ("METERS02" read little-endian)
      1  process id of the writer
     16  the member id of each peer series, or 0 if it is free
     32  gauges, one cell per series
    512  counters and histograms. A histogram's series has one count per bound, one count for
         larger values, and the sum

For example, the region of process 1234 starts with: 4d 45 54 45 52 53 30 32 d2 04 00 ...

Invariants:
  1. One process writes a region; its threads add atomically.
  2. Until `attach`, values go into private memory, so any code may count at any time.
  3. Counting allocates nothing and takes no lock.
  4. A meter gets its cells when it is created. All processes import the same table, so they agree
     on the layout, and no compiled code depends on it.
"""

import mmap
import os

cimport cython
from libc.stdint cimport uint64_t
from libc.string cimport memset
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec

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
    BASE_BYTES = 65536  # a mapping starts at a page, and pages have up to 64 KiB
    MAGIC_AT = 0
    PROCESS_ID_AT = 1
    PEERS_AT = 16
    PEER_SERIES = 16  # peers without a series of their own share the last one
    GAUGES_AT = 32
    TOTALS_AT = 512
    REGION_CELLS = 8192  # 64 KiB too

cdef uint64_t MAGIC = 0x323053524554454D

cdef uint64_t private[REGION_CELLS]
cdef uint64_t *own = private
cdef Region attached = None  # keeps `own` mapped
cdef size_t gauges_end = GAUGES_AT
cdef size_t totals_end = TOTALS_AT

SUPERVISOR, APPLIER, CONSENSUS, RELAY, GATEWAY = range(5)
"""Numbers of regions; gateway N is GATEWAY + N."""

NO_PEER = PEER_SERIES - 1
"""The peer series that is never reported."""

TABLE = []
"""Every metric, in the order of creation."""


cdef uint64_t meter_now_ns() noexcept nogil:
    cdef timespec t
    clock_gettime(CLOCK_MONOTONIC, &t)
    return <uint64_t>t.tv_sec * 1000000000 + <uint64_t>t.tv_nsec


# --- metrics --------------------------------------------------------------------------------------

cdef class Metric:
    """A metric whose values are computed for each scrape. `kind` is its type in Prometheus."""

    def __init__(self, str kind, str name, str help):
        self.kind = kind
        self.name = name
        self.help = help
        TABLE.append(self)


cdef class Meter(Metric):
    """A metric whose values are counted in the regions, as whole numbers.

    By default it has one series. These arguments give it several:
      labels        one for each dictionary
      peer_label    one for each peer, whose id goes into this label
      series_count  this many, which server/gateway/http/metrics labels itself

    /metrics divides the values by `unit`.
    """

    def __init__(
        self,
        str kind,
        str name,
        str help,
        size_t width,
        labels,
        str peer_label,
        double unit,
        size_t series_count,
    ):
        global gauges_end, totals_end
        Metric.__init__(self, kind, name, help)
        self.labels = tuple(labels)
        self.peer_label = peer_label
        self.unit = unit
        self.width = width
        self.series_count = PEER_SERIES if peer_label else len(self.labels) or series_count
        # Gauges have their own part of a region, which `attach` clears when a process restarts.
        if isinstance(self, Gauge):
            self.first_cell = gauges_end
            gauges_end += width * self.series_count
        else:
            self.first_cell = totals_end
            totals_end += width * self.series_count
        assert gauges_end <= TOTALS_AT and totals_end <= REGION_CELLS, "enlarge the regions"

    def series(self, **labels) -> int:
        """Returns the number of the series with these labels. Raises ValueError."""
        return self.labels.index(labels)


cdef inline uint64_t *cells_of(Meter meter, uint64_t *region, size_t series) except NULL nogil:
    if series >= meter.series_count:
        with gil:
            raise IndexError(f"{meter.name} has no series {series}")
    return region + meter.first_cell + series * meter.width


@cython.final
cdef class Counter(Meter):
    """A total that survives the restart of a process."""

    def __init__(
        self,
        str name,
        str help,
        *,
        labels=(),
        str peer_label="",
        double unit=1,
        str kind="counter",
        size_t series_count=1,
    ):
        Meter.__init__(
            self,
            kind,
            name,
            help,
            width=1,
            labels=labels,
            peer_label=peer_label,
            unit=unit,
            series_count=series_count,
        )

    cpdef void add(self, uint64_t n=1, size_t series=0) noexcept nogil:
        kv_meter_add(cells_of(self, own, series), n)


@cython.final
cdef class Gauge(Meter):
    """A current value. It is 0 again after the restart of its process."""

    def __init__(self, str name, str help, *, labels=(), str peer_label="", double unit=1):
        Meter.__init__(
            self,
            "gauge",
            name,
            help,
            width=1,
            labels=labels,
            peer_label=peer_label,
            unit=unit,
            series_count=1,
        )

    cpdef void set(self, uint64_t value, size_t series=0) noexcept nogil:
        kv_meter_store(cells_of(self, own, series), value)


@cython.final
cdef class Histogram(Meter):
    """A distribution with rising upper `bounds`.

    They are in the unit of /metrics. By default that is seconds, and values are nanoseconds.
    """

    def __init__(
        self,
        str name,
        str help,
        bounds,
        *,
        labels=(),
        str peer_label="",
        double unit=1e9,
        size_t series_count=1,
    ):
        assert len(bounds) <= BOUNDS_MAX
        # A series has a cell for each bound, one for larger values, and one for the sum.
        Meter.__init__(
            self, "histogram", name, help, len(bounds) + 2, labels, peer_label, unit, series_count
        )
        for i, bound in enumerate(bounds):
            self.limits[i] = round(bound * unit)

    @property
    def bounds(self) -> list:
        """The upper bounds, in the unit of /metrics."""
        return [self.limits[i] / self.unit for i in range(self.width - 2)]

    cpdef void observe(self, uint64_t value, uint64_t times=1, size_t series=0) noexcept nogil:
        """Records `times` observations of `value` each."""
        cdef uint64_t *cells = cells_of(self, own, series)
        cdef size_t i = 0
        while i < self.width - 2 and value > self.limits[i]:
            i += 1
        kv_meter_add(cells + i, times)
        kv_meter_add(cells + self.width - 1, value * times)


# --- peers ----------------------------------------------------------------------------------------

def peer_series(uint64_t member) -> int:
    """Returns a peer's series in all meters that have a `peer_label`, or else NO_PEER."""
    for series in range(NO_PEER):
        if own[PEERS_AT + series] == member:
            return series
    return NO_PEER


def set_peers(members) -> None:
    """Gives each of these peers a series, and clears those of members that have left."""
    cdef Meter meter
    for series in range(NO_PEER):
        if own[PEERS_AT + series] and own[PEERS_AT + series] not in members:
            kv_meter_store(own + PEERS_AT + <size_t> series, 0)
            for meter in [row for row in TABLE if isinstance(row, Meter) and row.peer_label]:
                memset(cells_of(meter, own, series), 0, meter.width * 8)
    for member in members:
        free = peer_series(0)  # a free series has the member id 0
        if peer_series(member) == NO_PEER and free != NO_PEER:
            kv_meter_store(own + PEERS_AT + <size_t> free, member)


# --- regions --------------------------------------------------------------------------------------

def _map(str path, int number, bint create):
    fd = os.dup(int(path[3:])) if path.startswith("fd:") else os.open(path, os.O_RDWR)
    try:
        size = BASE_BYTES + (number + 1) * REGION_CELLS * 8
        if create and os.fstat(fd).st_size < size:
            os.ftruncate(fd, size)
        return mmap.mmap(fd, REGION_CELLS * 8, offset=BASE_BYTES + number * REGION_CELLS * 8)
    finally:
        os.close(fd)


def create(str path, int gateways) -> None:
    """Extends the file at `path` to hold all regions. The supervisor calls this once."""
    _map(path, GATEWAY + gateways - 1, create=True).close()


def attach(str path, int number) -> None:
    """Makes this process count in region `number`. No other thread may be counting."""
    global own, attached
    attached = Region(path, number)
    own = attached.cells
    memset(own + GAUGES_AT, 0, (TOTALS_AT - GAUGES_AT) * 8)
    own[MAGIC_AT] = MAGIC
    own[PROCESS_ID_AT] = os.getpid()


cdef class Region:
    """Maps one process's region and reads its values."""
    cdef unsigned char[::1] view
    cdef uint64_t *cells

    def __init__(self, str path, int number):
        self.view = _map(path, number, create=False)
        self.cells = <uint64_t *>&self.view[0]

    @property
    def process_id(self) -> int:
        """The writer's process id, or 0 if no process has attached yet."""
        if kv_meter_load(self.cells + MAGIC_AT) != MAGIC:
            return 0
        return kv_meter_load(self.cells + PROCESS_ID_AT)

    def peers(self) -> dict:
        """Returns the series of each peer that has one, by member id."""
        members = [kv_meter_load(self.cells + PEERS_AT + i) for i in range(PEER_SERIES - 1)]
        return {member: series for series, member in enumerate(members) if member}

    def read(self, Meter meter not None, size_t series=0) -> list:
        """Returns the cells of a series: one value, or a histogram's counts and then its sum."""
        cdef const uint64_t *cells = cells_of(meter, self.cells, series)
        return [kv_meter_load(cells + i) for i in range(meter.width)]

    def read_used(self, Meter meter not None) -> dict:
        """Returns the cells of each series in which any is not 0, by its number."""
        cdef const uint64_t *cells
        cdef size_t series, i
        used = {}
        for series in range(meter.series_count):
            cells = cells_of(meter, self.cells, series)
            for i in range(meter.width):
                if kv_meter_load(cells + i):
                    used[series] = self.read(meter, series)
                    break
        return used
