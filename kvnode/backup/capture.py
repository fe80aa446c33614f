"""A change capture: stores the events of one watch in change files, until the watch breaks.

The files extend a timeline from its tail. If the cluster has other events at an archived revision,
it is not the cluster that wrote the timeline. Such a divergence ends the capture.

Three tasks share a buffer of events: `_read` fills it, `_store` writes it to a file every tick, and
`_probe` checks that the watch keeps up.

The watch starts at the archive's last revision, not after it, so that backup/timeline_choice can
compare that revision. This also avoids a start at the compacted revision, whose deletions older
versions of etcd leave out.

A watch can't tell an idle cluster from a member that is cut off. So every tick makes a revision
poll. The poll is *reached* once the watch has responded after it, and has delivered its revision.
If nothing has changed, a heartbeat file records the poll's time: "at 12:05, revision 80 was still
the newest". Without it, a restore to 12:04 could not tell an idle cluster from a stopped archiver.

Another archiver may write to the timeline too, and its cluster may be a copy of this one. So each
write begins with a listing, and with a comparison of the files that have appeared.

Invariants:
  1. A file is stored only if the cluster has the timeline's end. Two clusters can each add one file
     at the same moment, but whoever sees both adds no more.
  2. Only events advance the position, and a progress notification never does. So no file claims
     a revision whose events have not arrived.
  3. Reading stops while FILE_BYTES wait for the storage. Only a larger revision exceeds that.
  4. What has been received is stored, also after the watch has failed.
  5. A change of users that a reached poll shows is recorded before the next file is stored.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from itertools import count
from typing import NamedTuple

from kvnode._core.codec.changes import ChangeBuffer
from kvnode.backup.clocks import now_ms
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.changes import ChangeFile, decode_changes, list_end, write_changes
from kvnode.backup.files.compressed_files import is_encrypted
from kvnode.backup.files.records import Outage, SyncPoint, write_record
from kvnode.backup.fingerprints import Fingerprints, NoEvidenceError, sync_points_in
from kvnode.backup.restore.lineages import store_id_of
from kvnode.backup.timeline_choice import Choice, TimelineChooser
from kvnode.backup.user_changes import UserChangeRecorder
from kvnode.base.auth_epoch import epoch_of
from kvnode.base.backoff import Backoff
from kvnode.base.codes import Kind
from kvnode.base.errors import (
    DiskError,
    KvnodeError,
    StoreReplacedError,
    UnavailableError,
)
from kvnode.base.limits import CLOCK_STEP_MS_MAX, MIB
from kvnode.base.system.clock import random_fraction
from kvnode.base.wire import protos
from kvnode.client.async_client import AsyncClient
from kvnode.client.concurrency.threads import in_thread
from kvnode.client.links.link import ConnectionLost, Stream
from kvnode.client.reads.watch import PROGRESS_REQUEST, refusal
from kvnode.client.results import WatchHead

TICK_SECONDS = 1.0
FILE_BYTES = 8 * MIB
EMPTY_FILE_SECONDS = 55.0
"""An idle cluster's interval between heartbeat files. Each costs a list, a write and a delete."""
RECENT_SECONDS = 8.0
"""For this long after a change, heartbeat files come sooner: the pause doubles from one tick."""
STALL_SECONDS = 10.0
"""A watch that lags and delivers nothing for this long has failed."""
CALL_SECONDS = 10.0
LOOKUP_SECONDS = 1.0
LOOKUPS_AT_ONCE = 256
RETRY_SECONDS_MAX = 30.0
FLUSH_SECONDS = 5.0
_PROBES_MAX = 3600  # those of an hour


class RevisionProbe(NamedTuple):
    """At one moment, the store with these IDs had no revision after this one."""

    cluster: int
    store: str
    revision: int
    monotonic: float
    """The moment before the read was sent. `revision` has all writes acknowledged by then."""
    own_ms: int
    """That moment by the archiver's clock, since 1970."""
    node_ms: int
    """The time by the member's clock. It is 0 on etcd, which does not tell its time."""
    auth_epoch: int = 0
    """It grows with each change of users or roles, and is read just after the revision."""

    @property
    def time_ms(self) -> int:
        """The moment by the clock that dates the changes."""
        return self.node_ms or self.own_ms


class WatchClient(AsyncClient):
    """A client that can also poll the revision, and watch without decoding the messages."""

    async def probe(self) -> RevisionProbe:
        started = time.monotonic(), now_ms()
        identity = await self.store_identity()
        auth = await self.auth_status()
        return RevisionProbe(
            identity.cluster_id,
            store_id_of(identity),
            identity.revision,
            *started,
            identity.now_ms,
            epoch_of(auth.auth_revision, auth.enabled),
        )

    async def watch_stream(self) -> Stream:
        async with asyncio.timeout(self.timeout):
            return await self._link.stream(Kind.WATCH)

    async def wants_fragments(self) -> bool:
        return await self._link.wants_fragments(self.timeout)


class ChangeCapture:
    """Continues a timeline after its last file.

    choice: from `chooser.choose`.
    start: a revision poll of the cluster to follow, from just before that choice.
    unknown_leases: collects the leases whose TTL the cluster has not told yet.
    on_stored: is called with the timeline and each poll whose revision is in the archive.
    """

    def __init__(
        self,
        client: WatchClient,
        archive: Archive,
        choice: Choice,
        start: RevisionProbe,
        chooser: TimelineChooser,
        unknown_leases: set[int],
        on_stored: Callable[[str, RevisionProbe], None],
        log: Callable[[str], None],
        stall_seconds: float,
    ) -> None:
        self.origin, tail = choice
        self.tail = tail
        self.tails_missed = 0  # how often a listing lacked the last file
        self.events = ChangeBuffer(tail.last, keep_first=not tail.is_stored)
        self.user_changes = UserChangeRecorder(archive, tail)
        self.continues = False  # the cluster has the tail's last revision, so writing may begin
        self._archived_revision = tail.last  # this archiver or another has stored it
        self._listed: list[SyncPoint] = []  # revisions of the lineage that are still to be compared
        self._foreign_backup = ""  # of the lineage, which the cluster has not taken
        self._compared: set[str] = set()  # the labels of the files at the timeline's end
        self._confirms_after = math.inf  # see `store_probe_after`
        self._client = client
        self._archive = archive
        self._start = start
        self._chooser = chooser
        self._unknown_leases = unknown_leases
        self._on_stored = on_stored
        self._log = log
        self._stall_seconds = stall_seconds
        self._probes: deque[RevisionProbe] = deque(maxlen=_PROBES_MAX)  # not reached yet
        self._reached: RevisionProbe | None = None
        self._arrival_ms = tail.end_ms
        # etcd's changes up to this revision get a late time. A watch may lag for as long anyway.
        was_down = tail.is_stored and start.time_ms - tail.end_ms > STALL_SECONDS * 1000
        self._missed_revision = start.revision if was_down and not start.node_ms else 0
        self._heard_at = time.monotonic()  # when the watch last made progress
        self._changed_at = start.monotonic  # when events were last stored
        self._empty_file_at = start.monotonic  # a later poll gets a heartbeat file
        self._ended = False
        self._due = asyncio.Event()  # wakes `_store` early
        self._room = asyncio.Event()  # wakes `_read` after the buffer was full

    def on_archive_listed(self, last_revision: int, ends: list[SyncPoint]) -> None:
        """Notes how far the lineage reaches, and how some files end. The cluster must have both."""
        self._archived_revision = max(self._archived_revision, last_revision)
        self._listed = ends

    def on_foreign_backup(self, name: str) -> None:
        """Notes that another cluster has added a backup to the lineage. That ends the capture."""
        self._foreign_backup = name

    def store_probe_after(self, moment: float) -> None:
        """Makes the next poll write a file, even if the cluster is idle, and list again after it.

        Two archivers of different clusters can both list, see nothing new, and write. Only a
        listing after the write shows the other's file. A snapshot waits for that listing, so that
        it joins no timeline with the changes of two clusters.
        """
        self._changed_at = self._empty_file_at = self._confirms_after = moment

    async def run(self) -> None:
        """Follows the cluster. It ends only with an error, or when it is cancelled.

        Errors: CompactedError or NoEvidenceError at a gap, StoreReplacedError at a divergence;
        the client's errors.
        """
        fragment = await self._client.wants_fragments()
        with closing(await self._client.watch_stream()) as stream:
            create = protos.WatchCreateRequest.encode(
                key=b"\0",
                range_end=b"\0",
                start_revision=self.tail.last,
                fragment=fragment,
                stamps=True,
                metadata=True,
            )
            stream.send(protos.WatchRequest.encode(create_request=create))
            storing = asyncio.create_task(self._store())
            tasks = [
                asyncio.create_task(self._read(stream)),
                asyncio.create_task(self._probe(stream)),
            ]
            flush_seconds: float | None = FLUSH_SECONDS
            try:
                done, _ = await asyncio.wait([storing, *tasks], return_when=asyncio.FIRST_COMPLETED)
                # After a failure, wait for the last write however long it takes: the cluster may be
                # lost, and these events with it. Only a cancellation limits the wait.
                flush_seconds = None
                done.pop().result()
            finally:
                for task in tasks:
                    task.cancel()
                self._ended = True
                self._due.set()
                await asyncio.gather(*tasks, return_exceptions=True)
                # An error from here would replace the one that has ended the watch. That may be a
                # divergence, which the caller must see to begin a new lineage.
                with suppress(TimeoutError, UnavailableError, NoEvidenceError):
                    await asyncio.wait_for(storing, flush_seconds)

    # --- receiving --------------------------------------------------------------------------------

    async def _read(self, stream: Stream) -> None:
        events = self.events
        while (body := await stream.receive()) is not None:
            head = WatchHead.decode(body)
            if head.canceled:
                raise refusal(head)
            if head.header.cluster_id not in (0, self._start.cluster):
                raise UnavailableError(f"the cluster ID is now {head.header.cluster_id:x}")
            try:
                has_events = events.add(body, head.fragment, self._time_of_arrival())
                if has_events:
                    self._heard_at = time.monotonic()
                elif not head.created and head.revision >= events.first:
                    # The member has nothing more to send. So if the first revision has not come, it
                    # has no events, as in a new or restored cluster.
                    events.pass_first()
            finally:  # The revisions before an error are stored too.
                if events.opening and not self.continues:
                    self._resume(Fingerprints(*events.opening))
            while self._probes and self._probes[0].revision <= events.last:
                self._reached = self._probes.popleft()
                self._heard_at = time.monotonic()
            if events.size >= FILE_BYTES:
                self._due.set()
                self._room.clear()
                await self._room.wait()
        raise ConnectionLost("the member has ended the watch")

    def _time_of_arrival(self) -> int:
        """Returns the time for events that have none, which are etcd's.

        A restore to a time needs ascending times. So if the clock is set back a little, as by NTP,
        this time stands still until the clock has caught up. A kvnode leader does the same. After a
        larger step it follows the clock, or one wrong reading would date all later events.
        """
        now = now_ms()
        is_small_step_back = 0 < self._arrival_ms - now <= CLOCK_STEP_MS_MAX
        if not is_small_step_back:
            self._arrival_ms = now
        return self._arrival_ms

    def _resume(self, in_cluster: Fingerprints) -> None:
        """Checks the watch's first revision against the tail, and then allows writing."""
        if self.tail.is_stored:
            self._chooser.compare(self.tail, in_cluster, self.events.stamped)
            self._chooser.remember(self.origin, self.tail.last, in_cluster)
        self.continues = True

    async def _probe(self, stream: Stream) -> None:
        """Polls every tick. It raises if the store is another one now, or the watch is stuck."""
        while True:
            # Take this before the read. Events that arrive during it may be newer than its answer,
            # and the revision would seem to have fallen.
            known = max(self.events.last, self._archived_revision)
            probe = await self._client.probe()
            if probe.store != self.origin.store:
                raise UnavailableError(f"the store ID is now {probe.store}")
            if probe.revision < known:
                raise StoreReplacedError(
                    f"it is at revision {probe.revision}, but the archive has reached {known}"
                )
            if self._foreign_backup:
                raise StoreReplacedError(f"it has not taken the backup {self._foreign_backup}")
            self._compare_listed()
            self._probes.append(probe)
            # With a full buffer, `_read` waits for the storage, so silence is not the watch's
            # fault. Otherwise ask for a response, because an idle watch sends none by itself.
            if self.events.size < FILE_BYTES:
                stream.send(PROGRESS_REQUEST)
                waited = time.monotonic() - max(self._heard_at, self._probes[0].monotonic)
                if waited > self._stall_seconds:
                    raise UnavailableError(
                        f"the watch is stuck at revision {self.events.last}, "
                        f"but the cluster is at {probe.revision}"
                    )
            await asyncio.sleep(TICK_SECONDS)

    # --- comparing --------------------------------------------------------------------------------

    async def _compare_end(self) -> None:
        """Checks that the cluster has what others have added to the timeline.

        Errors: StoreReplacedError, NoEvidenceError, the storage's; UnavailableError if only a new
        watch can tell.
        """
        self._compare_listed()
        files, marks = await in_thread(partial(list_end, self._archive.storage, self.tail))
        # A revision marker names the revision of a backup that was ahead of the timeline when it
        # was taken.
        for mark in marks:
            self._compare(mark)
            self._archived_revision = max(self._archived_revision, mark.revision)
        if not files:
            if self.tail.is_stored:
                self.tails_missed += 1
            return
        new = [file for file in files if file.label() not in self._compared]
        if new and not self.tail.is_stored:
            raise UnavailableError("another archiver has begun the timeline")
        deadline = time.monotonic() + TICK_SECONDS
        while files[-1].last > self.events.last and time.monotonic() < deadline:
            await asyncio.sleep(TICK_SECONDS / 20)  # The other archiver's watch is a little ahead.
        if files[-1].last > self.events.last:
            raise UnavailableError("another archiver has continued the timeline meanwhile")
        for file in new:
            self._compare(file.end)
            if not self.events.stamped and not file.is_empty and file.last > self.events.first:
                await self._compare_contents(file)
        self._compared = {file.label() for file in files}

    def _compare_listed(self) -> None:
        """Compares the revisions from `on_archive_listed`. Those ahead of the watch are kept."""
        for end in self._listed:
            self._compare(end)
        self._listed = [end for end in self._listed if end.revision > self.events.last]

    def _compare(self, archived: SyncPoint) -> None:
        """Raises StoreReplacedError if the watch has seen other events at this revision."""
        if fingerprints := self.events.fingerprints(archived.revision):
            Fingerprints(*fingerprints).check(archived)

    async def _compare_contents(self, file: ChangeFile) -> None:
        """Compares every revision of a file, which is needed only on etcd.

        kvnode's fingerprints cover the time of a change, but etcd's can't. If one copy of etcd puts
        a=1 and b=1, and another a=2 and b=1, their last revisions look the same.
        """
        if is_encrypted(file.name):
            raise NoEvidenceError("an encrypted archive can't compare another archiver's files")
        stored = await in_thread(partial(self._archive.storage.read, file.name))
        for sync_point in sync_points_in(decode_changes(self._archive, file, stored)):
            self._compare(sync_point)

    # --- storing ----------------------------------------------------------------------------------

    async def _store(self) -> None:
        """Writes one file each tick, or sooner if the buffer is full, and one more at the end."""
        loop = asyncio.get_running_loop()
        is_last = False
        due_at = loop.time() + TICK_SECONDS / 4
        while not is_last:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(due_at):
                    await self._due.wait()
            self._due.clear()
            due_at = loop.time() + TICK_SECONDS
            # Read both before writing, because they may change meanwhile. A poll that is reached
            # during the write may need events that are not in this file.
            is_last = self._ended
            reached = self._reached
            if not self.continues:
                continue
            await self._retry(partial(self._observe_users, reached or self._start))
            if self.events.size or not self.tail.is_stored:
                await self._store_events()
            elif reached and (is_last or reached.monotonic > self._empty_file_at):
                await self._store_empty_file(reached)
            if reached and reached.monotonic > self._confirms_after:
                self._confirms_after = math.inf
                await self._retry(self._compare_end)
            if reached:
                self._on_stored(self.tail.timeline, reached)

    async def _observe_users(self, probe: RevisionProbe) -> None:
        await self.user_changes.observe(probe.auth_epoch, probe.revision, probe.time_ms)

    async def _store_empty_file(self, probe: RevisionProbe) -> None:
        """Records that the tail's last revision was still the newest at the poll's time.

        Such files follow a change after about 1, 2, 4 and 8 seconds, so that the time just after it
        can soon be restored. Then they become rare, because a bucket charges for each request.
        """
        idle_seconds = max(0, probe.monotonic - self._changed_at)
        pause = idle_seconds if idle_seconds < RECENT_SECONDS else math.inf
        self._empty_file_at = probe.monotonic + min(pause, EMPTY_FILE_SECONDS)
        if probe.revision == self.tail.last and probe.time_ms != self.tail.end_ms:
            file = self.tail._replace(
                first=self.tail.last + 1, start_ms=probe.time_ms, end_ms=probe.time_ms
            )
            await self._append(file, data=b"", leases={})

    async def _store_events(self) -> None:
        data, start_ms, end_ms, leases = self.events.take()
        if not data:  # The first revision of a new or restored cluster has no events.
            start_ms = end_ms = self._start.time_ms
        assert self.events.closing
        fingerprints = Fingerprints(*self.events.closing)
        fingerprint = fingerprints.for_names_in(self._archive)
        # A new timeline also stores the revision at which its watch began.
        first = self.tail.last + 1 if self.tail.is_stored else self.tail.last
        file = ChangeFile(
            self.tail.timeline, first, self.events.last, start_ms, end_ms, fingerprint
        )
        self._heard_at = self._changed_at = time.monotonic()
        self._empty_file_at = 0.0
        self._room.set()
        self._unknown_leases |= leases
        ttls = await self._look_up_ttls(list(self._unknown_leases))
        await self._append(file, data, dict.fromkeys(leases, 0) | ttls)
        self._unknown_leases.difference_update(ttls)
        self._chooser.remember(self.origin, self.tail.last, fingerprints)

    async def _look_up_ttls(self, leases: list[int]) -> dict[int, int]:
        """Returns the granted TTLs in seconds by lease ID, as far as the cluster answers.

        An event has only its lease's ID, but a restore must grant the lease again. The changes
        don't wait for a cluster that is down: a missing TTL goes into a later file.
        """
        ttls: dict[int, int] = {}
        for at in range(0, len(leases), LOOKUPS_AT_ONCE):
            batch = leases[at : at + LOOKUPS_AT_ONCE]
            answers = await asyncio.gather(
                *(self._client.time_to_live(id, timeout=LOOKUP_SECONDS) for id in batch),
                return_exceptions=True,
            )
            ttls |= {
                id: max(0, answer.granted_ttl)
                for id, answer in zip(batch, answers, strict=True)
                if not isinstance(answer, BaseException)
            }
            if batch[-1] not in ttls:  # Each further batch would probably time out too.
                break
        return ttls

    async def _append(self, file: ChangeFile, data: bytes, leases: dict[int, int]) -> None:
        """Stores the next file, in place of a preceding heartbeat file. It retries until done."""
        before = self.tail

        async def write() -> None:
            await self._compare_end()
            await self._chooser.record(self.origin)
            if before.last < self._missed_revision:
                outage = Outage(file.timeline, before.end_ms, file.end_ms)
                await in_thread(partial(write_record, self._archive.storage, outage))
            self._compared.add(file.label())  # A write that fails may still arrive.
            self.tail = await in_thread(partial(write_changes, self._archive, file, data, leases))

        await self._retry(write)
        if before.is_empty:
            with suppress(KvnodeError, OSError):  # a heartbeat file that stays does no harm
                await in_thread(partial(self._archive.storage.remove, [before.name]))

    async def _retry(self, work: Callable[[], Awaitable[None]]) -> None:
        for failures in count():
            try:
                await work()
                return
            except (DiskError, OSError) as error:
                pause = Backoff(TICK_SECONDS, RETRY_SECONDS_MAX).pause(failures, random_fraction())
                self._log(f"the changes can't be stored, the next try is in {pause:.1f}s: {error}")
                await asyncio.sleep(pause)
