"""Runs one workload on one target.

A load must not fill its target. So it reserves a part of the free space below the quota
(loadgen/quota), renews this quota reservation as it writes, and stops when it gets no more.

The send loop has a thread of its own. The caller's thread records its samples and shows them, and a
third thread talks to the store about the quota and the login. So the loop waits for neither.
"""

import gc
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from math import inf

import numpy as np
from msgspec.structs import replace

from kvnode.base.codes import STATUS
from kvnode.base.errors import KvnodeError
from kvnode.base.limits import MIB
from kvnode.client.credentials import TOKEN_REFUSED
from kvnode.loadgen.connections import connections
from kvnode.loadgen.quota import QUOTA_PART, UNLIMITED_BYTES, QuotaShare
from kvnode.loadgen.recorder import Errors, Recorder
from kvnode.loadgen.request_plans import sources
from kvnode.loadgen.results import CLIENTS_LIMIT, INTERRUPTED, Case, Figures, Measurement
from kvnode.loadgen.sending.history import History
from kvnode.loadgen.sending.key_set import KeySet
from kvnode.loadgen.sending.requests import RequestTemplate, overhead_bytes
from kvnode.loadgen.sending.send_loop import SendLoop, clock_ns
from kvnode.loadgen.sending.tally import Tally
from kvnode.loadgen.sending.watch_stream import LoadWatchStream
from kvnode.loadgen.servers import ServerMetrics
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import Workload

INTERVAL_SECONDS = 0.25
SWITCH_SECONDS = 0.0001
"""How long another thread may keep the loop from running. Python's default is 5 ms."""
QUOTA_SECONDS = 2.0
"""The quota is read this often, and whenever the load has used 5% of the available space."""
GIVE_UP_TIMEOUTS = 3
"""A load without a duration ends if nothing succeeds for this many timeouts."""
BUSY_PART_MAX = 0.9
LATE_PART_MAX = 0.01

_TOKEN_ERRORS = {STATUS[code][1] for code in TOKEN_REFUSED}


class Observer:
    """Follows measurements, and can stop them. This one shows nothing."""

    stopped = False
    executor: Callable[[int], ThreadPoolExecutor] = ThreadPoolExecutor
    """Makes a real thread for the loop, which the standard class does not do under gevent."""

    def stop(self) -> None:
        """Ends the current measurement early, and skips the others."""
        self.stopped = True

    def on_start(self, target: str, workload: Workload, preloading: bool) -> None:
        """A measurement starts."""

    def on_leases(self, target: str, action: str, done: int, total: int) -> None:
        """The "granting" or "revoking" of leases advances. At its start, `done` is 0."""

    def on_samples(self, recorder: Recorder, samples: np.ndarray, errors: Errors) -> None:
        """The recorder has added the outcomes of an interval."""

    def on_step(self, target: str, case: Case, outcome: str) -> None:
        """A step of a sweep has ended."""


def delete_bytes(sets: Iterable[KeySet]) -> int:
    """Returns the space reserved for cleanup, because deleting a key writes a record too."""
    return sum(keys.created * overhead_bytes(keys) for keys in sets)


class LoadDriver:
    """Runs the threads of one measurement. The watches start after `revision`.

    log_in: renews the target's token.
    history: the writes to the key sets, against which responses are verified, or None.
    skipped: the number of initial requests to skip, to resume a preload.
    elapsed_ns: the time that earlier rounds have measured, from which all schedules go on.
    """

    def __init__(
        self,
        target: Target,
        workload: Workload,
        keys: Mapping[str, KeySet],
        revision: int,
        quota: QuotaShare,
        log_in: Callable[[], None],
        history: History | None,
        skipped: int = 0,
        elapsed_ns: int = 0,
    ) -> None:
        self._workload = workload
        self._sets = keys.values()
        self._quota = quota
        self._log_in = log_in
        self._patience_seconds = GIVE_UP_TIMEOUTS * target.timeout
        self._tally = Tally()
        self._history = history
        self._checked: dict[str, int] = {}
        self._recorder = Recorder(workload)
        self._token_refused = False
        self._ended = threading.Event()
        self._needed_bytes = 0
        # The quota is read again when the load reaches one of these.
        self._quota_due_bytes = 0
        self._quota_due_at = 0.0
        templates = [
            RequestTemplate(number, operation, keys[operation.keys])
            for number, operation in enumerate(workload.operations.values())
        ]
        watchers = [group for group in workload.watchers for _ in range(group.streams)]
        self._streams = [
            LoadWatchStream(
                number=len(templates),
                keys=keys[group.keys],
                watchers=group,
                revision=revision,
                tally=self._tally,
                phase=(
                    (number + 0.5) / len(watchers)
                    - elapsed_ns / 1e9 / (group.progress_every or inf)
                )
                % 1,
            )
            for number, group in enumerate(watchers)
        ]
        self._links = connections(target, workload.all_conns)
        self._loop = SendLoop(
            templates,
            sources(workload, skipped, elapsed_ns),
            links=self._links[: workload.conns],
            streams=self._streams,
            watch_links=self._links[workload.conns :],
            tally=self._tally,
            timeout_ns=int(target.timeout * 1e9),
        )

    @property
    def lacks_previous(self) -> int:
        """The revision of the last event that came without its previous value, or 0."""
        return max((stream.lacks_previous for stream in self._streams), default=0)

    @property
    def compacted(self) -> int:
        """The highest compact revision for which a watch was canceled, or 0."""
        return max((stream.compacted for stream in self._streams), default=0)

    def run(
        self, observer: Observer, needed_bytes: int = 0, servers: ServerMetrics | None = None
    ) -> Measurement:
        """Sends the load. It writes nothing if the quota has no room for `needed_bytes`.

        Errors: UnavailableError if it can't start, and those of `QuotaShare`.
        """
        self._needed_bytes = needed_bytes
        allowed = self._quota.begin(delete_bytes(self._sets), needed_bytes)
        self._allow(answered=0, room=allowed if allowed >= needed_bytes else 0)
        readings = servers.read() if servers else {}
        renewer = threading.Thread(target=self._renew_login_and_quota, daemon=True)
        renewer.start()
        switch_seconds = sys.getswitchinterval()
        cpu = time.process_time()
        sys.setswitchinterval(SWITCH_SECONDS)
        gc.freeze()  # a collection of all objects would pause the loop
        if observer.stopped:
            self._loop.stop()
        try:
            with observer.executor(1) as executor:
                sending = executor.submit(self._send)
                sending.add_done_callback(lambda _: self._ended.set())
                try:
                    self._follow(observer)
                finally:
                    self._loop.stop()
                sending.result()
            cpu = time.process_time() - cpu
            server_figures, notes = servers.since(readings) if servers else ({}, [])
        finally:
            gc.unfreeze()
            sys.setswitchinterval(switch_seconds)
            renewer.join()
            self._quota.end(delete_bytes(self._sets), has_written=self._loop.written_bytes > 0)
        measurement = self._result(cpu, observer.stopped)
        return replace(measurement, servers=server_figures, notes=measurement.notes + notes)

    def _send(self) -> None:
        workload = self._workload
        if self._history:
            self._history.begin(self._tally)
        self._loop.run(int(workload.warm_up * 1e9), int(workload.duration * 1e9), workload.total)
        if self._history:
            self._checked = self._history.finish()

    def _follow(self, observer: Observer) -> None:
        ended = False
        last_success = 0.0
        while not ended:
            ended = self._ended.wait(INTERVAL_SECONDS)
            now = clock_ns()
            seconds = (now - self._tally.start_ns) / 1e9
            if 0 < seconds < INTERVAL_SECONDS / 2 and not ended:
                continue  # such a short first interval would be a spike in the time series
            samples, errors = self._tally.take()
            recorder = self._recorder
            end_ns = self._loop.end_ns
            recorder.add(samples, errors, (end_ns - self._tally.start_ns) / 1e9)
            if now >= end_ns and recorder.series:
                recorder.add_to_last_point(samples, errors)
            elif seconds > 0:
                recorder.add_point(seconds, samples, errors)
            observer.on_samples(recorder, samples, errors)
            if any(text in _TOKEN_ERRORS for _, text in errors):
                self._token_refused = True
            if (samples["unanswered"] == 0).any() or self._workload.duration:
                last_success = seconds
            if observer.stopped or seconds > last_success + self._patience_seconds:
                self._loop.stop()

    def _renew_login_and_quota(self) -> None:
        while not self._ended.wait(INTERVAL_SECONDS / 5):
            with suppress(KvnodeError):  # the last limit stays until a member responds again
                if self._token_refused or not any(link.ready for link in self._links):
                    self._token_refused = False
                    self._log_in()
                if (
                    self._loop.written_bytes > self._quota_due_bytes
                    or time.monotonic() > self._quota_due_at
                ):
                    self._renew_reservation()

    def _renew_reservation(self) -> None:
        loop = self._loop
        answered = loop.answered_bytes
        # The store's size will show the answered writes. The reservation must still cover those in
        # flight, and those that the loop is already allowed to send.
        held = max(loop.written_bytes_max, loop.written_bytes) - answered
        room = self._quota.renew(delete_bytes(self._sets), held, self._needed_bytes - answered)
        self._allow(answered, room)
        if 0 < room < held * 3 // 4:
            self._quota_due_at = 0.0  # only the next renewal gives the difference to other runs

    def _allow(self, answered: int, room: int) -> None:
        self._loop.limit_writes(min(answered + room, self._workload.max_written or UNLIMITED_BYTES))
        self._quota_due_bytes = answered + room // 20
        self._quota_due_at = time.monotonic() + QUOTA_SECONDS

    def _result(self, cpu: float, interrupted: bool) -> Measurement:
        loop = self._loop
        workload = self._workload
        nanoseconds = max(loop.end_ns - self._tally.start_ns, 1)
        count = self._recorder.count or 1
        busy = 1 - loop.idle_ns / nanoseconds
        saturated = busy > BUSY_PART_MAX and nanoseconds > INTERVAL_SECONDS * 1e9
        late = loop.delayed > LATE_PART_MAX * count
        has_own_limit = workload.max_written != 0 and loop.written_bytes_max == workload.max_written
        reached_quota = loop.full and not has_own_limit
        figures = self._recorder.figures(nanoseconds / 1e9)
        notes = [
            *self._notes_on_limits(saturated, late, reached_quota),
            *self._notes_on_incidents(figures, interrupted),
        ]
        return Measurement(
            operations=figures,
            series=self._recorder.series,
            gaps=[(start / 1e9, length / 1e9) for start, length in loop.gaps],
            longest_gap=loop.longest_gap_ns / 1e9,
            conflicts=loop.conflicts,
            generator_cpu=cpu,
            generator_limited=saturated or late,
            reached_quota=reached_quota,
            notes=notes,
            checked=self._checked,
        )

    def _notes_on_limits(self, saturated: bool, late: bool, reached_quota: bool) -> Iterator[str]:
        """Says what has limited the load, apart from the store."""
        if saturated:
            yield (
                f"The generator was the limit: it was busy over {BUSY_PART_MAX:.0%} of the time. "
                "Give it a core of its own, or use Locust."
            )
        elif late:
            yield (
                "The generator was the limit: its own delay was most of the latency of over "
                f"{LATE_PART_MAX:.0%} of the requests."
            )
        if self._loop.queued > LATE_PART_MAX * (self._recorder.count or 1):
            yield f"Requests waited because {CLIENTS_LIMIT}. That time is part of their latency."
        if reached_quota:
            yield (
                "The load stopped early, because it had used its share of the space below "
                f"{QUOTA_PART:.0%} of the quota."
            )
        elif self._loop.full:
            mib = self._workload.max_written / MIB
            yield f"The load stopped after writing {mib:.3g} MiB, its --max-written."

    def _notes_on_incidents(self, figures: dict[str, Figures], interrupted: bool) -> Iterator[str]:
        """Says what else makes the figures less reliable."""
        lost = sorted({url for link in self._links for url in link.lost})
        if lost:
            yield (
                f"Connections to {', '.join(lost)} were lost. The longest time without a success "
                f"was {self._loop.longest_gap_ns / 1e9:.3f} s."
            )
        ended_in_warm_up = self._loop.end_ns < self._tally.start_ns
        if ended_in_warm_up and self._workload.total and not interrupted:
            yield "The load ended during its warm-up, which also counts towards a --total."
        reads = [
            figures[name]
            for name, operation in self._workload.operations.items()
            if operation.kind in ("range", "list")
        ]
        if any(read.count for read in reads) and not any(read.keys for read in reads):
            yield "No read found a key, so the figures say nothing about reading values."
        if interrupted:
            yield INTERRUPTED
