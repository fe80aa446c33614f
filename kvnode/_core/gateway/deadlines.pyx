"""Decides until when a gateway may pass a request on. docs/design/deadlines.md has the reasons.

A deadline is a time on the machine's monotonic clock, in seconds. It is one request timeout after
the gateway has read the request. Two cases need more care:

  - The gateway has not read its sockets for a while, for example because it was frozen. A request
    in them may have failed long ago, so it counts as read when the gateway stopped reading.
  - A request has waited in one of the gateway's queues. If results kept arriving, the cluster is
    only busy, and the timeout counts from the last result. So a long burst is served.
"""

cimport cython

STANDSTILL_SECONDS = 2.0  # a running gateway calls `tick` twice in this time
BACKLOG_SECONDS = 1.0  # enough to read what has piled up in the sockets


@cython.final
cdef class Deadlines:
    """`clock()` returns the monotonic time. `timeout` is in seconds, and may be infinite."""

    def __cinit__(self, clock, double timeout):
        self.clock = clock
        self.timeout = timeout
        self.running_at = clock()

    def set_timeout(self, double timeout) -> None:
        self.timeout = timeout

    cpdef double current(self) except? -1:
        """Returns the deadline of the request that the gateway is handling now."""
        if self.resumed is not None:
            return self.resumed
        self.tick()
        cdef bint is_backlog = self.running_at < self.backlog_until
        return (self.backlog_since if is_backlog else self.running_at) + self.timeout

    cpdef tick(self):
        """Notices if the gateway has stood still. Call it at least once a second."""
        cdef double now = self.clock()
        if now - self.running_at > <double> STANDSTILL_SECONDS:
            self.expect_backlog(since=self.running_at)
        self.running_at = now

    def expect_backlog(self, double since) -> None:
        """Records that the next requests may have been in the sockets from `since` on."""
        self.backlog_since = since
        self.backlog_until = self.clock() + BACKLOG_SECONDS

    def on_result(self, double now) -> None:
        """Records that the cluster has executed a write of this gateway."""
        if now - self.last_result_at > self.timeout:
            self.results_since = now
        self.last_result_at = now

    def has_recent_result(self) -> bool:
        """Returns whether a result has arrived within the timeout."""
        return self.clock() - self.last_result_at <= self.timeout

    cpdef double after_wait(self, double deadline) noexcept:
        """Returns the deadline of a request that leaves a queue, given the one it entered with.

        A request that has expired during an outage stays expired when results arrive again.
        """
        if deadline < self.results_since:
            return deadline
        return max(deadline, self.last_result_at + self.timeout)

    def keeping(self, resume):
        """Wraps a callback that continues the current request later, so that it keeps its deadline.

        Otherwise the request would count as new, however long it has waited.
        """
        deadline = self.current()

        def resume_with_deadline(*arguments):
            outer, self.resumed = self.resumed, self.after_wait(deadline)
            try:
                resume(*arguments)
            finally:
                self.resumed = outer

        return resume_with_deadline
