"""The archiver, `kvnode backup --follow`: takes a continuous backup of a cluster.

A restore needs a snapshot, and every change after it. The archiver stores both in a backup archive,
notices when files are lost, and reports how many seconds of writes can't be restored yet. That is
its *lag*. Several archivers may share an archive, without any lock.

The lag is measured with revision polls. A poll counts as stored once the archive has its revision,
and so every write that was acknowledged before the poll.

It runs three loops. None waits for another's slow work, and each tries again after a failure:

    _keep_following    runs one change capture after another, each from where the archive ends
    _keep_snapshots    checks the lineages and the files of the newest state, and takes snapshots
    _keep_tidy         merges and prunes

Invariants:
  1. A snapshot joins a timeline only after a later poll has been stored there. So it is of the
     same cluster, and the changes reach it.
  2. The lag is the age of the newest stored poll to which a snapshot and changes lead.
  3. Only the event loop changes the archiver's fields. Threads do the calls that block.
  4. With an idle cluster, it makes at most six requests a minute to the storage, on average.
"""

import asyncio
import gc
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from http.server import ThreadingHTTPServer
from itertools import count
from threading import Thread
from typing import NamedTuple, NoReturn

import prometheus_client
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from kvnode.backup import capture, snapshot_backup
from kvnode.backup.capture import ChangeCapture, RevisionProbe, WatchClient
from kvnode.backup.clocks import ClockReadings, now_ms, storage_ms
from kvnode.backup.files.archive import Archive, Backup, PlainTextError
from kvnode.backup.files.changes import list_files, list_runs, list_timelines
from kvnode.backup.files.merged_files import HOUR_MS, merge, remove_merged
from kvnode.backup.files.records import Retirement, SyncPoint, write_record
from kvnode.backup.fingerprints import Fingerprints, HistoryMatch, NoEvidenceError, compare_history
from kvnode.backup.registration import foreign_backups, register
from kvnode.backup.restore.lineages import Lineages
from kvnode.backup.restore.recovery_windows import snapshots_of
from kvnode.backup.retention import expire
from kvnode.backup.timeline_choice import TimelineChooser
from kvnode.base.backoff import Backoff
from kvnode.base.connections.ports import Address
from kvnode.base.errors import CompactedError, KvnodeError, StoreReplacedError, UnavailableError
from kvnode.base.system import malloc
from kvnode.base.system.clock import random_fraction
from kvnode.client.client import Client
from kvnode.client.concurrency.threads import in_thread
from kvnode.net.listening_sockets import listen_all

SNAPSHOT_SECONDS = 86_400.0
CHECK_SECONDS = 5.0
"""How often the archiver checks whether a snapshot is due."""
LISTING_EVERY = 10
"""Every Nth check lists the manifests and the records."""
FULL_CHECK_EVERY = 60
"""Every Nth check lists all files since the newest snapshot."""
TIDY_SECONDS = 6 * 3600.0
"""The longest pause between two prunings. An hour with changes ends the pause."""
RETRY_SECONDS_MAX = 600.0


class _LineageSummary(NamedTuple):
    """What the archiver keeps of `Lineages` between two checks.

    `Lineages` holds the name of every file, so keeping it would let memory grow with the archive.
    """

    timeline: str = ""
    unretired: Sequence[str] = ()
    """The names of the lineages that are not retired."""
    # The rest describes the lineage of `timeline`.
    last: int = 0
    """Its highest revision."""
    ends: Sequence[SyncPoint] = ()
    """The last revision of each of its writers."""
    registered: Sequence[str] = ()
    """The backups that its cluster remembers."""
    later_timelines: Sequence[str] = ()
    retirements: Sequence[Retirement] = ()
    outdated_snapshots: Sequence[Backup] = ()
    """The snapshots of `timeline` whose users are recorded as outdated."""


def _summarize(archive: Archive, timeline_name: str) -> _LineageSummary:
    lineages = Lineages(archive)
    unretired = [lineage.name for lineage in lineages.unretired]
    for lineage in lineages.stored:
        names = [timeline.name for timeline in lineage.timelines]
        if timeline_name in names:
            later = names[names.index(timeline_name) + 1 :]
            ends = lineages.ends_of(lineage)
            outdated = {record.name for record in lineages.records.outdated_users}
            snapshots = snapshots_of(timeline_name, lineage.backups)
            return _LineageSummary(
                timeline_name,
                unretired,
                lineage.last,
                ends,
                lineages.registered_in(lineage),
                later,
                lineage.retirements,
                [snapshot for snapshot in snapshots if snapshot.name in outdated],
            )
    return _LineageSummary(timeline_name, unretired)


class Archiver:
    """Archives one cluster.

    connect_watch, connect: return a new client. The argument grows after each failure, and says
        which endpoint to try first.
    every: the seconds between snapshots. 0 means a day, or `keep` if that is shorter.
    keep: the seconds for which every time stays restorable. 0 means forever.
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
        # The newest revision poll that `_timeline` has reached.
        self._stored_probe = RevisionProbe(
            cluster=0, store="", revision=0, monotonic=0.0, own_ms=0, node_ms=0
        )
        self._advanced = asyncio.Event()  # set whenever `_stored_probe` changes
        self._snapshot: Backup | None = None  # the newest one, if the changes continue it
        self._has_taken_snapshot = False
        self._snapshot_failures = 0  # in a row
        self._summary = _LineageSummary()
        self._summarized_names: set[str] = set()  # the manifests and records that `_summary` saw
        self._compared_revision = 0  # the files before it have been passed to the capture
        self._tails_missed = 0  # of the capture, at the last check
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
            # No loop ever returns, so `result` raises the error that has ended it.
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
        task = asyncio.current_task()
        assert task
        backoff = Backoff(capture.TICK_SECONDS / 4, capture.TICK_SECONDS * 2.5)
        failures = 0
        for attempt in count():
            stored = self._stored_probe
            try:
                if not self._timeline:
                    await in_thread(self._archive.refuse_plain_text)
                async with self._connect_watch(attempt) as client:
                    await self._follow(client, attempt, failures)
            except PlainTextError:
                raise
            except (KvnodeError, OSError) as error:
                self._log(f"the watch has ended: {str(error) or 'no member responds'}")
            # A cancelled capture still writes what it has received. If that write fails, its error
            # replaces the CancelledError. Without this check, the archiver would then reconnect
            # instead of stopping.
            if task.cancelling():
                raise asyncio.CancelledError
            _free_closed_clients()
            # A watch that has stored anything was no failure, so the next one starts at once.
            failures = failures + 1 if stored == self._stored_probe else 0
            if failures:
                await asyncio.sleep(backoff.pause(failures - 1, random_fraction()))

    async def _follow(self, client: WatchClient, attempt: int, failures: int) -> None:
        """Runs one change capture. Errors: the client's, the storage's."""

        def compare(sync_points: Sequence[SyncPoint], has_stamps: bool) -> HistoryMatch:
            with self._connect(attempt) as reader:
                return compare_history(reader, sync_points, has_stamps)

        def find_foreign(registered: Sequence[str]) -> list[str]:
            with self._connect(attempt) as reader:
                return foreign_backups(reader, registered)

        now = await client.probe()
        choice = await self._chooser.choose(client.store_identity, compare, find_foreign)
        tail = choice.tail
        self._archive.refuse_plain_text_after(tail.name)
        # The lag starts at 0 in a new process. If the archive ends an hour ago, an archiver that
        # keeps crashing would look healthy. So count from the archive's last file.
        if tail.is_stored and not self._timeline:
            tail_age_seconds = (now.time_ms - tail.end_ms) / 1000
            self._safe_at = min(self._safe_at, now.monotonic - tail_age_seconds)
        # A slow link may need longer for one message, so each failure doubles the timeout.
        stall_timeout = Backoff(capture.STALL_SECONDS, 32 * capture.STALL_SECONDS)
        current = ChangeCapture(
            client,
            self._archive,
            choice,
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
        except (CompactedError, NoEvidenceError, StoreReplacedError) as error:
            # In two cases, the error does not end the timeline, and the next watch decides anew. If
            # a compaction has overtaken a running watch, another archiver may have kept up, so
            # there may be no gap. And a timeline without a file has nothing to continue.
            was_overtaken = isinstance(error, CompactedError) and current.continues
            if was_overtaken or not current.tail.is_stored:
                raise
            self._chooser.end(choice.origin, is_contradicted=isinstance(error, StoreReplacedError))
            self._log(
                f"the cluster does not continue timeline {tail.timeline} after revision "
                f"{current.tail.last}: {error}"
            )

    def _on_stored(self, timeline: str, probe: RevisionProbe) -> None:
        if timeline != self._timeline:
            self._log(f"archiving timeline {timeline}, now at revision {probe.revision}")
        self._timeline = timeline
        self._stored_probe = probe
        # Changes alone restore nothing. So the lag grows until the timeline has a snapshot.
        if self._snapshot and self._snapshot.timeline == timeline:
            self._safe_at = probe.monotonic
        self._advanced.set()

    # --- snapshots --------------------------------------------------------------------------------

    async def _keep_snapshots(self) -> None:
        backoff = Backoff(capture.TICK_SECONDS, RETRY_SECONDS_MAX)
        await self._wait_until(lambda: self._timeline)
        for attempt in count():
            try:
                with self._connect(attempt) as client:
                    for checks in count():
                        started = time.monotonic()
                        await self._check(checks)
                        if checks % LISTING_EVERY == 0:
                            await self._compare_backups(client)
                        await self._maybe_take_snapshot(client)
                        self._snapshot_failures = 0
                        # Each change of users needs a snapshot. Pausing for as long as this one
                        # took leaves the cluster half of the time, even if users keep changing.
                        took = time.monotonic() - started
                        pause = min(max(CHECK_SECONDS, took), self._every)
                        await self._sleep_within_timeline(pause)
            except (KvnodeError, OSError) as error:
                self._snapshot_failures += 1
                pause = backoff.pause(self._snapshot_failures, random_fraction())
                self._log(f"the next try at a snapshot is in {pause:.1f}s: {error}")
                await self._sleep_within_timeline(pause)

    async def _check(self, checks: int) -> None:
        """Looks for what others have added to the archive, and for files that are gone.

        A bucket charges for each request, so most calls do nothing. One in LISTING_EVERY lists the
        archive's top folder, and one in FULL_CHECK_EVERY also looks for lost files. A sign of
        change, such as a new timeline or a missing last file, causes that full check at once.

        checks: the number of calls so far. 0 forces a full check.
        """
        current = self._capture
        assert current
        is_full = (
            checks % FULL_CHECK_EVERY == 0
            or self._summary.timeline != self._timeline
            or current.tails_missed != self._tails_missed
        )
        if not is_full and checks % LISTING_EVERY:
            return
        self._tails_missed = current.tails_missed
        names = set((await in_thread(self._archive.storage.listing)).files)
        if names != self._summarized_names or self._summary.timeline != self._timeline:
            current.user_changes.on_archive_changed()
            await self._update_summary()
            self._summarized_names = names
            is_full = True
        await self._compare_lineage(current)
        if is_full:
            await self._check_for_losses(names)

    async def _update_summary(self) -> None:
        summary = await in_thread(partial(_summarize, self._archive, self._timeline))
        if len(summary.unretired) > 1 and summary.unretired != self._summary.unretired:
            self._log(
                f"a restore would ask which lineage you mean: {', '.join(summary.unretired)}; "
                "`kvnode backup retire` retires one"
            )
        self._summary = summary

    async def _compare_lineage(self, current: ChangeCapture) -> None:
        """Gives the capture more archived revisions to compare with its cluster.

        The capture lists only the end of its own timeline. But a copy of the cluster may have added
        a snapshot backup or a later timeline, or a slow upload may have added earlier revisions.
        """
        summary = self._summary
        if current.tail.timeline != summary.timeline:
            return
        reached = current.tail.last
        since = max(min(self._compared_revision, reached), current.events.first)
        ends = list(summary.ends)
        current_timeline = [summary.timeline] if reached > since else []
        for timeline in *current_timeline, *summary.later_timelines:
            files = await in_thread(partial(list_files, self._archive.storage, timeline, since))
            ends += [file.end for file in files]
        current.on_archive_listed(max([summary.last, *(end.revision for end in ends)]), ends)
        self._compared_revision = reached

    async def _compare_backups(self, client: Client) -> None:
        """Ends the capture if a copy of the cluster has added a backup to the lineage."""
        current, summary = self._capture, self._summary
        if current and current.tail.timeline == summary.timeline:
            for name in await in_thread(partial(foreign_backups, client, summary.registered)):
                current.on_foreign_backup(name)

    async def _check_for_losses(self, names: set[str]) -> None:
        """Notices if files that the newest state needs are gone. `names` has the manifests."""
        known = self._snapshot
        is_current = known and known.timeline == self._timeline and known.manifest_path in names
        if known and is_current and await self._is_continued(known):
            return
        await self._find_snapshot()
        if known is None:
            return
        # Another archiver may have replaced and pruned it. But pruning always leaves a newer
        # snapshot. If none or only an older one is left, something else has removed files.
        if known.timeline == self._timeline:
            left = [self._snapshot] if self._snapshot else []
        else:
            left = snapshots_of(known.timeline, await in_thread(self._archive.backups))
        if all(snapshot.number < known.number for snapshot in left):
            self.losses += 1
            self._safe_at = -math.inf
            self._log(
                "files have disappeared from the archive; `kvnode backup verify` shows what is left"
            )

    async def _find_snapshot(self) -> None:
        """Sets `_snapshot` to the timeline's newest snapshot, or to None if that lacks a file."""
        snapshots = snapshots_of(self._timeline, await in_thread(self._archive.backups))
        is_usable = snapshots and await self._is_continued(snapshots[-1])
        self._snapshot = snapshots[-1] if is_usable else None

    async def _is_continued(self, snapshot: Backup) -> bool:
        """Whether a snapshot's parts and all changes after it are still there."""
        since = snapshot.revision
        stored = self._stored_probe.revision
        runs = await in_thread(partial(list_runs, self._archive.storage, snapshot.timeline, since))
        if not any(run.continues(since) and run.last >= stored for run in runs):
            return False
        return await in_thread(partial(self._archive.has_parts, snapshot))

    async def _maybe_take_snapshot(self, client: Client) -> None:
        epoch = await in_thread(partial(snapshot_backup.auth_epoch, client))
        if self._snapshot and self._is_due(epoch):
            await self._find_snapshot()  # Another archiver may have taken it.
        if self._is_due(epoch):
            snapshot = await self._take_snapshot(client, self._timeline, epoch)
            self._snapshot = snapshot
            self._has_taken_snapshot = True
            self._log(f"backup {snapshot.name} is verified: revision {snapshot.revision}")
            with suppress(KvnodeError):
                await in_thread(partial(snapshot_backup.report, client, snapshot))
            await self._check(checks=0)

    def _is_due(self, epoch: int) -> bool:
        """Whether a snapshot is needed now. `epoch` changes with the cluster's users and roles."""
        # A watch shows no changes of users or roles, so only a snapshot can record them.
        if self._snapshot is None or self._snapshot.auth_epoch != epoch:
            return True
        # A copy of the cluster with other users may have shared the timeline for a while. If that
        # has left the newest snapshot outdated, restores refuse until there is another.
        if any(self._snapshot.number <= old.number for old in self._summary.outdated_snapshots):
            return True
        probe = self._stored_probe
        # etcd does not record the time of a change. So a copy of etcd can have the same last
        # revisions as the archive, but other keys from before them. A new process therefore does
        # not rely on the snapshot that it finds.
        if not probe.node_ms and not self._has_taken_snapshot:
            return True
        # The operator has retired this lineage, but the cluster has written since, so it counts
        # again. Other archivers look only for new manifests and records, so give them a manifest.
        for end in self._summary.retirements:
            if probe.revision > end.revision and self._snapshot.number <= end.number:
                return True
        return abs(probe.time_ms - self._snapshot.time_ms) >= self._every * 1000

    async def _take_snapshot(self, client: Client, timeline: str, epoch: int) -> Backup:
        """Downloads a snapshot, and adds it to `timeline` once the changes have reached it.

        Suppose that the snapshot has revision 100, while the stored changes end at 98. Stored at
        once, it would look as if its changes were lost. And the download uses its own connection,
        which may have reached another cluster. So it waits for a later poll, and then compares
        revision 100 with what the watch has seen (invariant 1).
        """
        before = self._stored_probe
        with snapshot_backup.scratch_for(self._archive) as file:
            snapshot = await in_thread(
                partial(snapshot_backup.download, client, file, count_keys=False)
            )
            fingerprints = await in_thread(
                partial(snapshot_backup.identify, client, snapshot, before.store, before.revision)
            )
            downloaded_at = time.monotonic()
            assert self._capture
            self._capture.store_probe_after(downloaded_at)
            await self._wait_until(lambda: self._stored_probe.monotonic > downloaded_at)
            probe = self._stored_probe
            sync_point = self._sync_point(snapshot, timeline, fingerprints)
            clocks = await in_thread(partial(self._clocks, probe))
            snapshot = replace(
                snapshot,
                timeline=timeline,
                auth_epoch=epoch,
                time_ms=probe.time_ms,
                latest_ms=clocks.later_ms,
            )
            await in_thread(partial(register, client, self._archive, snapshot.name))
            await in_thread(partial(write_record, self._archive.storage, sync_point))
            return await in_thread(partial(self._archive.add, file, snapshot))

    def _sync_point(self, snapshot: Backup, timeline: str, fingerprints: Fingerprints) -> SyncPoint:
        """Returns the sync point by which a restore checks that the changes continue this snapshot.

        It names the last stored file's revision and checksum. Both are in that file's name, so the
        check needs no private key.

        fingerprints: the checksums of the snapshot's last revision, or zeros if that is compacted.
        Errors: UnavailableError if the timeline has ended, or the watch has seen other events.
        """
        assert self._capture
        tail = self._capture.tail
        is_same_timeline = self._timeline == tail.timeline == timeline and self._capture.continues
        if not is_same_timeline or snapshot.revision > tail.last:
            raise UnavailableError(f"timeline {timeline} has ended during its snapshot")
        watched = self._capture.events.fingerprints(snapshot.revision)
        if any(fingerprints) and watched not in (None, fingerprints):
            raise UnavailableError(
                "the snapshot and the changes come from different clusters; check --endpoints"
            )
        return SyncPoint(snapshot.name, tail.last, tail.fingerprint)

    def _clocks(self, probe: RevisionProbe) -> ClockReadings:
        return ClockReadings(now_ms(), probe.node_ms or storage_ms(self._archive.storage))

    # --- merging and pruning ----------------------------------------------------------------------

    async def _keep_tidy(self) -> None:
        await self._wait_until(lambda: self._timeline)
        # A merge leaves out the present hour. So the changes up to a round's poll are merged only
        # in the next round, and this revision lags by one round.
        merged_revision = 0
        while True:
            probe = self._stored_probe
            await in_thread(partial(self._tidy, probe))
            await self._wait_until(
                partial(self._has_hour_to_merge, probe.time_ms // HOUR_MS, merged_revision),
                min(TIDY_SECONDS, self._keep / 2 or TIDY_SECONDS),
            )
            merged_revision = probe.revision
            # Make the next listing read the lineages again. A retired one may have got new change
            # files, which the top folder does not show.
            self._summarized_names = set()

    def _has_hour_to_merge(self, hour: int, merged_revision: int) -> bool:
        probe = self._stored_probe
        return probe.time_ms // HOUR_MS != hour and probe.revision != merged_revision

    def _tidy(self, probe: RevisionProbe) -> None:
        archive = self._archive
        storage = self._archive.storage
        with self._logging_failure("pruning"):
            for text in expire(archive, round(self._keep * 1000), self._clocks(probe)):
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
            self._log(f"{work} has failed, and is tried again later: {error}")

    def collect(self) -> Iterator[Metric]:
        """Yields the metrics, for Prometheus' registry."""
        yield GaugeMetricFamily(
            "kvnode_archive_lag_seconds",
            "Seconds of writes that can't be restored from the backup archive yet.",
            self.lag(),
        )
        yield GaugeMetricFamily(
            "kvnode_archive_lineages",
            "Lineages that are not retired. With more than one, a restore asks for a name.",
            len(self._summary.unretired),
        )
        yield GaugeMetricFamily(
            "kvnode_archive_snapshot_failures",
            "Consecutive failures to check or to take a snapshot.",
            self._snapshot_failures,
        )
        yield CounterMetricFamily(
            "kvnode_archive_losses_total",
            "Number of times that files disappeared from the backup archive.",
            self.losses,
        )


def _free_closed_clients() -> None:
    """Frees what ended watches have left, which is about 50 KiB each.

    An error and its traceback keep a closed client in a reference cycle. The archiver creates so
    few lasting objects that Python would not run a full collection for hours.
    """
    gc.collect()
    malloc.trim()


def serve_metrics(archiver: Archiver, address: Address) -> None:
    """Serves /metrics in a thread, until the process exits. Errors: OSError."""
    registry = prometheus_client.CollectorRegistry()
    registry.register(archiver)
    handler = prometheus_client.MetricsHandler.factory(registry)
    # The library's own server listens on only one address family.
    for listener in listen_all(address):
        server = ThreadingHTTPServer(listener.getsockname(), handler, bind_and_activate=False)
        server.socket.close()
        server.socket = listener
        Thread(target=server.serve_forever, name="metrics", daemon=True).start()
