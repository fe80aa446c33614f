"""The rate limits of one gateway, with which an operator slows down a user or an address.

A limited client waits in a queue. It gets an error only if that is full, or a write waits too long.

A limit works like two token buckets. Each is kept as the time until which it is used up:

  - The *count bucket* (`count_until`) advances by 1 / `rate` seconds for each request.
  - The *cost bucket* (`throttled_until`) also advances for bytes and work. The cost of a read is
    known only afterwards, so it delays the requests after it. 16 KiB count as one request: at a
    rate of 10, a list of 1,600 KiB makes the next read wait for 10 s.

Suppose that this client holds a lock. Its keep-alives are never limited. If its unlock waited for
those 10 s, so would all clients that need the lock, although they have no limit. So a *small
write*, a short put or delete of single keys, has its own queue and waits only for the count
bucket. All other requests wait for both.

Invariants:
  1. The requests of a limit start in the order of their arrival, whatever their connection. But a
     small write overtakes those that wait for the cost bucket, and takes turns with those that
     don't. It never overtakes a write of its own native connection (`pipeline`). Such a client
     sends writes without waiting for responses, and relies on their order.
  2. A request whose client has given up is not charged.
  3. When a limit ends, all its requests start.
  4. A write never starts after its deadline. It is refused then, and its client may send it again.
     Otherwise a write that its client has given up could overwrite newer ones.
"""

import asyncio
import logging
import math
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import NamedTuple

from kvnode._core.shared import connection_errors
from kvnode._core.shared.refusals import report_refused_call
from kvnode.base import limits
from kvnode.base.connections.source_address import UNIX_HOST, host_of
from kvnode.base.text.log_text import log_text
from kvnode.config.node_config import Config
from kvnode.server.gateway.context.callers import Caller
from kvnode.server.gateway.context.deadlines import Deadlines
from kvnode.server.gateway.context.turns import Hook, TurnScheduler

log = logging.getLogger("gateway")

BURST_SECONDS = 0.1  # an idle client accumulates tokens for at most this long
CHECK_SECONDS = 0.1  # between two searches for requests that were given up or have expired
PAUSE_SECONDS_MIN = 0.002
# Small writes may take this share of the queues' size even if reads have filled them. etcd's Go
# client does not repeat a refused unlock, so its lock would stay held.
SMALL_WRITES_RESERVE = 1 / 8
LOGIN_PAUSE_SECONDS_MIN = 0.1  # meanwhile, the other members learn of the new token
LOGIN_PAUSE_SECONDS_MAX = 0.5  # a keep-alive may wait for the login, and a lease may have only 2 s

Label = tuple[bytes, bytes, bytes]
"""A client's user, address and name."""


class Target(NamedTuple):
    """Whom a limit applies to. One field is set."""

    user: bytes = b""
    address: bytes = b""

    def texts(self) -> dict[str, str]:
        return {name: log_text(value) for name, value in self._asdict().items() if value}


class _Held(NamedTuple):
    """A request that waits. `RateLimit.hold` describes the fields."""

    label: Label
    items: int
    size: int
    resume: Hook
    is_wanted: Callable[[], bool]
    refuse: Hook | None
    deadline: float
    arrival_number: int
    pipeline: int
    """0 unless it is a write of a native connection."""


class _Queue:
    """Requests in the order of their arrival, with their totals."""

    def __init__(self) -> None:
        self.requests: deque[_Held] = deque()
        self.memory_bytes = 0
        self.count_by_pipeline: Counter[int] = Counter()

    def add(self, held: _Held) -> None:
        self.requests.append(held)
        self.memory_bytes += held.size + limits.RATE_LIMIT_REQUEST_BYTES
        self.count_by_pipeline[held.pipeline] += 1

    def take_first(self) -> _Held:
        held = self.requests.popleft()
        self._subtract(held)
        return held

    def remove_if(self, is_over: Callable[[_Held], bool]) -> None:
        kept: deque[_Held] = deque()
        for held in self.requests:
            if is_over(held):
                self._subtract(held)
            else:
                kept.append(held)
        self.requests = kept

    def _subtract(self, held: _Held) -> None:
        self.memory_bytes -= held.size + limits.RATE_LIMIT_REQUEST_BYTES
        self.count_by_pipeline[held.pipeline] -= 1
        if not self.count_by_pipeline[held.pipeline]:
            del self.count_by_pipeline[held.pipeline]


def _address_of(caller: Caller) -> bytes:
    return (host_of(caller.peer()) or UNIX_HOST).encode()


def queue_bytes_max(config: Config) -> int:
    """Return how much memory the waiting requests of one limit may take.

    Each also keeps an HTTP/2 stream open. If they took all streams or all memory of a connection,
    its keep-alives could not pass, and the limit would end the client's leases.
    """
    for_streams = config.max_concurrent_streams // 2 * limits.RATE_LIMIT_REQUEST_BYTES
    return min(config.gateway_budget.rate_limit_queue, for_streams)


class RateLimit:
    """One limit and its queues. Call `renew` first. `on_end` is called when its time is over."""

    def __init__(
        self, turns: TurnScheduler, deadlines: Deadlines, queue_bytes_max: int, on_end: Hook
    ) -> None:
        self.deadlines = deadlines
        self.turns = turns
        self.loop = turns.loop
        self.queue_bytes_max = queue_bytes_max
        self.on_end = on_end
        self.small_writes = _Queue()
        self.others = _Queue()
        self.last_served = self.others
        self.arrival_numbers = count()
        self.refused = 0
        self.checked_at = 0.0
        self.timer: asyncio.TimerHandle | None = None

    def renew(self, rate: int, seconds: float) -> None:
        """Allow `rate` requests per second, for that long. Earlier charges are forgotten."""
        self.rate = rate
        self.count_until = self.throttled_until = self.last_login_at = self.loop.time()
        self.ends_at = self.loop.time() + seconds
        self._set_timer()

    def waiting_labels(self) -> list[Label]:
        """Return the client of each request that waits."""
        return [held.label for held in self.small_writes.requests + self.others.requests]

    def charge(self, items: int = 0, size: int = 0, work: int = 0) -> None:
        """Add a number of requests, of bytes, and of units of work to the cost bucket."""
        cost = items + size / limits.RATE_LIMIT_UNIT_BYTES + work / limits.RATE_LIMIT_UNIT_WORK
        self.throttled_until = self._advance(self.throttled_until, cost)

    def try_start(
        self, items: int, size: int, is_small_write: bool = False, pipeline: int = 0
    ) -> bool:
        """Charge a new request, or return False if it must wait.

        It also waits if a queued request is due and only the timer has not fired yet. Otherwise new
        requests could take every turn.
        """
        now = self.loop.time()
        queue = self._queue_for(is_small_write, pipeline)
        if self._due_at(queue) > now or self._maybe_next_queue(now):
            return False
        self._charge_start(queue, items, size)
        return True

    def schedule_login(self) -> float:
        """Return the seconds until a login is answered.

        Logins are spaced by the rate, but wait for neither token bucket. etcd's Go
        client logs in for each new stream, including that of its keep-alives.
        """
        now = self.loop.time()
        due = max(self.last_login_at + 1 / self.rate, now + LOGIN_PAUSE_SECONDS_MIN)
        self.last_login_at = min(due, now + LOGIN_PAUSE_SECONDS_MAX)
        return self.last_login_at - now

    def hold(
        self,
        label: Label,
        items: int,
        size: int,
        resume: Hook,
        is_wanted: Callable[[], bool],
        refuse: Hook | None = None,
        must_fit: bool = False,
        is_small_write: bool = False,
        pipeline: int = 0,
    ) -> bool:
        """Queue a request that `try_start` has turned down. Return False if the queues are full.

        items, size: the number of requests in it, which is 1 unless it is a batch, and its bytes.
        resume: is called in the request's turn, if it `is_wanted` then.
        refuse: only a write has it. It is called instead if the deadline comes first.
        must_fit: queue it even above the size limit. Refusing a message in an open stream would end
            all watches of that stream.
        pipeline: identifies its native connection, or is 0.
        """
        queue = self._queue_for(is_small_write, pipeline)
        if not (must_fit or self._has_room(queue, size)):
            self.refused += 1
            report_refused_call("the queue of its rate limit is full: see `kvnode top`")
            return False
        deadline = self.deadlines.current()
        if pipeline:
            # A sole member has no timeout, but can't see whether a native caller still waits.
            deadline = min(deadline, self.loop.time() + self.deadlines.wait_seconds_max)
        held = _Held(
            label,
            items,
            size,
            self.deadlines.keeping(resume),
            is_wanted,
            refuse,
            deadline=deadline,
            arrival_number=next(self.arrival_numbers),
            pipeline=pipeline if refuse else 0,
        )
        queue.add(held)
        if len(queue.requests) == 1:
            self._set_timer()
        return True

    def close(self) -> None:
        """Start all requests. No new one may find this limit any more."""
        if self.timer is not None:
            self.timer.cancel()
        self._start_due(math.inf)

    def _queue_for(self, is_small_write: bool, pipeline: int) -> _Queue:
        follows_write = pipeline and pipeline in self.others.count_by_pipeline
        return self.small_writes if is_small_write and not follows_write else self.others

    def _has_room(self, queue: _Queue, size: int) -> bool:
        """Return whether a request may wait. Any size fits if none waits, or it might never run."""
        reserve = SMALL_WRITES_RESERVE * self.queue_bytes_max
        if queue is self.small_writes and queue.memory_bytes < reserve:
            return True
        used = self.small_writes.memory_bytes + self.others.memory_bytes
        return not used or used + size + limits.RATE_LIMIT_REQUEST_BYTES <= self.queue_bytes_max

    def _busy_queues(self) -> list[_Queue]:
        return [queue for queue in (self.small_writes, self.others) if queue.requests]

    def _due_at(self, queue: _Queue) -> float:
        return (
            max(self.count_until, self.throttled_until)
            if queue is self.others
            else self.count_until
        )

    def _maybe_next_queue(self, now: float) -> _Queue | None:
        """Return the queue whose first request may start now (invariant 1).

        If both are due, a small write gets at least every second turn. By arrival alone, an unlock
        behind 200 cheap reads would wait for 20 s at a rate of 10.
        """
        due = [queue for queue in self._busy_queues() if self._due_at(queue) <= now]
        if self.small_writes in due and self.last_served is self.others:
            return self.small_writes
        return min(due, key=lambda queue: queue.requests[0].arrival_number, default=None)

    def _advance(self, until: float, requests: float) -> float:
        """Return the time `until`, moved on by the cost of so many requests.

        It starts at most BURST_SECONDS ago. Otherwise an idle hour would buy an hour's requests.
        """
        return max(until, self.loop.time() - BURST_SECONDS) + requests / self.rate

    def _charge_start(self, queue: _Queue, items: int, size: int) -> None:
        self.last_served = queue
        self.count_until = self._advance(self.count_until, 1)
        # Small writes don't add to the cost bucket. They don't wait for it, so at the full rate it
        # would grow as fast as it drains, and the other queue would never be due.
        if queue is self.others:
            self.charge(items, size)

    def _set_timer(self) -> None:
        now = self.loop.time()
        busy = self._busy_queues()
        due = min(now + CHECK_SECONDS, *map(self._due_at, busy)) if busy else self.ends_at
        if self.timer is not None:
            self.timer.cancel()
        self.timer = self.loop.call_later(max(due - now, PAUSE_SECONDS_MIN), self._on_timer)

    def _on_timer(self) -> None:
        now = self.loop.time()
        if now >= self.ends_at:
            self.on_end()
            return
        if now >= self.checked_at + CHECK_SECONDS:
            self.checked_at = now
            for queue in self._busy_queues():
                queue.remove_if(self._end_if_over)
        self._start_due(now)
        self._set_timer()

    def _start_due(self, now: float) -> None:
        while queue := self._maybe_next_queue(now):
            held = queue.take_first()
            if not self._end_if_over(held):
                self._charge_start(queue, held.items, held.size)
                self._call(held.resume)

    def _end_if_over(self, held: _Held) -> bool:
        """Refuse a write at its deadline. Return whether the request must leave the queue."""
        if not held.is_wanted():
            return True
        if held.refuse is None or self.loop.time() < held.deadline:
            return False
        self.refused += 1
        report_refused_call("it has waited too long for its rate limit: see `kvnode top`")
        self._call(held.refuse)
        return True

    def _call(self, hook: Hook) -> None:
        """Run a request's callback. If it fails, the requests after it must still start."""
        try:
            hook()
        except Exception as error:
            connection_errors.report(error)
        self.turns.soon()


class RateLimits:
    """The limits that are in force, by user or address.

    Each connection caches its limit, so `on_change` must make them look it up again.
    """

    def __init__(
        self, turns: TurnScheduler, deadlines: Deadlines, queue_bytes_max: int, on_change: Hook
    ) -> None:
        self.deadlines = deadlines
        self.turns = turns
        self.queue_bytes_max = queue_bytes_max
        self.on_change = on_change
        self.in_force: dict[Target, RateLimit] = {}
        turns.when_draining(self.lift_all)

    def limit_of(self, user: bytes, address: bytes) -> RateLimit | None:
        """Return a client's limit. If its user and its address have one, the lower rate applies."""
        if not self.in_force:
            return None
        matching = filter(
            None, map(self.in_force.get, (Target(address=address), Target(user=user)))
        )
        return min(matching, key=lambda limit: limit.rate, default=None)

    def has_room_for(self, target: Target) -> bool:
        return target in self.in_force or len(self.in_force) < limits.RATE_LIMITS_MAX

    def set(self, target: Target, rate: int, seconds: float) -> None:
        """Set or change a limit, if there is room for it."""
        if not self.has_room_for(target):
            return
        if target not in self.in_force:
            on_end = partial(self.lift, target)
            self.in_force[target] = RateLimit(
                self.turns, self.deadlines, self.queue_bytes_max, on_end
            )
        self.in_force[target].renew(rate, seconds)
        self.on_change()
        fields = {**target.texts(), "rate": rate, "seconds": seconds}
        log.info("a rate limit was set", extra={"fields": fields})

    def lift(self, target: Target) -> None:
        """End a limit, if there is one."""
        if limit := self.in_force.pop(target, None):
            self.on_change()
            limit.close()
            log.info("a rate limit has ended", extra={"fields": target.texts()})

    def lift_all(self) -> None:
        for target in list(self.in_force):
            self.lift(target)

    def pace_failed_login(self, caller: Caller, respond: Hook) -> None:
        """Let the refusal of a login wait for the limit of the caller's address.

        The user's limit is not charged. Anybody can claim a name, and could use up that user's rate
        with wrong passwords.
        """
        address = _address_of(caller)
        limit = self.limit_of(b"", address)
        items = limits.FAILED_LOGIN_REQUESTS
        if limit is None or limit.try_start(items, size=0):
            respond()
        elif not limit.hold((b"", address, b""), items, 0, respond, lambda: caller.open):
            self.pace_login("", caller, respond)

    def pace_login(self, user: str, caller: Caller, respond: Hook) -> None:
        """Answer a limited client's login after a short pause.

        That slows a client that logs in in a loop, but is too short to let a lease expire.
        """
        limit = self.limit_of(user.encode(), _address_of(caller))
        if limit is None:
            respond()
            return

        def respond_and_flush() -> None:
            respond()
            self.turns.soon()

        self.turns.loop.call_later(limit.schedule_login(), respond_and_flush)
