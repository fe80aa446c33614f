# distutils: language = c++
"""The pools from which large messages take their memory, in the order of their arrival.

If a thousand messages each took a part of their memory, and waited for the rest, none could finish.
So a message reserves all that it needs at once. If its pool lacks room, or others wait already, the
reservation gets a ticket, and waits in the pool's queue. `grant_waiting` serves that queue from the
front. A smaller message never passes a larger one, so nobody starves.

Three slow clients with 30 MB each would then stop every value of 100 kB for an hour. So half of the
memory for requests, and for responses, is a pool for *medium* messages, which holds 16 or more.

A message that needs most of its pool would stop all later ones until the pool is nearly empty. So
one that needs more than half is *oversized*, and goes to a second pool without any capacity. An
empty pool admits any message, so oversized ones pass one at a time, and delay only each other.

Memory that exists already can't wait: `take`, `resize` and `add` charge it at once. Their callers
move bytes that another reservation has just covered, or bytes of one bounded step.

Invariants:
  1. `reserve` and `grant_waiting` never take a pool beyond its capacity, unless it was empty.
  2. A pool grants its tickets in order. So a ticket below the first in the queue has been granted.
  3. A reservation's owner outlives it.
  4. Nothing is granted before the next `grant_waiting`. So a holder may release a reservation, and
     `take` the same bytes again.
"""

from cython.operator cimport dereference
from libc.string cimport memset

cdef enum:
    MEDIUM_MESSAGES_MIN = 16


cdef class Pools:
    """The pools of a gateway, with the sizes of its GatewayBudget.

    `request_turn()` is called when `grant_waiting` has something to do.
    """

    def __cinit__(self, budget not None):
        self.table.resize(POOLS)
        for pool, capacity in (REQUESTS, budget.requests), (RESPONSES, budget.responses):
            self.table[<int> pool].capacity = capacity // 2
            self.table[<int> pool].medium_below = capacity // 2 // MEDIUM_MESSAGES_MIN
            self.table[<int> pool + <int> MEDIUM].capacity = capacity // 2
        self.table[<int> SORTS].capacity = budget.sorts
        self.table[<int> CHUNKS].capacity = budget.chunks * 2 // 3
        self.table[<int> JSON_CHUNKS].capacity = budget.chunks // 3
        self.callbacks = {}
        self.request_turn = lambda: None

    def capacities(self) -> dict:
        """Returns the capacity in bytes of each pool that has one, by its number."""
        capacities = [self.table[pool].capacity for pool in range(<int> POOLS)]
        return {pool: capacity for pool, capacity in enumerate(capacities) if capacity}

    def used(self, int pool) -> int:
        """Returns the granted bytes of the pool with this number."""
        return self.table.at(pool).used

    def waiting(self, int pool) -> int:
        """Returns the number of reservations in a pool's queue."""
        return self.table.at(pool).queue.size()

    cdef bint reserve(
        self, Reservation *reservation, Holdings *owner, int pool, int64_t size, resume=None
    ) except -1:
        """Returns whether `size` bytes are granted. If not, `resume()` follows once they are.

        A reservation that has asked already keeps its size and its position.
        """
        if reservation.owner != NULL:
            return self.is_granted(reservation)
        pool = self.pool_for(pool, size)
        if self.has_spare(pool, size):
            self.take(reservation, owner, pool, size)
            return True
        self.last_ticket += 1
        reservation[0] = Reservation(
            owner=owner, size=size, ticket=self.last_ticket, pool=pool, is_awaited=False
        )
        owner.claimed[pool] += size
        self.table[pool].queue[self.last_ticket] = Waiter(owner, size)
        if resume is not None:
            self.callbacks[self.last_ticket] = resume
        return False

    cdef bint is_granted(self, const Reservation *reservation) noexcept:
        cdef Pool *pool = &self.table[reservation.pool]
        if reservation.ticket == 0 or pool.queue.empty():
            return reservation.owner != NULL
        return reservation.ticket < dereference(pool.queue.begin()).first  # invariant 2

    cdef void take(
        self, Reservation *reservation, Holdings *owner, int pool, int64_t size
    ) noexcept:
        """Fills in an unused reservation at once. `pool` is a result of `pool_for`."""
        reservation[0] = Reservation(owner=owner, size=0, ticket=0, pool=pool, is_awaited=False)
        self.resize(reservation, size)

    cdef void resize(self, Reservation *reservation, int64_t size) noexcept:
        """Changes the size of a granted reservation at once."""
        cdef int64_t growth = size - reservation.size
        cdef Holdings *owner = reservation.owner
        reservation.size = size
        owner.claimed[reservation.pool] += growth
        owner.granted += growth
        if reservation.is_awaited:
            owner.awaited[reservation.pool] += growth
        self.add(reservation.pool, growth)

    cdef void set_awaited(self, Reservation *reservation, bint is_awaited) noexcept:
        """Records whether only its client can free a granted reservation now (`stalls`)."""
        cdef int change = <int> is_awaited - <int> reservation.is_awaited
        reservation.owner.awaited[reservation.pool] += change * reservation.size
        reservation.is_awaited = is_awaited

    cdef void release(self, Reservation *reservation) noexcept:
        """Frees a reservation, or takes it out of the queue. It may be unused."""
        if reservation.owner == NULL:
            return
        if self.is_granted(reservation):
            self.resize(reservation, 0)
        else:
            reservation.owner.claimed[reservation.pool] -= reservation.size
            self.table[reservation.pool].queue.erase(reservation.ticket)
            self.callbacks.pop(reservation.ticket, None)
            self.add(reservation.pool, 0)  # the next in the queue may fit
        memset(reservation, 0, sizeof(Reservation))

    cdef void add(self, int pool, int64_t size) noexcept:
        """Charges a pool for bytes that have no single owner, or refunds them."""
        cdef Pool *charged = &self.table[pool]
        charged.used += size
        self.used_bytes += size
        if charged.queue.empty() or self.is_grant_due:
            return
        if fits(charged, dereference(charged.queue.begin()).second.size):
            self.is_grant_due = True
            self.request_turn()

    cpdef bint grant_waiting(self) except -1:
        """Grants the reservations that fit now, and resumes them. Returns whether any did."""
        cdef Pool *pool
        cdef Waiter waiter
        cdef uint64_t ticket
        cdef bint has_granted = False
        if not self.is_grant_due:
            return False
        self.is_grant_due = False
        for number in range(<int> POOLS):
            pool = &self.table[number]
            while not pool.queue.empty():
                ticket = dereference(pool.queue.begin()).first
                waiter = pool.queue[ticket]
                if not fits(pool, waiter.size):
                    break
                pool.queue.erase(ticket)
                pool.used += waiter.size
                self.used_bytes += waiter.size
                waiter.owner.granted += waiter.size
                has_granted = True
                if (resume := self.callbacks.pop(ticket, None)) is not None:
                    resume()
        return has_granted
