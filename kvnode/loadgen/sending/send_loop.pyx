"""The loop that sends all requests of a load, over either protocol.

A *request source* is a request plan, and the clients that send its requests. Each client has at
most one request in flight. Without a rate, a client sends its next request as soon as it is free.
All times are nanoseconds of `clock_ns`. The loop runs on a thread of its own.

If a server stalls for a second, its clients send nothing meanwhile. Timing only what they send
would hide most of that wait, which is known as coordinated omission. Invariants 1 and 2 prevent
it. The results go to the tally.

Invariants:
  1. With a rate, latency counts from the planned time, however late the request is sent. A request
     that is planned after the warm-up, and never sent, is an error.
  2. A request that fails is never sent again. If it got no response, its wait is a latency.
  3. No write is sent that would take `written_bytes` above `written_bytes_max`.
"""

cimport cython
from libc.stdint cimport INT64_MAX, int64_t
from libc.stdlib cimport calloc, free
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec

from kvnode.loadgen.sending.requests cimport (
    COMPACT,
    CONFLICT,
    DONE,
    FAILED,
    NEXT_PAGE,
    NO_WORK,
    WRONG,
    LoadRequest,
    RequestTemplate,
)
from kvnode.loadgen.sending.tally cimport Tally

from collections import deque

from kvnode.base.codes import Kind
from kvnode.base.errors import UnavailableError
from kvnode.client.links.grpc_calls import MESSAGE
from kvnode.loadgen.sending.tally import IN_CONFLICT, NOT_SENT, TIMED_OUT

# Python's poll and epoll round a timeout up to milliseconds, which is more than a request takes.
cdef extern from "<poll.h>" nogil:
    """
    static int poll_ns(struct pollfd *fds, int count, long long ns) {
    #ifdef __linux__
        struct timespec timeout = {ns / 1000000000, ns % 1000000000};
        return ppoll(fds, count, &timeout, NULL);
    #else
        return poll(fds, count, ns / 1000000);
    #endif
    }
    """
    struct pollfd:
        int fd
        short events
        short revents
    enum:
        POLLIN
        POLLOUT
    int poll_ns(pollfd *fds, int count, long long ns)

cdef enum:
    MS = 1_000_000
    CHECK_NS = 50 * MS  # between checks of timeouts and connections
    GRACE_NS = 1000 * MS  # after the end, for requests that were planned before it
    GAP_NS = 500 * MS  # a time without any success that is worth reporting
    COMPACTION_TIMEOUTS = 30  # a compaction may take this many times as long as other requests
    LATENCY_STEPS = 256  # unsent requests whose waits differ by less share one sample
    RESUMED_STREAMS = 8  # so many streams test a resumption after the load
    WARM_UP_PARTS = 5  # the warm-up ends early if it uses a fifth of the allowed bytes

# The rows of a request plan, which has a column for each request: its time after the start, the
# number of its template, the number of its key, and a random number that selects its sizes.
cdef enum:
    DUE, OPERATION, KEY, RANDOM

cdef dict PATHS = {int(kind): kind.request.rpc.encode() for kind in Kind}


cpdef int64_t clock_ns() noexcept:
    """Reads the monotonic clock."""
    cdef timespec now
    clock_gettime(CLOCK_MONOTONIC, &now)
    return now.tv_sec * 1_000_000_000 + now.tv_nsec


cdef class PolledConnection:
    """The part of a connection that the loop reads. `connections` has its subclasses."""

    cdef public object calls  # GrpcCalls or NativeCalls
    cdef public tuple metadata
    cdef public list events  # of `calls`; the loop takes them
    cdef public int fd  # -1 while it is closed
    cdef public bint ready  # it accepts calls
    cdef public bint wants_write
    cdef public bint has_input  # input is waiting that `fd` does not signal
    cdef bint flush_due

    cdef int queue_flush(self, list unflushed) except -1:
        if not self.flush_due:
            self.flush_due = True
            unflushed.append(self)

    cdef int run_queued_flush(self) except -1:
        self.flush_due = False
        self.flush()

    cdef list take_events(self):
        cdef list events = self.events
        self.events = []
        return events


@cython.final
cdef class RequestSource:
    """`plans` yields int64 arrays of shape (4, n), and `rate` is per second, or 0."""

    cdef object plans
    cdef const int64_t[:, ::1] plan
    cdef Py_ssize_t at  # the column of `plan` that has the next request
    cdef double rate
    cdef int clients
    cdef object idle  # its free clients; the first has been free for the longest time

    def __init__(self, plans, rate, clients):
        self.plans = plans
        self.plan = next(plans)
        self.rate = rate
        self.clients = clients
        self.idle = deque()

    cdef int64_t peek(self, int row) except? -1:
        """Returns a field of the next request."""
        return self.plan[row, self.at]

    cdef int advance(self) except -1:
        self.at += 1
        if self.at == self.plan.shape[1]:
            self.plan = next(self.plans)
            self.at = 0


@cython.final
cdef class LoadClient(LoadRequest):
    """One simulated client, with its current operation."""

    cdef RequestSource source
    cdef int home  # the number of its usual link
    cdef PolledConnection link  # None while it is idle
    cdef int64_t deadline
    cdef int64_t idle_since
    cdef int64_t own_delay  # how long the request waited for the loop itself

    def __init__(self, RequestSource source, int home):
        self.source = source
        self.home = home

    cdef void on_due(self, int64_t planned, int64_t own_delay) noexcept:
        self.planned = planned
        self.own_delay = own_delay

    cdef void on_sent(self, PolledConnection link, int64_t now, int64_t timeout) noexcept:
        if self.step == COMPACT:
            timeout *= COMPACTION_TIMEOUTS
        self.link = link
        self.deadline = now + timeout

    cdef int become_idle(self, int64_t now) except -1:
        self.end()
        self.link = None
        self.idle_since = now
        self.source.idle.append(self)


@cython.final
cdef class SendLoop:
    """One run. Other threads may read its attributes, and call `limit_writes` and `stop`."""

    cdef list templates, sources, clients, streams, links, unflushed
    cdef int request_links  # the other links carry the watches
    cdef Tally tally
    cdef pollfd *fds
    # `unconnected_at` is when a due request last found no link, and `last_event` when a watch last
    # received events.
    cdef int64_t now, timeout, start, next_check, unconnected_at, last_event
    cdef int64_t remaining  # requests that may still be started
    cdef int in_flight, compactions  # operations in progress, and the compactions among them
    cdef bint sending, stopped
    cdef int64_t waiting_since  # for any success; 0 if no request is waiting
    cdef readonly int64_t end_ns  # no operation is planned at or after this time
    cdef readonly int64_t written_bytes_max
    # The estimated space in the store for all writes that were sent, and for those that have ended.
    cdef readonly int64_t written_bytes, answered_bytes
    cdef readonly bint full  # it stopped because of `written_bytes_max`
    # These describe the time after the warm-up.
    cdef readonly int64_t idle_ns, longest_gap_ns
    cdef readonly int64_t conflicts
    cdef readonly int64_t delayed  # requests whose latency was mostly the loop's own delay
    cdef readonly int64_t queued  # requests that had to wait for a free client
    cdef readonly list gaps  # (start, length)

    def __init__(self, templates, sources, links, streams, watch_links, tally, timeout_ns):
        cdef RequestSource source
        cdef LoadClient client
        self.templates = templates
        self.sources = sources
        self.streams = streams
        self.links = links + watch_links
        self.request_links = len(links)
        self.tally = tally
        self.timeout = timeout_ns
        self.end_ns = INT64_MAX - GRACE_NS
        self.clients = []
        self.unflushed = []
        self.gaps = []
        for source in sources:
            for _ in range(source.clients):
                client = LoadClient(source, home=len(self.clients) % self.request_links)
                self.clients.append(client)
                source.idle.append(client)
        self.fds = <pollfd *> calloc(len(self.links), sizeof(pollfd))
        if self.fds == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.fds)

    def limit_writes(self, int64_t written_bytes_max):
        """The load ends when its next write would take `written_bytes` above this limit."""
        self.written_bytes_max = written_bytes_max

    def stop(self):
        """Starts no more requests. `run` returns when those in flight have ended."""
        self.stopped = True
        self.end_early()

    def run(self, int64_t warm_up_ns, int64_t duration_ns, int64_t total):
        """Connects, sends the load and disconnects. A duration or total of 0 means no limit.

        Errors: UnavailableError if it can't connect, or can't create the watches.
        """
        try:
            self.connect()
            self.start = self.now
            self.tally.end_warm_up_by(self.start + warm_up_ns)
            if duration_ns:
                self.end_ns = min(self.end_ns, self.tally.start_ns + duration_ns)
            self.remaining = total or INT64_MAX
            self.sending = True
            while self.in_flight or self.has_more():
                self.run_turn()
            self.sending = False
            self.end_gap()
            for source in self.sources:
                self.count_unsent(source)
            self.finish_watches()
        finally:
            for link in self.links:
                link.close()

    cdef int connect(self) except -1:
        self.now = clock_ns()
        cdef int64_t deadline = self.now + self.timeout
        while not self.stopped:
            waiting = [link for link in self.links if not link.ready]
            waiting += [stream for stream in self.streams if not stream.is_current()]
            if not waiting:
                break
            if self.now > deadline:
                raise UnavailableError(f"the load can't start: {waiting[0].error or 'timed out'}")
            self.run_turn()

    cdef bint has_more(self) except -1:
        cdef RequestSource source
        if self.now < self.end_ns:
            return True
        for source in self.sources:
            if self.due(source) != INT64_MAX:
                return True
        return False

    cdef void end_early(self) noexcept:
        self.end_ns = min(self.end_ns, clock_ns())

    cdef int count_unsent(self, RequestSource source) except -1:
        """Each unsent request has waited at least until one of its clients was free."""
        cdef int64_t first
        cdef int64_t step_end
        cdef int64_t planned = self.start + source.peek(DUE)
        # A load that was cut short had no time for the requests of its last moments.
        cdef int64_t end = self.end_ns - (GRACE_NS if self.stopped or self.full else 0)
        cdef LoadClient first_free = source.idle[0]
        cdef int64_t until = min(self.now, max(end + GRACE_NS, first_free.idle_since))
        while source.rate and self.remaining and planned < end:
            # Requests with nearly the same wait share one sample, which has the longest of them.
            first = planned
            unsent = [0] * len(self.templates)
            step_end = min(end, first + 1 + max(until - first, 0) // LATENCY_STEPS)
            while self.remaining and planned < step_end:
                if planned >= self.tally.start_ns:
                    unsent[source.peek(OPERATION)] += 1
                self.remaining -= 1
                source.advance()
                planned = self.start + source.peek(DUE)
            for number, count in enumerate(unsent):
                if count:
                    self.tally.give_up(
                        number,
                        self.now,
                        until - first,
                        f"{NOT_SENT}: the load fell behind its rate",
                        count,
                    )

    cdef int finish_watches(self) except -1:
        cdef PolledConnection link
        self.last_event = self.now
        self.wait_for_watches()
        for stream in self.streams[:RESUMED_STREAMS]:
            stream.probe_resumption()
        for link in self.links:
            link.queue_flush(self.unflushed)
        self.send_due()
        self.wait_for_watches()
        for stream in self.streams:
            if stream.is_current() or not self.stopped:
                stream.finish(self.now)

    cdef int wait_for_watches(self) except -1:
        """Waits as long as events keep arriving."""
        for stream in self.streams:
            while not stream.is_current():
                if self.stopped or self.now >= self.last_event + self.timeout:
                    return 0
                self.run_turn()

    # --- waiting ----------------------------------------------------------------------------------

    cdef int run_turn(self) except -1:
        """Waits until a link has input or a request is due, and handles both."""
        cdef PolledConnection link
        cdef int i
        self.wait()
        for i in range(len(self.links)):
            link = self.links[i]
            if (self.fds[i].revents and link.fd >= 0) or link.has_input:
                link.receive()
                self.handle_events(link)
                link.queue_flush(self.unflushed)
                self.send_due()
        if self.now >= self.next_check:
            self.maintain()
        self.send_due()

    cdef int wait(self) except -1:
        cdef PolledConnection link
        cdef RequestSource source
        cdef int i
        cdef int count = len(self.links)
        cdef int64_t until = self.next_check
        cdef int64_t before = clock_ns()
        # A due request ends the wait only if a link and a client can send it. Otherwise the loop
        # would spin.
        if self.sending and self.ready_link(home=0) is not None:
            for source in self.sources:
                if source.idle:
                    until = min(until, self.due(source))
        for i in range(count):
            link = self.links[i]
            self.fds[i] = pollfd(fd=link.fd, events=POLLIN, revents=0)
            if link.wants_write:
                self.fds[i].events |= POLLOUT
            if link.has_input:
                until = 0
        with nogil:
            poll_ns(self.fds, count, max(until - before, 0))
        self.now = clock_ns()
        # Only the part of the wait between the warm-up and the end counts as idle time.
        self.idle_ns += max(min(self.now, self.end_ns) - max(before, self.tally.start_ns), 0)

    cdef int maintain(self) except -1:
        """Drops connections with an overdue request, and reopens connections and watches."""
        cdef LoadClient client
        cdef PolledConnection link
        self.next_check = self.now + CHECK_NS
        for client in self.clients:
            if client.link is not None and self.now > client.deadline:
                # The member may be frozen, which its watches can't notice by themselves.
                endpoint = client.link.endpoint
                for link in [client.link, *self.links[self.request_links:]]:
                    if link.fd >= 0 and link.endpoint == endpoint:
                        link.drop(TIMED_OUT)
                        self.handle_events(link)
        for link in self.links:
            link.maintain()
            self.handle_events(link)
        watch_links = self.links[self.request_links:]
        running = self.sending and self.now < self.end_ns
        for i, stream in enumerate(self.streams):
            link = watch_links[i % len(watch_links)]
            if link.ready and not stream.is_open:
                stream.open(link.calls.start(PATHS[Kind.WATCH], stream, None, link.metadata))
                link.queue_flush(self.unflushed)
            if stream.ask_progress(self.now, running, self.timeout):
                link.queue_flush(self.unflushed)

    # --- sending ----------------------------------------------------------------------------------

    cdef int64_t due(self, RequestSource source) noexcept:
        """Returns the planned time of the next request, or INT64_MAX if there is none."""
        cdef int64_t due = self.now
        if source.rate:
            due = self.start + source.peek(DUE)
        if due >= self.end_ns or not self.remaining or not self.may_send():
            return INT64_MAX
        return due

    cdef bint may_send(self) noexcept:
        """A load that has started its whole total may take any time to finish it."""
        if self.stopped or self.full:
            return False
        return self.now < self.end_ns + GRACE_NS or not self.remaining

    cdef PolledConnection ready_link(self, int home):
        cdef int i
        for i in range(home, home + self.request_links):
            link = <PolledConnection> self.links[i % self.request_links]
            if link.ready:
                return link
        return None

    cdef int send_due(self) except -1:
        cdef RequestSource source
        cdef PolledConnection link
        if self.sending:
            self.now = clock_ns()
            for source in self.sources:
                while self.due(source) <= self.now and source.idle:
                    if self.ready_link(home=0) is None:
                        self.waiting_since = self.waiting_since or self.now
                        self.unconnected_at = self.now
                        break
                    self.begin(source.idle.popleft(), source)
        while self.unflushed:
            link = self.unflushed.pop()
            link.run_queued_flush()
            self.handle_events(link)

    cdef int begin(self, LoadClient client, RequestSource source) except -1:
        cdef RequestTemplate template = self.templates[source.peek(OPERATION)]
        cdef int64_t planned = self.due(source)
        # Waiting for a free client or for a connection is not a delay of the loop itself.
        cdef int64_t sendable_since = max(planned, client.idle_since, self.unconnected_at)
        client.on_due(planned, own_delay=self.now - sendable_since)
        if client.idle_since > client.planned >= self.tally.start_ns:
            self.queued += 1
        client.begin(template, source.peek(KEY), source.peek(RANDOM))
        source.advance()
        self.in_flight += 1
        if client.step == COMPACT:
            # A compaction may take long, so waiting for one does not count as a gap.
            self.compactions += 1
        elif not self.waiting_since:
            self.waiting_since = self.now
        self.count_request()
        self.send(client)

    cdef void count_request(self) noexcept:
        self.remaining -= 1
        if not self.remaining:
            self.end_early()

    cdef int send(self, LoadClient client) except -1:
        cdef bytes body = client.encode()
        cdef PolledConnection link = self.ready_link(client.home)
        if client.is_write():
            if self.written_bytes + client.stored_bytes > self.written_bytes_max:
                # The write would exceed the limit, so the load ends without it (invariant 3).
                self.full = True
                self.end_early()
                return self.release(client)
            if self.written_bytes > self.written_bytes_max // WARM_UP_PARTS:
                self.tally.end_warm_up_by(self.now)
        call = None
        if link is not None:
            call = link.calls.start(PATHS[client.kind], client, body, link.metadata)
        if call is None:
            self.tally.give_up(
                client.template.number,
                self.now,
                self.now - client.planned,
                f"{NOT_SENT}: no connection",
            )
            return self.release(client)
        self.written_bytes += client.stored_bytes
        client.on_sent(link, self.now, self.timeout)
        link.queue_flush(self.unflushed)

    # --- receiving --------------------------------------------------------------------------------

    cdef int handle_events(self, PolledConnection link) except -1:
        if not link.events:
            return 0
        self.now = clock_ns()
        for waiter, status, payload in link.take_events():
            if type(waiter) is LoadClient:
                self.on_response(<LoadClient> waiter, status, payload)
            elif status == MESSAGE:
                if waiter.on_message(payload, self.now):
                    self.last_event = self.now
            else:
                waiter.on_end(payload.decode("utf-8", "replace") or "the stream ended", self.now)

    cdef int on_response(self, LoadClient client, int status, bytes payload) except -1:
        cdef int number = client.template.number
        self.answered_bytes += client.stored_bytes
        cdef int outcome = client.on_error(payload) if status else client.on_response(payload)
        cdef int64_t latency = self.now - client.planned
        if outcome == FAILED:
            text = payload.decode("utf-8", "replace") or f"status {status}"
            if text == TIMED_OUT:
                self.tally.give_up(number, self.now, latency, text)
            else:
                self.tally.fail(number, self.now, text)
        if outcome == FAILED or outcome == NO_WORK:
            return self.release(client)
        cdef bint measured = self.now >= self.tally.start_ns
        if client.step != COMPACT:
            self.end_gap()
        if outcome == WRONG:
            self.tally.report_wrong(number, client.problem)
        elif outcome == DONE or outcome == NEXT_PAGE:
            self.tally.succeed(number, self.now, latency, client.key_count)
            if measured and client.own_delay > max(<int64_t> MS, latency // 2):
                self.delayed += 1
            if outcome == NEXT_PAGE and self.now < self.end_ns and self.remaining:
                # Each page counts as a request of its own, whose latency starts now.
                client.on_due(planned=self.now, own_delay=0)
                self.count_request()
                return self.send(client)
        elif outcome != CONFLICT or self.may_send():
            # The operation continues with its next request, or retries after a conflict. It keeps
            # its planned time, so its latency covers all of its requests.
            if measured and outcome == CONFLICT:
                self.conflicts += 1
            return self.send(client)
        elif not (self.stopped or self.full):
            self.tally.give_up(number, self.now, latency, f"{IN_CONFLICT} when the load ended")
        self.release(client)
        if self.in_flight == self.compactions:
            # Only compactions are in flight, if anything, so the time from now on is not a gap.
            self.waiting_since = 0

    cdef int release(self, LoadClient client) except -1:
        self.in_flight -= 1
        if client.step == COMPACT:
            self.compactions -= 1
        client.become_idle(self.now)

    cdef int end_gap(self) except -1:
        """Records how long requests have waited without any success."""
        cdef int64_t since = max(self.waiting_since or self.now, self.tally.start_ns)
        self.longest_gap_ns = max(self.longest_gap_ns, self.now - since)
        if self.now - since >= GAP_NS:
            self.gaps.append((since - self.tally.start_ns, self.now - since))
        self.waiting_since = self.now
