"""Decides until when a gateway may pass a request on. docs/internals/deadlines.md has the reasons.

Suppose that a delete times out on a member in a network partition, and its caller then writes new
keys through another member. If the first member passed the delete on when the network heals, those
keys would be gone. So each request gets a deadline, after which it is no longer sent.

A deadline is a time on the machine's monotonic clock, in seconds. It is one request timeout after
the gateway has read the request. Two cases need more care:

  - The gateway has not read its sockets for a while, for example because it was frozen. The callers
    behind this old input may have given up long ago. So every request counts as having waited since
    the gateway stopped reading, until the sockets are empty. With a timeout of 7 s, a request has 2
    s left after a freeze of 5 s, and none after one of 7 s.
  - A request has waited in one of the gateway's queues. If results kept arriving, the cluster is
    only busy, and the timeout counts from the last result. Otherwise the end of a burst that takes
    20 s would time out on a healthy cluster.

Those results may belong to later writes, which have overtaken the request. So the wait is capped
too (`wait_seconds_max`), unless the gateway can see that the caller still waits.

A single member has no timeout, so that its writes survive a slow disk. But if one of its gateways
stalls, clients give up there and write through the others. So a *long stall* expires all requests
that have reached the gateway, whatever their deadlines, and whether it has read them or not.
"""

cimport cython
from libc.math cimport INFINITY

from kvnode._core.shared.work cimport work_done

from kvnode._core.shared.connection_errors import log

STANDSTILL_SECONDS = 2.0  # a running gateway calls `tick` twice in this time
# An infinite timeout is replaced with these 30 years. A deadline then still tells when its request
# arrived, which a long stall needs to know.
cdef double TIMEOUT_SECONDS_MAX = 1e9

cdef enum:
    OLD_INPUT_SECONDS_MIN = 1  # the clients' kernels deliver what they hold
    OLD_INPUT_SECONDS_MAX = 10  # a saturated gateway is never idle, and must take writes again
    IDLE_ITERATIONS = 20  # of the event loop; a new connection needs a few until its first request


def wait_seconds_max(double request_seconds) -> float:
    """Returns how long later writes may overtake a write, given a cluster's request timeout.

    With the time to commit, that makes two timeouts: 11 + 3 s (docs/concepts/failed-writes.md).
    """
    return 2 * request_seconds - MARGIN_SECONDS


@cython.final
cdef class Deadlines:
    """`clock` and `call_later` are the event loop's. `timeout` is in seconds, or infinite.

    A stall of more than `stall_seconds_max` is a long one. `wait_seconds_max` holds on a single
    member too.
    """

    def __cinit__(
        self,
        clock,
        call_later,
        double timeout,
        double stall_seconds_max=INFINITY,
        double wait_seconds_max=INFINITY,
    ):
        self.wait_seconds_max = wait_seconds_max
        self.clock = clock
        self.call_later = call_later
        self.stall_seconds_max = stall_seconds_max
        self.running_at = clock()
        self.long_stall_end = -INFINITY
        self.has_delayed_input = lambda: False
        self.set_timeout(timeout)

    def attach(self, *, has_delayed_input) -> None:
        """`has_delayed_input()` says whether a socket is unread although the gateway has time."""
        self.has_delayed_input = has_delayed_input

    def set_timeout(self, double timeout) -> None:
        self.timeout = min(timeout, TIMEOUT_SECONDS_MAX)
        self.has_timeout = timeout < TIMEOUT_SECONDS_MAX

    cpdef double current(self) except? -1:
        """Returns the deadline of the request that the gateway is handling now."""
        if self.resumed is not None:
            return self.resumed
        self.tick()
        cdef double deadline = self.running_at + (self.timeout - self.old_input_age)
        if self.old_input_age > self.stall_seconds_max:
            return min(deadline, self.long_stall_end)
        return deadline

    cpdef bint has_expired(self, double deadline) except -1:
        """Returns whether a request with this deadline may no longer be passed on."""
        self.tick()
        return deadline <= self.running_at or self.has_expired_in_stall(deadline)

    cdef bint has_expired_in_stall(self, double deadline) noexcept:
        """Returns whether the last long stall has expired a request with this deadline."""
        # A deadline that is decades away belongs to a request without a timeout. `self.timeout`
        # can't tell us that, because it changes when the member gains or loses its peers.
        if deadline > self.running_at + TIMEOUT_SECONDS_MAX / 2:
            # Use the deadline that it would have in a cluster.
            deadline += self.stall_seconds_max - TIMEOUT_SECONDS_MAX
        return deadline <= self.long_stall_end

    cpdef tick(self):
        """Notices if the gateway has stalled. Call it at least once a second."""
        cdef double now = self.clock()
        cdef double stall_seconds = now - self.running_at
        if stall_seconds > <double> STANDSTILL_SECONDS:
            self.expect_old_input(age=stall_seconds)
            if stall_seconds > self.stall_seconds_max:
                self.long_stall_end = now
        self.running_at = now

    def expect_old_input(self, double age) -> None:
        """Records that the next requests may have been in the sockets for `age` seconds."""
        if age > max(self.old_input_age, min(self.timeout / 2, self.stall_seconds_max)):
            log.warning(
                "writes may time out for up to %d s: this member has not read its clients' "
                "requests for %.1f s, and can't tell new writes from those whose callers gave up",
                OLD_INPUT_SECONDS_MAX,
                age,
            )
        if not self.old_input_age:
            self.call_later(OLD_INPUT_SECONDS_MIN, self.maybe_end_old_input, work_done(), 0)
        self.old_input_age = max(self.old_input_age, age)
        self.old_input_since = self.clock()

    def maybe_end_old_input(self, work_before, int idle_iterations) -> None:
        """Stops expecting old input once the sockets are empty. Until then, it schedules itself.

        A fixed time would not do, because thousands of connections take seconds to read. Reading a
        request counts as work. So the sockets count as empty once several iterations of the event
        loop in a row have done no work.
        """
        self.tick()
        cdef double seconds = self.running_at - self.old_input_since
        cdef bint is_idle = work_done() == work_before and not self.has_delayed_input()
        idle_iterations = idle_iterations + 1 if is_idle else 0
        if self.running_at < self.old_input_since + OLD_INPUT_SECONDS_MIN:  # another stall
            self.call_later(
                OLD_INPUT_SECONDS_MIN - seconds, self.maybe_end_old_input, work_done(), 0
            )
        elif idle_iterations < IDLE_ITERATIONS and seconds < OLD_INPUT_SECONDS_MAX:
            self.call_later(0, self.maybe_end_old_input, work_done(), idle_iterations)
        else:
            self.old_input_age = 0

    def on_result(self, double now) -> None:
        """Records that the cluster has executed a write of this gateway."""
        if now - self.running_at > <double> STANDSTILL_SECONDS:
            self.tick()  # or this result would extend the deadlines that the stall has ended
        if now - self.last_result_at > self.timeout:
            self.results_since = now
        self.last_result_at = now

    def has_recent_result(self) -> bool:
        """Returns whether a result has arrived within the timeout."""
        return self.clock() - self.last_result_at <= self.timeout

    cpdef double after_wait(self, double deadline) noexcept:
        """Returns the deadline of a request that leaves a queue, given the one it entered with.

        For example, the timeout is 7 s, and a request enters at second 0. If results keep arriving
        until it leaves at second 20, its deadline becomes 27. If there are none from second 1 to
        19, it stays 7: the request has expired during that outage, and its caller may have moved
        on.
        """
        if deadline < self.results_since or self.has_expired_in_stall(deadline):
            return deadline
        return max(deadline, self.last_result_at + self.timeout)

    def keeping(self, resume):
        """Wraps a callback that continues the current request later, so that it keeps its deadline.

        Otherwise the request would count as new, however long it has waited.
        """
        deadline = self.current()
        arrival = self.arrival()

        def resume_with_deadline(*arguments):
            outer = self.resumed, self.resumed_arrival
            self.resumed, self.resumed_arrival = self.after_wait(deadline), arrival
            try:
                resume(*arguments)
            finally:
                self.resumed, self.resumed_arrival = outer

        return resume_with_deadline
