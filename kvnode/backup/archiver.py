"""The archiver: keeps a cluster's snapshots and changes in an archive. Caller: cli/backup.

`Archiver.run` starts one capture after another, each where the archive ends. A thread takes the
snapshots and prunes meanwhile, so neither of these delays the changes.

Invariants:
  1. The position always comes from the archive, never from memory. Another archiver may have gone
     further, on a cluster that has since been restored.
  2. A cluster that can't be shown to continue a timeline begins a new one.
  3. A snapshot joins a timeline only after a later probe has been stored there. So it is of the
     same cluster, and the changes reach it.
  4. The lag is the age of the newest stored probe in a timeline that has a snapshot.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NoReturn

import prometheus_client

from kvnode.backup import capture, job
from kvnode.backup.archive import Archive, Backup
from kvnode.backup.capture import ChangeCapture, Probe, WatchClient, now_ms
from kvnode.backup.changes import ChangeFile, cluster_of, last_file, list_timelines, next_timeline
from kvnode.backup.periods import listed_snapshots
from kvnode.backup.pruning import prune
from kvnode.base.backoff import Backoff
from kvnode.base.clock import random_fraction
from kvnode.base.errors import CompactedError, KvnodeError, StoreReplacedError, UnavailableError
from kvnode.client.client import Client
from kvnode.client.threads import in_thread

SNAPSHOT_SECONDS = 86_400.0
USERS_SECONDS = 5.0
"""How often the archiver asks whether the users have changed."""
PRUNE_SECONDS = 3600.0
SNAPSHOT_RETRY_SECONDS_MAX = 600.0


class Archiver:
    """Archives one cluster.

    connect_watch, connect: return a new client. The argument grows after each failure, and says
        which endpoint to try first.
    every: the seconds between snapshots. 0 means a day, or `keep` if that is shorter.
    keep: the seconds for which every time stays restorable. 0 means for ever.
    """

    def __init__(
        self, archive: Archive, connect_watch: Callable[[int], WatchClient],
        connect: Callable[[int], Client], log: Callable[[str], None], every: float = 0,
        keep: float = 0,
    ) -> None:
        self._archive = archive
        self._connect_watch = connect_watch
        self._connect = connect
        self._log = log
        self._every = every or min(SNAPSHOT_SECONDS, keep or SNAPSHOT_SECONDS)
        self._keep = keep
        self._capture: ChangeCapture | None = None
        self._ended: tuple[str, int] | None = None      # a timeline and its last revision
        self._exact: dict[tuple[str, int], int] = {}    # of the last capture, by such a pair
        self._unknown_leases: set[int] = set()
        self._safe_at = time.monotonic()
        self._with_snapshot = ""                        # a timeline
        # The two threads share these:
        self._changed = threading.Condition()
        self._timeline = ""
        self._stored_at = 0.0                           # of the newest stored probe
        self._stopped = False

    def lag(self) -> float:
        """Returns the seconds of writes that would be lost if the cluster were lost now."""
        return time.monotonic() - self._safe_at

    async def run(self) -> NoReturn:
        """Archives until it is cancelled. It logs failures, and tries again."""
        keeping = asyncio.ensure_future(in_thread(self._keep_snapshots))
        following = asyncio.ensure_future(self._keep_following())
        try:
            done, _ = await asyncio.wait([keeping, following], return_when=asyncio.FIRST_COMPLETED)
            raise AssertionError(done.pop().result())
        finally:
            with self._changed:
                self._stopped = True
                self._changed.notify_all()
            keeping.cancel()
            following.cancel()
            await asyncio.gather(keeping, following, return_exceptions=True)

    # --- changes ----------------------------------------------------------------------------------

    async def _keep_following(self) -> None:
        backoff = Backoff(capture.TICK_SECONDS / 4, capture.TICK_SECONDS * 2.5)
        attempt = failures = 0
        while True:
            stored_at = self._stored_at
            try:
                async with self._connect_watch(attempt) as client:
                    await self._follow(client, failures)
            except (KvnodeError, OSError) as error:
                self._log(f"the watch has ended: {str(error) or 'no member responds'}")
            attempt += 1
            failures = failures + 1 if stored_at == self._stored_at else 0
            if failures:
                await asyncio.sleep(backoff.pause(failures - 1, random_fraction()))

    async def _follow(self, client: WatchClient, failures: int) -> None:
        """Runs one capture. Errors: the client's, the storage's."""
        cluster = (await client.range(job.NO_KEY)).header.cluster_id
        known, tail = await in_thread(partial(self._find_tail, f"{cluster:x}"))
        if tail and not self._timeline:      # a restart must not hide the lag
            self._safe_at = min(self._safe_at, time.monotonic() - (now_ms() - tail.end_ms) / 1000)
        if tail is None or (tail.timeline, tail.last) == self._ended:
            revision = (await client.range(job.NO_KEY)).revision
            tail = ChangeFile(next_timeline(known, f"{cluster:x}"), "", revision, revision, 0, 0, 0)
        # A slow link may need longer for one message, so each failure doubles the patience.
        patience = Backoff(capture.STALL_SECONDS, 32 * capture.STALL_SECONDS)
        current = self._capture = ChangeCapture(
            client, self._archive, tail, self._unknown_leases, self._on_stored, self._log,
            patience.limit(failures))
        try:
            await current.run(cluster, self._exact.get((tail.timeline, tail.last)))
        except (CompactedError, StoreReplacedError) as error:
            # The next try begins a new timeline, unless another archiver has gone further.
            self._ended = tail.timeline, current.tail.last
            self._log(f"timeline {tail.timeline} ends at revision {current.tail.last}: {error}")
        finally:
            if current.continues:
                self._exact = {(tail.timeline, current.tail.last): current.exact}

    def _find_tail(self, cluster: str) -> tuple[list[str], ChangeFile | None]:
        """Returns all timelines with files, and the last file of the cluster's newest one."""
        storage = self._archive.storage
        known = list_timelines(storage)
        while known and last_file(storage, known[-1]) is None:      # it is just being created
            known.pop()
        own = [timeline for timeline in known if cluster_of(timeline) == cluster]
        return known, last_file(storage, own[-1]) if own else None

    def _on_stored(self, probe: Probe) -> None:
        assert self._capture
        tail = self._capture.tail
        with self._changed:
            if self._timeline != tail.timeline:
                self._log(f"archiving timeline {tail.timeline}, now at revision {tail.last}")
            self._timeline, self._stored_at = tail.timeline, probe.monotonic
            if self._with_snapshot == tail.timeline:
                self._safe_at = probe.monotonic
            self._changed.notify_all()

    # --- snapshots and pruning, in their own thread -----------------------------------------------

    def _keep_snapshots(self) -> None:
        backoff = Backoff(capture.TICK_SECONDS, SNAPSHOT_RETRY_SECONDS_MAX)
        attempt = failures = 0
        while self._wait_until(lambda: bool(self._timeline)):
            timeline, started = self._timeline, time.monotonic()
            try:
                with self._connect(attempt) as client:
                    self._tend(client, timeline)
            except (KvnodeError, OSError) as error:
                attempt += 1
                failures = failures + 1 if time.monotonic() < started + PRUNE_SECONDS else 1
                pause = backoff.pause(failures, random_fraction())
                if not self._stopped:
                    self._log(f"snapshots and pruning wait for {pause:.1f}s: {error}")
                self._rest(timeline, pause)

    def _tend(self, client: Client, timeline: str) -> None:
        """Takes a timeline's snapshots and prunes, until another timeline begins."""
        newest, prune_at, pause = None, 0.0, 0.0
        while self._rest(timeline, pause):
            pause = min(USERS_SECONDS, self._every)
            status = client.auth_status()
            users = status.auth_revision << 1 | status.enabled
            if self._is_due(newest, users):     # another archiver may have taken it
                found = listed_snapshots(self._archive.storage, timeline, self._archive.backups())
                newest = found[-1] if found else None
            if newest:
                self._with_snapshot = timeline
            if self._is_due(newest, users):
                started = time.monotonic()
                newest = self._take_snapshot(client, timeline, users)
                pause = max(pause, min(time.monotonic() - started, self._every))
            if self._keep and time.monotonic() >= prune_at:
                for text in prune(self._archive, timeline, round(self._keep * 1000), now_ms()):
                    self._log(text)
                prune_at = time.monotonic() + min(PRUNE_SECONDS, self._keep / 2)

    def _is_due(self, newest: Backup | None, users: int) -> bool:
        return (newest is None or newest.users != users
                or abs(time.time() - newest.taken) >= self._every)

    def _take_snapshot(self, client: Client, timeline: str, users: int) -> Backup:
        def confirm(snapshot: Backup) -> Backup:
            now = time.monotonic()
            self._wait_until(lambda: self._stored_at > now or self._timeline != timeline)
            has_ended = self._stopped or self._timeline != timeline
            if has_ended or snapshot.cluster != cluster_of(timeline):
                raise UnavailableError(f"timeline {timeline} has ended during its snapshot")
            return replace(snapshot, timeline=timeline, users=users)

        snapshot = job.take(client, self._archive, confirm)
        self._with_snapshot = timeline
        self._log(f"backup {snapshot.name} is verified: revision {snapshot.revision}")
        with suppress(KvnodeError):
            job.report(client, snapshot)
        return snapshot

    def _rest(self, timeline: str, seconds: float) -> bool:
        """Sleeps. Returns False as soon as the timeline has ended, or the archiver has stopped."""
        return (self._wait_until(lambda: self._timeline != timeline, seconds)
                and self._timeline == timeline)

    def _wait_until(self, done: Callable[[], bool], seconds: float | None = None) -> bool:
        """Returns False if the archiver has stopped."""
        with self._changed:
            self._changed.wait_for(lambda: self._stopped or done(), seconds)
            return not self._stopped


def serve_metrics(archiver: Archiver, host: str, port: int) -> None:
    """Serves /metrics in a thread, until the process exits. Errors: OSError."""
    registry = prometheus_client.CollectorRegistry()
    prometheus_client.Gauge(
        "kvnode_archive_lag_seconds", "Seconds of writes that the archive can't restore yet.",
        registry=registry).set_function(archiver.lag)
    prometheus_client.start_http_server(port, host, registry)
