"""Decides until when a gateway may pass a request on. See deadlines.pyx."""

cimport cython


@cython.final
cdef class Deadlines:
    cdef:
        object clock, call_later
        double timeout
        double stall_seconds_max
        double expired_until  # the last long stall has ended all deadlines up to this one
        double running_at  # when the gateway was last seen running
        double backlog_age  # the requests in the sockets may be this old; 0 without a backlog
        double backlog_since
        double last_result_at
        double results_since  # since then, no pause between two results has exceeded the timeout
        object resumed  # the deadline of the request that `keeping` is resuming, or None

    cpdef double current(self) except? -1
    cpdef bint has_expired(self, double deadline) except -1
    cpdef tick(self)
    cpdef double after_wait(self, double deadline) noexcept
