# distutils: language = c++
"""Divides the write window and the scans among the gateways of a node. See write_shares.pyx."""

cimport cython
from libc.stdint cimport uint64_t
from libcpp.vector cimport vector

from kvnode._core.gateway.deadlines cimport Deadlines
from kvnode._core.shared.counters cimport SharedCounters


@cython.final
cdef class WriteShares:
    cdef:
        SharedCounters counters
        Deadlines deadlines
        int own  # the first slot of this gateway's record
        vector[int] others  # the same for the other gateways
        uint64_t ticket  # its place in the queue, or 0 if it is not queued

    # Returns the bytes of writes that this gateway may have open, or 0 if there is no window yet.
    cdef uint64_t window(self) noexcept
    # Returns whether a write with `scans` may start, besides this gateway's `open_scans`. If not,
    # and `open_scans` is 0, the gateway is queued.
    cdef bint claim_scans(self, int open_scans, int scans) noexcept
    # Tells the other gateways what is open. A queued gateway leaves the queue unless `is_waiting`.
    cdef int publish(self, uint64_t open_bytes, int open_scans, bint is_waiting) except -1

    cdef uint64_t read(self, int gateway, int field) noexcept
    cdef bint has_room(self, int open_scans, int scans) noexcept
    cdef void store_claim(self, uint64_t ticket, int scans) noexcept
    cdef uint64_t next_ticket(self) noexcept
