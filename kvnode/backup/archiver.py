"""The archiver: keeps a cluster's snapshots and changes in an archive. Caller: cli/commands/backup.

It runs three loops. None waits for another's slow work, and each tries again after a failure:

    _keep_following    runs one capture after another, each from where the archive ends
    _keep_snapshots    checks that the newest state can be restored, and takes snapshots
    _keep_tidy         merges and prunes

Invariants:
  1. A snapshot joins a timeline only after a later probe has been stored there. So it is of the
     same cluster, and the changes reach it.
  2. The lag is the age of the newest stored probe to which a snapshot and changes lead.
  3. Only the event loop changes the archiver's fields. Threads do the calls that block.
"""

from __future__ import annotations

import asyncio
import gc
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import NoReturn

import prometheus_client
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from kvnode.backup import capture, snapshot_backup
from kvnode.backup.capture import ChangeCapture, RevisionProbe, WatchClient
from kvnode.backup.clocks import ClockReadings, now_ms, storage_ms
from kvnode.backup.files.archive import Archive, Backup, PlainTextError
from kvnode.backup.files.changes import cluster_of, list_runs, list_timelines
from kvnode.backup.files.merged_files import HOUR_MS, merge, remove_merged
from kvnode.backup.restore.periods import snapshots_of
from kvnode.backup.retention import expire
from kvnode.backup.timeline_choice import TimelineChooser
from kvnode.base.backoff import Backoff
from kvnode.base.errors import CompactedError, KvnodeError, StoreReplacedError, UnavailableError
from kvnode.base.system import malloc
from kvnode.base.system.clock import random_fraction
from kvnode.client.client import Client
from kvnode.client.concurrency.threads import in_thread

SNAPSHOT_SECONDS = 86_400.0
CHECK_SECONDS = 5.0
"""How often the archiver checks the users, and that its newest files are still there."""
FULL_CHECK_EVERY = 60
"""One in so many checks lists all files since the newest snapshot."""
TIDY_SECONDS = 3600.0
RETRY_SECONDS_MAX = 600.0


class Archiver:
    """Archives one cluster.

    connect_watch, connect: return a new client. The argument grows after each failure, and says
        which endpoint to try first.
    every: the seconds between snapshots. 0 means a day, or `keep` if that is shorter.
    keep: the seconds for which every time stays restorable. 0 means for ever.
    """

    def __init__(
        self,
        archive: Archive,
        connect_watch: Callable[[int], WatchClient],
        connect: Callable[[int], Client],
        log: Callable[[str], None],
        every: float = 0,
        keep: float = 0,
    ) -> None:
        self.losses = 0  # how often files have disappeared
        self._archive = archive
        self._connect_watch = connect_watch
        self._connect = connect
        self._log = log
        self._every = every or min(SNAPSHOT_SECONDS, keep or SNAPSHOT_SECONDS)
        self._keep = keep
        self._chooser = TimelineChooser(archive)
        self._unknown_leases: set[int] = set()
        self._capture: ChangeCapture | None = None
        self._timeline = ""
        # The newest probe that `_timeline` has reached.
        self._stored_probe = RevisionProbe(
            cluster=0, revision=0, monotonic=0.0, own_ms=0, node_ms=0
        )
        self._advanced = asyncio.Event()  # set whenever `_stored_probe` changes
        self._snapshot: Backup | None = None  # the newest one, if the changes continue it
        self._checked_revision = 0  # the last check found the changes up to here
        self._safe_at = time.monotonic()  # all writes before this moment can be restored

    def lag(self) -> float:
        """Returns the seconds of writes that would be lost if the cluster were lost now."""
        return time.monotonic() - self._safe_at

    async def run(self) -> NoReturn:
        """Archives until it is cancelled. It logs failures. Errors: PlainTextError."""
        loops = [
            asyncio.create_task(loop())
            for loop in (self._keep_following, self._keep_snapshots, self._keep_tidy)
        ]
        try:
            done, _ = await asyncio.wait(loops, return_when=asyncio.FIRST_COMPLETED)
            raise AssertionError(done.pop().result())
        finally:
            for loop in loops:
                loop.cancel()
            await asyncio.gather(*loops, return_exceptions=True)

    async def _wait_until(self, done: Callable[[], object], seconds: float | None = None) -> None:
        """Waits for a condition on `_timeline` or `_stored_probe`, for at most `seconds`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not done():
                    self._advanced.clear()
                    await self._advanced.wait()

    async def _sleep_within_timeline(self, seconds: float) -> None:
        """Sleeps, but only until another timeline begins."""
        timeline = self._timeline
        await self._wait_until(lambda: self._timeline != timeline, seconds)

    # --- changes ----------------------------------------------------------------------------------

    async def _keep_following(self) -> None:
        backoff = Backoff(capture.TICK_SECONDS / 4, capture.TICK_SECONDS * 2.5)
        failures = 0
        for attempt in count():
            stored = self._stored_probe
            try:
                if not self._timeline:
                    await in_thread(self._archive.refuse_plain_text)
                async with self._connect_watch(attempt) as client:
                    await self._follow(client, failures)
            except PlainTextError:
                raise
            except (KvnodeError, OSError) as error:
                self._log(f"the watch has ended: {str(error) or 'no member responds'}")
            _free_closed_clients()
            failures = failures + 1 if stored == self._stored_probe else 0
            if failures:
                await asyncio.sleep(backoff.pause(failures - 1, random_fraction()))

    async def _follow(self, client: WatchClient, failures: int) -> None:
        """Runs one capture. Errors: the client's, the storage's."""
        now = await client.probe()
        tail = await in_thread(partial(self._chooser.find_tail, f"{now.cluster:x}", now.revision))
        self._archive.refuse_plain_text_after(tail.name)
        if tail.is_stored and not self._timeline:  # A restart must not hide the lag.
            tail_age_seconds = (now.time_ms - tail.end_ms) / 1000
            self._safe_at = min(self._safe_at, now.monotonic - tail_age_seconds)
        # A slow link may need longer for one message, so each failure doubles the timeout.
        stall_timeout = Backoff(capture.STALL_SECONDS, 32 * capture.STALL_SECONDS)
        current = ChangeCapture(
            client,
            self._archive,
            tail,
            start=now,
            chooser=self._chooser,
            unknown_leases=self._unknown_leases,
            on_stored=self._on_stored,
            log=self._log,
            stall_seconds=stall_timeout.limit(failures),
        )
        self._capture = current
        try:
            await current.run()
        except (CompactedError, StoreReplacedError) as error:
            # If a compaction has overtaken this watch, another archiver may have kept up.
            was_overtaken = isinstance(error, CompactedError) and current.continues
            if was_overtaken or not current.tail.is_stored:
                raise
            self._chooser.end(tail.timeline)
            self._log(
                f"the cluster does not continue timeline {tail.timeline} after revision "
                f"{current.tail.last}: {error}"
            )

    def _on_stored(self, timeline: str, probe: RevisionProbe) -> None:
        if timeline != self._timeline:
            self._log(f"archiving timeline {timeline}, now at revision {probe.revision}")
        self._timeline = timeline
        self._stored_probe = probe
        if self._snapshot and self._snapshot.timeline == timeline:
            self._safe_at = probe.monotonic
        self._advanced.set()

    # --- snapshots --------------------------------------------------------------------------------

    async def _keep_snapshots(self) -> None:
        backoff = Backoff(capture.TICK_SECONDS, RETRY_SECONDS_MAX)
        failures = 0
        await self._wait_until(lambda: self._timeline)
        for attempt in count():
            try:
                with self._connect(attempt) as client:
                    for checks in count():
                        started = time.monotonic()
                        await self._check(full=checks % FULL_CHECK_EVERY == 0)
                        await self._maybe_take_snapshot(client)
                        failures = 0
                        # If users keep changing, snapshots take at most half of the time.
                        took = time.monotonic() - started
                        pause = min(max(CHECK_SECONDS, took), self._every)
                        await self._sleep_within_timeline(pause)
            except (KvnodeError, OSError) as error:
                failures += 1
                pause = backoff.pause(failures, random_fraction())
                self._log(f"the next try at a snapshot is in {pause:.1f}s: {error}")
                await self._sleep_within_timeline(pause)

    async def _check(self, full: bool) -> None:
        """Notices if files that the newest state needs have disappeared."""
        known = self._snapshot
        if known and known.timeline == self._timeline:
            since = known.revision if full else self._checked_revision
            if await self._check_files_since(known, since):
                return
            await self._find_snapshot()  # Another archiver may have replaced and pruned it.
            is_lost = self._snapshot is None or self._snapshot.number < known.number
        else:
            is_lost = known is not None and not await in_thread(partial(self._archive.has, known))
            await self._find_snapshot()
        if is_lost:
            self.losses += 1
            self._safe_at = -math.inf
            self._log(
                "files have disappeared from the archive; `kvnode backup verify` shows what is left"
            )

    async def _find_snapshot(self) -> None:
        found = snapshots_of(self._timeline, await in_thread(self._archive.backups))
        is_usable = found and await self._check_files_since(found[-1], found[-1].revision)
        self._snapshot = found[-1] if is_usable else None

    async def _check_files_since(self, snapshot: Backup, since: int) -> bool:
        """Lists the archive, and records how far its changes reach.

        Returns whether the snapshot and all changes after the revision `since` are still there.
        """
        stored = self._stored_probe.revision
        runs = await in_thread(partial(list_runs, self._archive.storage, snapshot.timeline, since))
        if runs and self._capture and self._capture.tail.timeline == snapshot.timeline:
            self._capture.on_archive_listed(runs[-1].last)
        if not any(run.continues(since) and run.last >= stored for run in runs):
            return False
        self._checked_revision = max(since, stored - 1)  # The next check must find that file again.
        return await in_thread(partial(self._archive.has, snapshot))

    async def _maybe_take_snapshot(self, client: Client) -> None:
        status = await in_thread(client.auth_status)
        # The lowest bit says whether authentication is on.
        epoch = status.auth_revision << 1 | (1 if status.enabled else 0)
        if self._snapshot and self._is_due(epoch):
            await self._find_snapshot()  # Another archiver may have taken it.
        if self._is_due(epoch):
            snapshot = await self._take_snapshot(client, self._timeline, epoch)
            self._snapshot = snapshot
            self._checked_revision = snapshot.revision
            self._log(f"backup {snapshot.name} is verified: revision {snapshot.revision}")
            with suppress(KvnodeError):
                await in_thread(partial(snapshot_backup.report, client, snapshot))

    def _is_due(self, epoch: int) -> bool:
        if self._snapshot is None or self._snapshot.auth_epoch != epoch:
            return True
        return abs(self._stored_probe.time_ms - self._snapshot.time_ms) >= self._every * 1000

    async def _take_snapshot(self, client: Client, timeline: str, epoch: int) -> Backup:
        with snapshot_backup.scratch_for(self._archive) as file:
            snapshot = await in_thread(
                partial(snapshot_backup.download, client, file, count_keys=False)
            )
            downloaded_at = time.monotonic()
            assert self._capture
            self._capture.store_probe_after(downloaded_at)
            await self._wait_until(lambda: self._stored_probe.monotonic > downloaded_at)
            probe = self._stored_probe
            is_same_timeline = self._timeline == timeline
            is_same_cluster = snapshot.cluster == cluster_of(timeline)
            if not is_same_timeline or not is_same_cluster or snapshot.revision > probe.revision:
                raise UnavailableError(f"timeline {timeline} has ended during its snapshot")
            clocks = await in_thread(partial(self._clocks, probe))
            snapshot = replace(
                snapshot,
                timeline=timeline,
                auth_epoch=epoch,
                time_ms=probe.time_ms,
                latest_ms=clocks.later_ms,
            )
            return await in_thread(partial(self._archive.add, file, snapshot))

    def _clocks(self, probe: RevisionProbe) -> ClockReadings:
        return ClockReadings(now_ms(), probe.node_ms or storage_ms(self._archive.storage))

    # --- merging and pruning ----------------------------------------------------------------------

    async def _keep_tidy(self) -> None:
        await self._wait_until(lambda: self._timeline)
        while True:
            probe = self._stored_probe
            await in_thread(partial(self._tidy, self._timeline, probe))
            await self._wait_until(
                partial(self._has_left_hour, probe.time_ms // HOUR_MS),
                min(TIDY_SECONDS, self._keep / 2 or TIDY_SECONDS),
            )

    def _has_left_hour(self, hour: int) -> bool:
        return self._stored_probe.time_ms // HOUR_MS != hour

    def _tidy(self, current: str, probe: RevisionProbe) -> None:
        archive = self._archive
        storage = self._archive.storage
        with self._logging_failure("pruning"):
            for text in expire(archive, current, round(self._keep * 1000), self._clocks(probe)):
                self._log(text)
            if self._snapshot:
                archive.remove_abandoned(self._snapshot)
        with self._logging_failure("merging"):
            for timeline in list_timelines(storage):
                with self._logging_failure("merging"):
                    merge(storage, timeline, probe.time_ms, self._log)
                with self._logging_failure("the removal of merged small files"):
                    remove_merged(storage, timeline)
        malloc.trim()

    @contextmanager
    def _logging_failure(self, work: str) -> Iterator[None]:
        try:
            yield
        except (KvnodeError, OSError) as error:
            self._log(f"{work} has failed, and is tried again within an hour: {error}")

    def collect(self) -> Iterator[Metric]:
        """Yields the metrics, for Prometheus' registry."""
        yield GaugeMetricFamily(
            "kvnode_archive_lag_seconds",
            "Seconds of writes that the archive can't restore yet.",
            self.lag(),
        )
        yield CounterMetricFamily(
            "kvnode_archive_losses_total",
            "Times that files disappeared from the archive.",
            self.losses,
        )


def _free_closed_clients() -> None:
    """Frees what ended watches have left, which is about 50 KiB each.

    An error and its traceback keep a closed client in a reference cycle. The archiver creates so
    few lasting objects that Python would not run a full collection for hours.
    """
    gc.collect()
    malloc.trim()


def serve_metrics(archiver: Archiver, host: str, port: int) -> None:
    """Serves /metrics in a thread, until the process exits. Errors: OSError."""
    registry = prometheus_client.CollectorRegistry()
    registry.register(archiver)
    prometheus_client.start_http_server(port, host, registry)
