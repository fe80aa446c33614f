# distutils: language = c++
"""Divides the write window and the scans among the gateways of a node. See write_shares.pyx."""

cimport cython
from libc.stdint cimport uint64_t
from libcpp.vector cimport vector

from kvnode._core.shared.counters cimport SharedCounters
from kvnode.server.gateway.context.deadlines cimport Deadlines


@cython.final
cdef class WriteShares:
    cdef:
        SharedCounters counters
        Deadlines deadlines
        int own  # the first slot of this gateway's record
        vector[int] others  # the same for the other gateways
        uint64_t position  # its place in the queue, or 0 if it is not queued

    cdef uint64_t window(self) noexcept
    cdef bint reserve_scans(self, int open_scans, int scans) noexcept
    cdef int publish(self, uint64_t open_bytes, int open_scans, bint is_waiting) except -1

    cdef uint64_t read(self, int gateway, int field) noexcept
    cdef bint has_room(self, int open_scans, int scans) noexcept
    cdef void store_reservation(self, uint64_t position, int scans) noexcept
    cdef uint64_t next_position(self) noexcept
