"""Decides until when a gateway may pass a request on. See deadlines.pyx."""

cimport cython


@cython.final
cdef class Deadlines:
    cdef:
        object clock
        double timeout
        double running_at  # when the gateway was last seen running
        double backlog_since  # the requests that are read before `backlog_until` may be this old
        double backlog_until
        double last_result_at
        double results_since  # since then, no pause between two results has exceeded the timeout
        object resumed  # the deadline of the request that `keeping` is resuming, or None

    cpdef double current(self) except? -1
    cpdef tick(self)
    cpdef double after_wait(self, double deadline) noexcept
