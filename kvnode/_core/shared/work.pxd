"""Declarations of work.pyx."""

from libc.stdint cimport UINT64_MAX, uint64_t

cdef enum:
    WORK_STEP = 1
    WORK_LOOKUP = 3
    BYTES_PER_WORK = 512  # read from the store, or written into a response
    DECODED_PER_WORK = 16  # bytes of a request
    WORK_REQUEST = 8  # passing a request on, or refusing it
    WORK_PYTHON = 256  # a call into a Python handler

    STEP_WORK = 10_000  # a long request pauses after this much
    CLIENT_WORK = 65_536  # a client's share of a turn
    QUEUE_WORK = 131_072  # the share of all clients in one queue

cdef void count_work(uint64_t units) noexcept nogil
cpdef uint64_t work_done() noexcept nogil
cpdef uint64_t work_clock() noexcept nogil
cdef bint work_clock_reached(uint64_t until) noexcept nogil


cdef inline uint64_t work_clock_after(uint64_t work_max) noexcept nogil:
    """Returns when a step of `work_max` ends that starts now. With 0 it never ends."""
    return work_clock() + work_max if work_max else UINT64_MAX


cdef inline uint64_t real_time_units() noexcept nogil:
    """Returns the work clock without the counted work. Only differences mean something."""
    return work_clock() - work_done()
