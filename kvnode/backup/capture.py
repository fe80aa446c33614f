"""Stores the events of one watch in change files, until the watch breaks. Caller: backup/archiver.

Three tasks share a buffer of events: `_read` fills it, `_store` writes it to a file every tick, and
`_probe` checks that the watch keeps up.

The watch starts *at* the archive's last revision, not after it, so that backup/timeline_choice can
compare that revision. This also avoids a start at the compacted revision, whose deletions older
versions of etcd leave out.

A watch can't tell an idle cluster from a member that is cut off. So every tick makes a *probe*, a
linearizable read of the revision. The probe is *reached* once the watch has responded after it, and
has delivered that revision.

Invariants:
  1. Nothing is stored before the fingerprint has been compared.
  2. Only events advance the position. A progress notification never does.
  3. Reading stops while FILE_BYTES wait for the storage. Only a larger revision exceeds that.
  4. What has been received is stored, also after the watch has failed.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from itertools import count
from typing import NamedTuple

from kvnode._core.codec.changes import ChangeBuffer
from kvnode.backup.clocks import now_ms
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.changes import ChangeFile, list_files, write_changes
from kvnode.backup.snapshot_backup import NO_KEY
from kvnode.backup.timeline_choice import Fingerprints, TimelineChooser
from kvnode.base.backoff import Backoff
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import (
    DiskError,
    KvnodeError,
    RequestError,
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
from kvnode.client.results import RevisionAtResult, WatchHead

TICK_SECONDS = 1.0
FILE_BYTES = 8 * MIB
EMPTY_FILE_SECONDS = 10.0
"""An idle cluster gets an empty file this often, and more often just after a change."""
STALL_SECONDS = 10.0
"""A watch that lags and delivers nothing for this long has failed."""
CALL_SECONDS = 10.0
LOOKUP_SECONDS = 1.0
LOOKUPS_AT_ONCE = 256
RETRY_SECONDS_MAX = 30.0
FLUSH_SECONDS = 5.0
_PROBES_MAX = 3600  # those of an hour
_NOW = protos.RevisionAtRequest.encode(now=True)


class RevisionProbe(NamedTuple):
    """At one moment, the cluster with this ID had no revision after this one."""

    cluster: int
    revision: int
    monotonic: float
    own_ms: int
    node_ms: int
    """It is 0 on etcd, which does not tell its time."""

    @property
    def time_ms(self) -> int:
        """The moment by the clock that dates the changes."""
        return self.node_ms or self.own_ms


class WatchClient(AsyncClient):
    """A client that can also probe, and open a watch stream whose messages are not decoded."""

    _is_etcd = False

    async def probe(self) -> RevisionProbe:
        started = time.monotonic(), now_ms()
        if not self._is_etcd:
            try:
                body = await self._link.call(Kind.REVISION_AT, _NOW, self.timeout)
                found = RevisionAtResult.decode(body)
                return RevisionProbe(
                    found.header.cluster_id, found.revision_at, *started, found.now_ms
                )
            except RequestError as error:
                if error.code != Code.UNKNOWN_KIND:
                    raise
                self._is_etcd = True
        header = (await self.range(NO_KEY)).header
        return RevisionProbe(header.cluster_id, header.revision, *started, node_ms=0)

    async def watch_stream(self) -> Stream:
        async with asyncio.timeout(self.timeout):
            return await self._link.stream(Kind.WATCH)

    async def wants_fragments(self) -> bool:
        return await self._link.wants_fragments(self.timeout)


class ChangeCapture:
    """Continues a timeline after its last file.

    tail: from `chooser.find_tail`.
    start: a probe of the cluster to follow.
    unknown_leases: collects the leases whose TTL the cluster has not told yet.
    on_stored: is called with the timeline and each probe whose revision is in the archive.
    """

    def __init__(
        self,
        client: WatchClient,
        archive: Archive,
        tail: ChangeFile,
        start: RevisionProbe,
        chooser: TimelineChooser,
        unknown_leases: set[int],
        on_stored: Callable[[str, RevisionProbe], None],
        log: Callable[[str], None],
        stall_seconds: float,
    ) -> None:
        self.tail = tail
        self.events = ChangeBuffer(tail.last, keep_first=not tail.is_stored)
        self.continues = False  # the fingerprint has been compared
        self._archived_revision = tail.last  # this archiver or another has stored it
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
        self._heard_at = time.monotonic()  # when the watch last made progress
        self._changed_at = start.monotonic  # when events were last stored
        self._empty_file_at = start.monotonic  # a later probe gets an empty file
        self._ended = False
        self._due = asyncio.Event()  # wakes `_store` early
        self._room = asyncio.Event()  # wakes `_read` after the buffer was full

    def on_archive_listed(self, last_revision: int) -> None:
        """Notes how far the timeline reaches. A cluster that is behind that has been replaced."""
        self._archived_revision = last_revision

    def store_probe_after(self, moment: float) -> None:
        """Makes the next probes write a file, even if the cluster is idle."""
        self._changed_at = self._empty_file_at = moment

    async def run(self) -> None:
        """Follows the cluster. It ends only with an error, or when it is cancelled.

        Errors: CompactedError or StoreReplacedError if the timeline ends here; the client's errors.
        """
        fragment = await self._client.wants_fragments()
        with closing(await self._client.watch_stream()) as stream:
            create = protos.WatchCreateRequest.encode(
                key=b"\0",
                range_end=b"\0",
                start_revision=self.tail.last,
                fragment=fragment,
                stamps=True,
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
                flush_seconds = None  # Only a cancellation gives up received events.
                done.pop().result()
            finally:
                for task in tasks:
                    task.cancel()
                self._ended = True
                self._due.set()
                await asyncio.gather(*tasks, return_exceptions=True)
                with suppress(TimeoutError):
                    await asyncio.wait_for(storing, flush_seconds)

    # --- receiving --------------------------------------------------------------------------------

    async def _read(self, stream: Stream) -> None:
        events = self.events
        while (body := await stream.receive()) is not None:
            head = WatchHead.decode(body)
            if head.canceled:
                raise refusal(head)
            self._check_cluster(head.header.cluster_id)
            try:
                has_events = events.add(body, head.fragment, self._time_of_arrival())
                if has_events:
                    self._heard_at = time.monotonic()
                elif not head.created and head.revision >= events.first:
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
        """Dates etcd's events. As on a leader, the time stands still after a small step back."""
        now = now_ms()
        is_small_step_back = 0 < self._arrival_ms - now <= CLOCK_STEP_MS_MAX
        if not is_small_step_back:
            self._arrival_ms = now
        return self._arrival_ms

    def _resume(self, found: Fingerprints) -> None:
        if self.tail.is_stored:
            self._chooser.compare(self.tail, found, self.events.stamped)
            self._chooser.remember(self.tail, found)
        self.continues = True

    def _check_cluster(self, cluster: int) -> None:
        if cluster not in (0, self._start.cluster):
            raise StoreReplacedError(
                f"its cluster ID has changed from {self._start.cluster:x} to {cluster:x}"
            )

    async def _probe(self, stream: Stream) -> None:
        while True:
            known = max(self.events.last, self._archived_revision)
            found = await self._client.probe()
            self._check_cluster(found.cluster)
            if found.revision < known:
                raise StoreReplacedError(
                    f"it is at revision {found.revision}, but the timeline has reached {known}"
                )
            self._probes.append(found)
            if self.events.size < FILE_BYTES:
                stream.send(PROGRESS_REQUEST)
                waited = time.monotonic() - max(self._heard_at, self._probes[0].monotonic)
                if waited > self._stall_seconds:
                    raise UnavailableError(
                        f"the watch is stuck at revision {self.events.last}, "
                        f"but the cluster is at {found.revision}"
                    )
            await asyncio.sleep(TICK_SECONDS)

    # --- storing ----------------------------------------------------------------------------------

    async def _store(self) -> None:
        loop = asyncio.get_running_loop()
        is_last = False
        due_at = loop.time() + TICK_SECONDS / 4
        while not is_last:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(due_at):
                    await self._due.wait()
            self._due.clear()
            due_at = loop.time() + TICK_SECONDS
            # Both may change while this round waits for the storage.
            is_last = self._ended
            reached = self._reached
            if not self.continues:
                continue
            if self.events.size or not self.tail.is_stored:
                await self._store_events()
            elif reached and (is_last or reached.monotonic > self._empty_file_at):
                await self._store_empty_file(reached)
            if reached:
                self._on_stored(self.tail.timeline, reached)

    async def _store_empty_file(self, probe: RevisionProbe) -> None:
        idle_seconds = max(0, probe.monotonic - self._changed_at)
        self._empty_file_at = probe.monotonic + min(idle_seconds, EMPTY_FILE_SECONDS)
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
        if self._archive.keys.encrypts:
            fingerprint = fingerprints.without_contents
        else:
            fingerprint = fingerprints.with_contents
        # A new timeline also stores the revision at which its watch began.
        first = self.tail.last + 1 if self.tail.is_stored else self.tail.last
        file = ChangeFile(
            self.tail.timeline, first, self.events.last, start_ms, end_ms, fingerprint
        )
        self._heard_at = self._changed_at = time.monotonic()
        self._empty_file_at = 0.0
        self._room.set()
        self._unknown_leases |= leases
        found = await self._look_up(list(self._unknown_leases))
        await self._append(file, data, dict.fromkeys(leases, 0) | found)
        self._unknown_leases.difference_update(found)
        self._chooser.remember(self.tail, fingerprints)

    async def _look_up(self, leases: list[int]) -> dict[int, int]:
        """Returns the leases' TTLs, as far as the cluster answers."""
        found: dict[int, int] = {}
        for at in range(0, len(leases), LOOKUPS_AT_ONCE):
            some = leases[at : at + LOOKUPS_AT_ONCE]
            answers = await asyncio.gather(
                *(self._client.time_to_live(id, timeout=LOOKUP_SECONDS) for id in some),
                return_exceptions=True,
            )
            found |= {
                id: max(0, one.granted_ttl)
                for id, one in zip(some, answers, strict=True)
                if not isinstance(one, BaseException)
            }
            if some[-1] not in found:
                break
        return found

    async def _append(self, file: ChangeFile, data: bytes, leases: dict[int, int]) -> None:
        """Stores the next file, retrying until that works. It replaces an empty file before it."""
        before = self.tail
        for failures in count():
            try:
                if failures and await in_thread(partial(self._was_overtaken, file)):
                    raise UnavailableError("another archiver has continued the timeline meanwhile")
                self.tail = await in_thread(
                    partial(write_changes, self._archive, file, data, leases)
                )
                break
            except (DiskError, OSError) as error:
                pause = Backoff(TICK_SECONDS, RETRY_SECONDS_MAX).pause(failures, random_fraction())
                self._log(f"the changes can't be stored, the next try is in {pause:.1f}s: {error}")
                await asyncio.sleep(pause)
        if before.is_empty:
            with suppress(KvnodeError, OSError):  # an empty file that stays does no harm
                await in_thread(partial(self._archive.storage.remove, [before.name]))

    def _was_overtaken(self, file: ChangeFile) -> bool:
        """While this site was cut off, a copy of its cluster may have taken over the timeline."""
        stored = list_files(self._archive.storage, file.timeline, file.first)
        return any(other.label() != file.label() for other in stored)
