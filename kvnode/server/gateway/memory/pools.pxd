# distutils: language = c++
"""The pools from which large messages take their memory. See pools.pyx."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libcpp.map cimport map as ordered_map
from libcpp.vector cimport vector

# The number of a pool. Its oversized and medium messages have pools of their own, at its number
# plus OVERSIZED or MEDIUM.
cpdef enum PoolNumber:
    REQUESTS  # large requests that are arriving
    SORTS  # the sort entries of sorted reads
    RESPONSES  # large responses that are held whole
    CHUNKS  # the current chunks of lists and watches
    OVERSIZED
    MEDIUM = 8
    JSON_CHUNKS = 11  # each client has a copy of its own, so they would crowd out other chunks

cdef enum:
    POOLS = 12

# What one client has in the pools, in bytes.
cdef struct Holdings:
    int64_t claimed[POOLS]  # granted, or waiting in the pool's queue
    int64_t awaited[POOLS]  # the part that only the client can free, by reading or sending
    int64_t granted  # in all pools

# It starts as all zeros, and may be moved by copying.
cdef struct Reservation:
    Holdings *owner  # NULL if nothing is reserved
    int64_t size
    uint64_t ticket  # its position in the pool's queue; 0 if it has not had to wait
    uint8_t pool
    bint is_awaited

cdef struct Waiter:
    Holdings *owner
    int64_t size

cdef cppclass Pool:
    int64_t capacity
    int64_t medium_below  # the size from which a message is not medium; 0 if none is
    int64_t used
    ordered_map[uint64_t, Waiter] queue  # by ticket


cdef inline bint fits(const Pool *pool, int64_t size) noexcept:
    return pool.used == 0 or pool.used + size <= pool.capacity


@cython.final
cdef class Pools:
    cdef vector[Pool] table  # by number
    cdef readonly int64_t used_bytes  # of all pools
    cdef uint64_t last_ticket
    cdef dict callbacks  # by ticket
    cdef bint is_grant_due
    cdef public object request_turn

    cdef inline int pool_for(self, int pool, int64_t size) noexcept:
        if size < self.table[pool].medium_below:
            return pool + <int> MEDIUM
        if size > self.table[pool].capacity // 2:
            return pool % <int> OVERSIZED + <int> OVERSIZED
        return pool
    cdef inline bint has_spare(self, int pool, int64_t size) noexcept:
        return self.table[pool].queue.empty() and fits(&self.table[pool], size)

    cdef bint reserve(
        self, Reservation *reservation, Holdings *owner, int pool, int64_t size, resume=*
    ) except -1
    cdef bint is_granted(self, const Reservation *reservation) noexcept
    cdef void take(self, Reservation *reservation, Holdings *owner, int pool, int64_t size) noexcept
    cdef void resize(self, Reservation *reservation, int64_t size) noexcept
    cdef void set_awaited(self, Reservation *reservation, bint is_awaited) noexcept
    cdef void release(self, Reservation *reservation) noexcept
    cdef void add(self, int pool, int64_t size) noexcept
    cpdef bint grant_waiting(self) except -1
