"""Decides until when a gateway may pass a request on. See deadlines.pyx."""

cimport cython

cdef enum:
    # A write that has waited is proposed at least this long before its deadline, so that it still
    # has time to commit.
    MARGIN_SECONDS = 3


@cython.final
cdef class Deadlines:
    cdef:
        object clock, call_later, has_delayed_input
        double timeout
        bint has_timeout
        double stall_seconds_max
        readonly double wait_seconds_max
        double long_stall_end  # when the gateway continued after its last long stall
        double running_at  # when the gateway was last seen running
        double old_input_age  # the requests in the sockets may be this old; 0 without old input
        double old_input_since
        double last_result_at
        double results_since  # since then, no pause between two results has exceeded the timeout
        object resumed  # the deadline of the request that `keeping` is resuming, or None
        double resumed_arrival  # when that request arrived

    cpdef double current(self) except? -1
    cdef inline double arrival(self) noexcept:
        """Returns when the current request arrived. Call `current` first."""
        if self.resumed is not None:
            return self.resumed_arrival
        # A sole member's writes survive old input, unless a long stall has expired them.
        return self.running_at - (self.old_input_age if self.has_timeout else 0)
    cpdef bint has_expired(self, double deadline) except -1
    cdef bint has_expired_in_stall(self, double deadline) noexcept
    cpdef tick(self)
    cpdef double after_wait(self, double deadline) noexcept
