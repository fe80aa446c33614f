"""Stores the events of one watch in change files, until the watch breaks. Caller: backup/archiver.

The watch starts *at* the archive's last revision, not after it. If that revision has the stored
fingerprint, the cluster continues the timeline. This also avoids a start at the compacted revision,
whose deletions older versions of etcd leave out.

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
from kvnode.backup.archive import Archive
from kvnode.backup.changes import ChangeFile, hour_now, write_changes
from kvnode.backup.job import NO_KEY
from kvnode.base.backoff import Backoff
from kvnode.base.clock import random_fraction
from kvnode.base.codes import Kind
from kvnode.base.errors import DiskError, KvnodeError, StoreReplacedError, UnavailableError
from kvnode.base.limits import MIB
from kvnode.client.async_client import AsyncClient
from kvnode.client.link import ConnectionLost, Stream
from kvnode.client.results import Response, WatchHead
from kvnode.client.threads import in_thread
from kvnode.client.watch import PROGRESS_REQUEST, refusal
from kvnode.proto import rpc_pb2

TICK_SECONDS = 1.0
FILE_BYTES = 8 * MIB
EMPTY_FILE_MS = 10_000
"""An idle cluster gets an empty file this often, and more often just after a change."""
LATE_SECONDS = 5.0
"""If the watch lags by more, the time of an event's arrival says nothing about its own time."""
STALL_SECONDS = 10.0
"""A watch that lags and delivers nothing for this long has failed."""
CALL_SECONDS = 10.0
LOOKUP_SECONDS = 1.0
LOOKUPS_AT_ONCE = 256
RETRY_SECONDS_MAX = 30.0
FLUSH_SECONDS = 5.0


class WatchClient(AsyncClient):
    """A client that can also open a watch stream whose messages are not decoded."""

    async def watch_stream(self) -> Stream:
        async with asyncio.timeout(self.timeout):
            return await self._link.stream(Kind.WATCH)

    async def wants_fragments(self) -> bool:
        return await self._link.wants_fragments(self.timeout)


class Probe(NamedTuple):
    """The cluster had no revision after this one at a time, which two clocks give."""

    revision: int
    monotonic: float
    time_ms: int


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class ChangeCapture:
    """Continues a timeline after its last file, `tail`.

    For a new timeline, `tail` has no name, and its `last` is the revision to begin with.
    `unknown_leases` collects the leases whose TTL the cluster has not told yet.
    `on_stored` is called with each probe whose revision is in the archive.
    """

    def __init__(
        self, client: WatchClient, archive: Archive, tail: ChangeFile, unknown_leases: set[int],
        on_stored: Callable[[Probe], None], log: Callable[[str], None], stall_seconds: float,
    ) -> None:
        self.tail = tail
        self.events = ChangeBuffer(tail.last, keep_first=not tail.name)
        self.continues = False          # the fingerprint has been compared
        self.exact = 0                  # the fingerprint of `tail` that covers the contents
        self._client = client
        self._archive = archive
        self._unknown_leases = unknown_leases
        self._on_stored = on_stored
        self._log = log
        self._stall_seconds = stall_seconds
        self._probes: deque[Probe] = deque(maxlen=3600)
        self._reached: Probe | None = None
        self._heard_at = time.monotonic()       # when the watch last made progress
        self._changed_ms = tail.end_ms
        self._late = False
        self._ended = False
        self._due = asyncio.Event()
        self._room = asyncio.Event()

    async def run(self, cluster: int, exact: int | None) -> None:
        """Follows the cluster with this ID. It ends only with an error, or when it is cancelled.

        exact: the `exact` of an earlier capture, if that has stored `tail`.
        Errors: CompactedError or StoreReplacedError if the timeline ends here; the client's errors.
        """
        fragment = await self._client.wants_fragments()
        with closing(await self._client.watch_stream()) as stream:
            stream.send(rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(
                key=b"\0", range_end=b"\0", start_revision=self.tail.last, fragment=fragment,
                stamps=True)).SerializeToString())
            storing = asyncio.create_task(self._store())
            tasks = [asyncio.create_task(self._read(stream, cluster, exact)),
                     asyncio.create_task(self._probe(stream, cluster))]
            patience = FLUSH_SECONDS
            try:
                done, _ = await asyncio.wait([storing, *tasks], return_when=asyncio.FIRST_COMPLETED)
                patience = 0
                done.pop().result()
            finally:
                for task in tasks:
                    task.cancel()
                self._ended = True
                self._due.set()
                await asyncio.gather(*tasks, return_exceptions=True)
                with suppress(TimeoutError):
                    await asyncio.wait_for(storing, patience or None)

    # --- receiving --------------------------------------------------------------------------------

    async def _read(self, stream: Stream, cluster: int, exact: int | None) -> None:
        events = self.events
        while (body := await stream.receive()) is not None:
            head = WatchHead.decode(body)
            if head.canceled:
                raise refusal(head)
            _check_cluster(head, cluster)
            now = time.monotonic()
            if events.add(body, head.fragment, max(now_ms(), self.tail.end_ms)):
                self._heard_at = now
                if events.size and not events.stamped:
                    self._late |= not self._reached or now > self._reached.monotonic + LATE_SECONDS
            elif not head.created and head.revision >= events.first:
                events.pass_first()
            if events.opening and not self.continues:
                self._compare(*events.opening, exact)
            while self._probes and self._probes[0].revision <= events.last:
                self._reached, self._heard_at = self._probes.popleft(), now
            if events.size >= FILE_BYTES:
                self._due.set()
                self._room.clear()
                await self._room.wait()
        raise ConnectionLost("the member has ended the watch")

    def _compare(self, full: int, public: int, exact: int | None) -> None:
        """Checks that the cluster has the archive's last revision. Errors: StoreReplacedError."""
        if self.tail.name and full != self.tail.fingerprint:
            if public != self.tail.fingerprint or exact not in (None, full):
                raise StoreReplacedError(f"its revision {self.tail.last} is not the archived one")
            if exact is None and not self.events.stamped:
                raise StoreReplacedError("that can't be ruled out, because an encrypted archive "
                                         f"can't compare etcd's revision {self.tail.last}")
        self.exact, self.continues = full, True

    async def _probe(self, stream: Stream, cluster: int) -> None:
        while True:
            started, known = (time.monotonic(), now_ms()), self.events.last
            found = await self._client.range(NO_KEY)
            _check_cluster(found, cluster)
            if found.revision < max(known, self.events.first):
                raise StoreReplacedError(f"its revision has gone back to {found.revision}")
            self._probes.append(Probe(found.revision, *started))
            if self.events.size < FILE_BYTES:
                stream.send(PROGRESS_REQUEST)
                waited = time.monotonic() - max(self._heard_at, self._probes[0].monotonic)
                if waited > self._stall_seconds:
                    raise UnavailableError(f"the watch is stuck at revision {self.events.last}, "
                                           f"but the cluster is at {found.revision}")
            await asyncio.sleep(TICK_SECONDS)

    # --- storing ----------------------------------------------------------------------------------

    async def _store(self) -> None:
        loop, is_last = asyncio.get_running_loop(), False
        due_at = loop.time() + TICK_SECONDS / 4
        while not is_last:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(due_at):
                    await self._due.wait()
            self._due.clear()
            due_at, is_last, reached = loop.time() + TICK_SECONDS, self._ended, self._reached
            if not self.continues:
                continue
            if self.events.size or not self.tail.name:
                await self._store_events()
            elif reached and self._needs_empty_file(reached.time_ms):
                await self._append(self.tail._replace(
                    first=self.tail.last + 1, start_ms=reached.time_ms, end_ms=reached.time_ms,
                    late=False), b"", {})
            if reached:
                self._on_stored(reached)

    def _needs_empty_file(self, time_ms: int) -> bool:
        pause = 0 if self._ended else min(EMPTY_FILE_MS, self.tail.end_ms - self._changed_ms)
        return time_ms > self.tail.end_ms + pause

    async def _store_events(self) -> None:
        data, start_ms, end_ms, leases = self.events.take()
        assert self.events.closing
        exact, public = self.events.closing
        self._changed_ms = end_ms or now_ms()
        file = self.tail._replace(
            first=self.tail.last + bool(self.tail.name), last=self.events.last,
            start_ms=start_ms or self._changed_ms, end_ms=self._changed_ms,
            fingerprint=public if self._archive.keys.encrypts else exact, late=self._late)
        self._late, self._heard_at = False, time.monotonic()
        self._room.set()
        self._unknown_leases |= leases
        found = await self._look_up(list(self._unknown_leases))
        await self._append(file, data, dict.fromkeys(leases, 0) | found)
        self._unknown_leases.difference_update(found)
        self.exact = exact

    async def _look_up(self, leases: list[int]) -> dict[int, int]:
        """Returns the leases' TTLs, as far as the cluster answers."""
        found: dict[int, int] = {}
        for at in range(0, len(leases), LOOKUPS_AT_ONCE):
            some = leases[at : at + LOOKUPS_AT_ONCE]
            answers = await asyncio.gather(
                *(self._client.time_to_live(id, timeout=LOOKUP_SECONDS) for id in some),
                return_exceptions=True)
            found |= {id: max(0, one.granted_ttl) for id, one in zip(some, answers, strict=True)
                      if not isinstance(one, BaseException)}
            if some[-1] not in found:
                break
        return found

    async def _append(self, file: ChangeFile, data: bytes, leases: dict[int, int]) -> None:
        """Stores the next file, retrying until that works. It replaces an empty file before it."""
        before = self.tail
        for failures in count():
            file = file._replace(hour=max(hour_now(), before.hour))
            try:
                self.tail = await in_thread(
                    partial(write_changes, self._archive, file, data, leases))
                break
            except (DiskError, OSError) as error:
                pause = Backoff(TICK_SECONDS, RETRY_SECONDS_MAX).pause(failures, random_fraction())
                self._log(f"the changes can't be stored, the next try is in {pause:.1f}s: {error}")
                await asyncio.sleep(pause)
        if before.name and before.is_empty and not file.late:
            with suppress(KvnodeError, OSError):    # an empty file that stays does no harm
                await in_thread(partial(self._archive.storage.remove, [before.name]))


def _check_cluster(response: Response, cluster: int) -> None:
    if response.header.cluster_id not in (0, cluster):
        raise StoreReplacedError(
            f"its cluster ID has changed from {cluster:x} to {response.header.cluster_id:x}")
