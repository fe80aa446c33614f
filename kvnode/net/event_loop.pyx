"""The event loop of consensus and the applier. `server/loop.Loop` documents its invariants.

Each turn waits for descriptors, and then runs their callbacks, the due timers, and the `at_end`
callbacks, which send the turn's output as one batch. The loop is compiled because in Python, a turn
would cost more than the request that it handles.

A ZeroMQ socket can hold messages although its descriptor is not readable. So such sockets are added
as an event source, which the loop asks for pending input before it sleeps.
"""

from cpython.exc cimport PyErr_CheckSignals
from libc.errno cimport EINTR, errno
from libc.math cimport ceil

from kvnode._core.shared.meters cimport meter_now_ns
from kvnode.net.sockets cimport EVENTS, epoll_event, epoll_wait

import heapq
import select


cdef double seconds_now() noexcept nogil:
    return <double> meter_now_ns() * 1e-9


cdef class Poller:
    """Combines many descriptors into one epoll descriptor."""

    def __cinit__(self):
        self.poll = select.epoll()
        self.poll_fd = self.poll.fileno()

    def fileno(self) -> int:
        """Returns the epoll descriptor."""
        return self.poll_fd

    def pending(self) -> bool:
        """Returns whether there is input that the descriptor does not signal."""
        return self.has_pending()

    cdef bint has_pending(self) except -1:
        return False


cdef class EventLoop(Poller):
    """Runs until `stop`. Times are monotonic seconds."""

    cdef dict callbacks  # by descriptor
    cdef tuple sources  # immutable, because callbacks add and remove sources
    cdef list timers  # a heap of (time, number, callback)
    cdef unsigned long long timer_count  # orders timers that have the same time
    cdef list end_callbacks, idle_work
    cdef bint idle_wanted, stopped
    cdef double turn_by  # the deadline for the next turn, or 0
    cdef readonly double now  # when this turn started

    def __init__(self):
        self.callbacks = {}
        self.sources = ()
        self.timers = []
        self.end_callbacks = []
        self.idle_work = []
        self.now = seconds_now()

    def clock_us(self) -> int:
        """Reads the monotonic clock in microseconds. Unlike `now`, it advances during a turn."""
        return meter_now_ns() // 1000

    def add(self, int fd, callback) -> None:
        """Calls `callback` whenever `fd` is readable."""
        self.callbacks[fd] = callback
        self.poll.register(fd, select.EPOLLIN)

    def add_source(self, Poller source not None, callback) -> None:
        """Calls `callback` whenever the source is readable or has pending input."""
        self.sources += (source,)
        self.add(source.poll_fd, callback)

    def remove(self, int fd) -> None:
        """Stops watching a descriptor. Call this before closing it."""
        del self.callbacks[fd]
        self.sources = tuple([source for source in self.sources if source.fileno() != fd])
        self.poll.unregister(fd)

    def at_end(self, callback) -> None:
        """Calls `callback` at the end of every turn."""
        self.end_callbacks.append(callback)

    def on_idle(self, work) -> None:
        """Calls `work` in turns without a ready descriptor, until it returns False."""
        self.idle_work.append(work)
        self.idle_wanted = True

    def want_idle(self) -> None:
        """Resumes the idle work."""
        self.idle_wanted = True

    def after(self, double seconds, callback) -> None:
        """Calls `callback` once, `seconds` from now."""
        self.timer_count += 1
        heapq.heappush(self.timers, (seconds_now() + seconds, self.timer_count, callback))

    def turn_within(self, double seconds) -> None:
        """Starts the next turn within `seconds`. Unlike timers, repeated calls do not add up."""
        cdef double by = seconds_now() + seconds
        if not self.turn_by or by < self.turn_by:
            self.turn_by = by

    def stop(self) -> None:
        """Makes `run` return. No further callback runs."""
        self.stopped = True

    cdef double timeout(self) except -2:
        """Returns how many seconds the next turn may wait, or -1 for no limit."""
        cdef double until = self.turn_by, first
        if self.idle_wanted:
            return 0
        for source in self.sources:
            if (<Poller> source).has_pending():
                return 0
        if self.timers:
            first = self.timers[0][0]
            if not until or first < until:
                until = first
        return max(0, until - seconds_now()) if until else -1

    cdef list wait(self, double seconds):
        """Waits up to `seconds` and returns the ready descriptors."""
        cdef epoll_event events[EVENTS]
        cdef int i, n
        cdef int ms = -1 if seconds < 0 else <int> ceil(seconds * 1000)
        with nogil:
            n = epoll_wait(self.poll_fd, events, EVENTS, ms)
        if n < 0:
            if errno != EINTR:
                raise OSError(errno, "epoll_wait")
            PyErr_CheckSignals()
        return [events[i].data.fd for i in range(n)]

    cdef call(self, callback):
        """Runs a callback, unless an earlier one has stopped the loop and closed what it needs."""
        return None if self.stopped else callback()

    def run(self) -> None:
        """Runs turns until `stop` is called."""
        cdef Poller source
        while not self.stopped:
            ready = self.wait(self.timeout())
            self.now = seconds_now()
            self.turn_by = 0
            for fd in ready:
                if (callback := self.callbacks.get(fd)) is not None:
                    self.call(callback)
            # A source may have input that its descriptor does not signal. The loop skips those
            # whose callback has run above, and those that an earlier callback has removed.
            for source in self.sources:
                if self.stopped:
                    return
                if source.poll_fd not in ready and source in self.sources and source.has_pending():
                    self.callbacks[source.poll_fd]()
            while not self.stopped and self.timers and <double> self.timers[0][0] <= self.now:
                heapq.heappop(self.timers)[2]()
            for callback in self.end_callbacks:
                self.call(callback)
            if self.idle_wanted and not ready:
                # Idle work returns True while it has more to do. The next turn then does not sleep.
                self.idle_wanted = False
                for work in self.idle_work:
                    if self.call(work):
                        self.idle_wanted = True
