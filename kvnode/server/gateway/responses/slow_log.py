"""Logs the requests that take longer than --warning-unary-request-duration, and why.

The line of a read or a write has this latency breakdown. Other requests have none.

    waiting      in this gateway: for the client to send or read, for earlier requests, for the CPU
    committing   for consensus: a leader, the WAL's disk, and the responses of a majority
    applying     for the applier, which has committed entries left
    reading      only reads: finding and sending the keys

If the write scheduler has delayed a write, `wait-reason` names the last reason.

No request carries timestamps through the other processes. Instead, `StageSampler` looks at the
commit index and the applied index while requests are open. So the breakdown is exact to about a
third of the flag's duration.

Invariant: at most LINES_MAX lines a second are written. The rest are counted.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from kvnode._core.shared.counters import APPLIED, COMMIT, SOLE, SharedCounters
from kvnode.base.codes import REQUESTS, Code, Grpc
from kvnode.base.connections.authors import ClientIdentity
from kvnode.base.system.clock import monotonic_us
from kvnode.server.gateway.grpc.connection import Http2
from kvnode.server.gateway.responses.log_fields import (
    LogFields,
    client_fields,
    key_fields,
    seconds,
)
from kvnode.server.gateway.responses.slow_requests import SlowRequests

log = logging.getLogger("gateway")

FLUSH_SECONDS = 1.0
LINES_MAX = 64
SAMPLES = 6  # within --warning-unary-request-duration
SAMPLE_US_MIN = 2000
SAMPLE_US_MAX = 100_000
SPANS_MAX = 1024

Times = tuple[int, int, int, int]
"""When a request arrived, was queued, was started and ended, in monotonic microseconds."""


class _Line(NamedTuple):
    """A line that waits for `flush`. The client's fields go between `head` and `details`."""

    head: LogFields
    client: ClientIdentity
    details: LogFields
    times: Times | None
    """None for a request that has no latency breakdown."""


class _StageSpan(NamedTuple):
    stage: str
    start_us: int
    end_us: int


class StageSampler:
    """Records whether open requests wait for consensus or for the applier. It sleeps without any.

    Any other time is spent in the gateway itself, including the time by which its timer is late.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        counters: SharedCounters,
        threshold_us: int,
        has_open: Callable[[], object],
    ) -> None:
        self.asleep = threshold_us > 0
        """While this is set, the owner calls `wake` when it has an open request."""
        self._loop = loop
        self._counters = counters
        self._has_open = has_open
        self._interval_us = min(max(threshold_us // SAMPLES, SAMPLE_US_MIN), SAMPLE_US_MAX)
        self._spans: deque[_StageSpan] = deque(maxlen=SPANS_MAX)

    def wake(self) -> None:
        self.asleep = False
        self._schedule(monotonic_us())

    def _schedule(self, now_us: int) -> None:
        commit = self._counters.get(COMMIT) & ~SOLE
        self._loop.call_later(self._interval_us / 1e6, self._sample, now_us, commit)

    def _sample(self, start_us: int, commit: int) -> None:
        """Records one interval. `commit` is the commit index at its start."""
        now_us = monotonic_us()
        # A busy applier that keeps up has applied that index by now.
        stage = "applying" if self._counters.get(APPLIED) < commit else "committing"
        # If the timer is much too late, this gateway was busy. Don't blame another process for it.
        end_us = min(now_us, start_us + 2 * self._interval_us)
        last = self._spans[-1] if self._spans else None
        if last is not None and last.stage == stage and last.end_us == start_us:
            start_us = self._spans.pop().start_us
        self._spans.append(_StageSpan(stage, start_us, end_us))
        if self._has_open():
            self._schedule(now_us)
        else:
            self.asleep = True

    def split(self, start_us: int, end_us: int) -> dict[str, int]:
        """Returns how many microseconds of this period went into committing and into applying."""
        spent = {"committing": 0, "applying": 0}
        for stage, first_us, last_us in reversed(self._spans):
            if last_us <= start_us:
                break
            spent[stage] += max(0, min(last_us, end_us) - max(first_us, start_us))
        return spent


class SlowLog:
    """`name_of` returns the name of a user's number. The owner calls `flush` once a second."""

    def __init__(
        self,
        threshold_us: int,
        requests: SlowRequests,
        http2: Http2,
        stages: StageSampler,
        name_of: Callable[[int], str],
    ) -> None:
        self._threshold_us = threshold_us
        self._requests = requests
        self._http2 = http2
        self._stages = stages
        self._name_of = name_of
        self._lines: list[_Line] = []
        self._missed = 0
        requests.allow(LINES_MAX)
        http2.set_slow(threshold_us)
        if threshold_us:
            requests.start(threshold_us, self._on_request)

    def on_native_call(
        self,
        kind: int,
        request_bytes: int,
        client: ClientIdentity,
        arrived_us: int,
        code: int,
        response_bytes: int,
    ) -> None:
        """Notes the end of a native request other than a read or write, however long it took."""
        took_us = monotonic_us() - arrived_us
        if 0 < self._threshold_us < took_us and kind in REQUESTS:
            self._add(
                REQUESTS[kind].rpc,
                took_us,
                Code(code).name,
                client,
                {"request-bytes": request_bytes, "response-bytes": response_bytes},
            )

    def _on_request(
        self,
        kind: int,
        body: bytes,
        code: int,
        response_bytes: int,
        client: ClientIdentity,
        times: Times,
        wait_reason: str,
    ) -> None:
        arrived_us, _, _, ended_us = times
        sizes = {"request-bytes": len(body), "response-bytes": response_bytes}
        reason = {"wait-reason": wait_reason} if wait_reason else {}
        self._add(
            REQUESTS[kind].rpc,
            ended_us - arrived_us,
            Code(code).name,
            client,
            key_fields(kind, body) | sizes | reason,
            times,
        )

    def _add(
        self,
        method: str,
        took_us: int,
        code: str,
        client: ClientIdentity,
        details: LogFields,
        times: Times | None = None,
    ) -> None:
        if len(self._lines) < LINES_MAX:
            head: LogFields = {"method": method, "time spent": seconds(took_us), "code": code}
            self._lines.append(_Line(head, client, details, times))
            self._requests.allow(LINES_MAX - len(self._lines))
        else:
            self._missed += 1

    def flush(self) -> None:
        """Writes the lines of the requests that have ended since the last call."""
        calls, count = self._http2.take_slow()
        for path, took_us, status, client in calls:
            self._add(path, took_us, Grpc(status).name, client, {})
        missed = self._missed + self._requests.take_missed() + count - len(calls)
        self._missed = 0
        lines, self._lines = self._lines, []
        self._requests.allow(LINES_MAX)
        for head, client, details, times in lines:
            stages = self._stage_fields(*times) if times else {}
            fields = head | client_fields(client, self._name_of) | details | stages
            log.warning("request stats", extra={"fields": fields})
        if missed:
            log.warning("more slow requests", extra={"fields": {"count": missed}})

    def check(self) -> None:
        """Asserts the invariants. For tests."""
        assert len(self._lines) + self._requests.room == LINES_MAX
        assert not (self._missed and self._requests.room), "a line was dropped despite room"

    def _stage_fields(self, arrived: int, queued: int, started: int, ended: int) -> LogFields:
        spent = self._stages.split(queued, started)
        spent = {"waiting": started - arrived - sum(spent.values()), **spent}
        if ended > started:
            spent["reading"] = ended - started
        return {
            "stage": max(spent, key=spent.__getitem__),
            **{stage: seconds(us) for stage, us in spent.items()},
        }
