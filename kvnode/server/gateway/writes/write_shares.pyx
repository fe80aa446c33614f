# distutils: language = c++
"""Divides the write window and the scans among the gateways of a node.

Both limits protect the applier (write_scheduler.pyx), so they apply to the whole node. Each gateway
publishes its open writes in a record of the shared counters, which only it writes.

A gateway may always use an equal share of the write window, and also what the others leave unused.
So it waits only for its own results.

Scans need a stricter rule, because one delete may need all of them, and all the memory. A gateway
with open scans adds more only within an equal share, and otherwise waits for its own results. One
without open scans may start any write that fits. If the write doesn't fit, the gateway is queued:
it takes a queue position, and reserves those scans against all gateways that come later. For
example, A has 64 scans open, and B is queued for 40. When A's results arrive, A may start 24.

No frame tells a queued gateway that scans are free, so the caller must poll while it is queued.

Invariants:
  1. The running gateways have at most OPEN_SCANS_MAX open scans together. Each stores its
     reservation before it checks those of the others for the last time, so two can't both miss each
     other.
  2. No gateway takes the scans for which another was queued earlier.
  3. A gateway that has not published for STANDSTILL_SECONDS is ignored. There is no lock that a
     frozen or killed gateway could keep.
"""

cimport cython

from kvnode._core.shared.counters cimport WRITE_SHARES, WRITE_WINDOW, gateway_slot

from kvnode.base.limits import OPEN_SCANS_MAX
from kvnode.server.gateway.context.deadlines import STANDSTILL_SECONDS

# The slots of a record. Times are monotonic milliseconds.
cdef enum:
    VALID_UNTIL = 0
    OPEN_BYTES = 1
    # position << SCAN_BITS | scans. The scans are open if the position is 0, or else reserved.
    RESERVATION = 2
    LAST_RESULT_AT = 3

cdef enum:
    SCAN_BITS = 16
    SCAN_MASK = (1 << SCAN_BITS) - 1

cdef int scans_max = OPEN_SCANS_MAX
cdef double valid_seconds = STANDSTILL_SECONDS


cdef inline uint64_t to_ms(double seconds) noexcept:
    return <uint64_t> (1000 * seconds)


@cython.final
cdef class WriteShares:
    """The share of gateway `number`, of `gateways`."""

    def __cinit__(
        self,
        SharedCounters counters not None,
        Deadlines deadlines not None,
        int number,
        int gateways,
    ):
        self.counters = counters
        self.deadlines = deadlines
        self.own = gateway_slot(WRITE_SHARES, number)
        cdef int other
        for other in range(gateways):
            if other != number:
                self.others.push_back(gateway_slot(WRITE_SHARES, other))

    cdef uint64_t read(self, int gateway, int field) noexcept:
        """Returns a field of the record that starts at slot `gateway`, or 0 if it has expired."""
        if self.counters.load(gateway + VALID_UNTIL) < to_ms(self.deadlines.running_at):
            return 0
        return self.counters.load(gateway + field)

    cdef int publish(self, uint64_t open_bytes, int open_scans, bint is_waiting) except -1:
        """Tells the other gateways what is open.

        A queued gateway leaves the queue unless `is_waiting`.
        """
        if self.others.empty():
            return 0
        self.deadlines.tick()
        self.counters.store(self.own + OPEN_BYTES, open_bytes)
        self.counters.store(self.own + LAST_RESULT_AT, to_ms(self.deadlines.last_result_at))
        if not is_waiting:
            self.position = 0
            self.store_reservation(0, open_scans)
            return 0
        self.store_reservation(
            self.position, self.counters.load(self.own + RESERVATION) & SCAN_MASK
        )
        # Results extend the deadlines of waiting writes (deadlines.pyx). A queued gateway may get
        # no results itself, so it uses those of the gateways that it waits for.
        cdef double result_at
        for gateway in self.others:
            result_at = self.read(gateway, LAST_RESULT_AT) / 1000.0
            if result_at > self.deadlines.last_result_at:
                self.deadlines.on_result(result_at)
        return 0

    cdef uint64_t window(self) noexcept:
        """Returns the bytes of writes that this gateway may have open.

        The result is 0 if there is no window yet.
        """
        cdef uint64_t window = self.counters.load(WRITE_WINDOW)
        cdef uint64_t open_bytes, unused = window, sharers = 1
        for gateway in self.others:
            open_bytes = self.read(gateway, OPEN_BYTES)
            unused -= min(unused, open_bytes)
            sharers += open_bytes != 0
        return max(unused, window // sharers)

    cdef bint reserve_scans(self, int open_scans, int scans) noexcept:
        """Returns whether a write with `scans` may start, besides this gateway's `open_scans`.

        If not, and `open_scans` is 0, the gateway is queued.
        """
        # Without the first check, a reservation that can't succeed could make another one fail.
        if self.has_room(open_scans, scans):
            self.store_reservation(0, open_scans + scans)
            if self.has_room(open_scans, scans):
                self.position = 0
                return True
        if open_scans:
            self.store_reservation(0, open_scans)
        else:
            self.position = self.position or self.next_position()
            self.store_reservation(self.position, scans)
        return False

    cdef bint has_room(self, int open_scans, int scans) noexcept:
        cdef uint64_t reservation, position
        cdef int total = open_scans + scans, sharers = 1
        cdef bint is_earlier
        for gateway in self.others:
            reservation = self.read(gateway, RESERVATION)
            position = reservation >> SCAN_BITS
            sharers += reservation != 0
            # Two gateways can take the same queue position at the same moment.
            is_earlier = position < self.position or (
                position == self.position and gateway < self.own
            )
            # A gateway that is not queued yields to all reservations. A queued one ignores later
            # reservations, but still counts open scans, because their position is 0.
            if self.position == 0 or is_earlier:
                total += reservation & SCAN_MASK
        if open_scans and (open_scans + scans) * sharers > scans_max:
            return False
        return total <= scans_max

    cdef void store_reservation(self, uint64_t position, int scans) noexcept:
        cdef double valid_until = self.deadlines.running_at + valid_seconds
        self.counters.store(self.own + RESERVATION, position << SCAN_BITS | scans)
        self.counters.store(self.own + VALID_UNTIL, to_ms(valid_until))

    cdef uint64_t next_position(self) noexcept:
        cdef uint64_t last = 0
        for gateway in self.others:
            last = max(last, self.read(gateway, RESERVATION) >> SCAN_BITS)
        return last + 1
