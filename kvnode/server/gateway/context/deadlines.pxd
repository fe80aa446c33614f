"""Decides until when a gateway may pass a request on. See deadlines.pyx."""

cimport cython


@cython.final
cdef class Deadlines:
    cdef:
        object clock, call_later, has_delayed_input
        double timeout
        double stall_seconds_max
        double long_stall_end  # when the gateway continued after its last long stall
        double running_at  # when the gateway was last seen running
        double old_input_age  # the requests in the sockets may be this old; 0 without old input
        double old_input_since
        double last_result_at
        double results_since  # since then, no pause between two results has exceeded the timeout
        object resumed  # the deadline of the request that `keeping` is resuming, or None

    cpdef double current(self) except? -1
    cpdef bint has_expired(self, double deadline) except -1
    cdef bint has_expired_in_stall(self, double deadline) noexcept
    cpdef tick(self)
    cpdef double after_wait(self, double deadline) noexcept
