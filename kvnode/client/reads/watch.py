"""Watches that deliver every event once and in order, even if connections break.

A watch is an iterator of events that an application, a mirror or a lock reads. All watches of a
client share one stream to a member. `WatchStream` opens that stream, and reopens it when it ends.

A progress notification says that all events up to a revision were sent. An idle watch resumes
from there, because the revision of its last event may have been compacted.

Invariants:
  1. A watch always knows the revision to resume from, because a read turns "from now" into a
     number. After a lost stream, a fork or a slow reader, the watch is created again from there.
  2. Only whole revisions are delivered, although a large response may arrive in fragments that
     end inside a revision.
  3. Each creation on a stream has a new ID, so late events for an earlier one are recognized.
  4. A watch never resumes in another history. It fails if the cluster ID has changed, or if a
     linearizable read confirms that the store is behind a revision that the watch has seen.
  5. An open watch is on the stream whether or not anyone reads it, unless its buffer is full.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from enum import Enum, auto
from typing import Self
from weakref import WeakValueDictionary

from kvnode.base.backoff import Backoff
from kvnode.base.codes import STATUS, Grpc, Kind
from kvnode.base.errors import (
    CallerError,
    CompactedError,
    PeerError,
    RequestError,
    StoreReplacedError,
)
from kvnode.base.system.clock import random_fraction
from kvnode.base.text.times import When
from kvnode.base.wire import protos
from kvnode.client.arguments import public
from kvnode.client.concurrency.futures import wait_next
from kvnode.client.links.link import ConnectionLost, Link, Stream
from kvnode.client.messages import range_request
from kvnode.client.misuse import CLOSED
from kvnode.client.reads.revision_lookup import first_revision
from kvnode.client.resource import AsyncResource
from kvnode.client.results import Event, Header, RangeResult, WatchHead, WatchResult

WAITING_BYTES_MAX = 64 << 20
"""A watch buffers this much for a slow reader. Then it pauses until everything has been read."""
KEY_VALUE_BYTES = 400
"""The memory that a decoded event or its prev_kv takes, in addition to its bytes on the wire."""
PROGRESS_SECONDS = 60.0
"""How often idle watches request the store's revision, so that compaction doesn't overtake them."""
BACKOFF = Backoff(0.05, 5.0)
"""The first and the longest pause before reopening a stream that ended soon, without events."""
STABLE_SECONDS = 1.0
"""A stream that has lasted longer than this is reopened without a pause."""

PROGRESS_REQUEST = protos.WatchRequest.encode(progress_request=[b""])
# WatchCreateRequest.FilterType, as items of a packed list.
_NO_PUT = b"\0"
_NO_DELETE = b"\1"
_ALL_WATCHES = -1  # the watch ID in the response to PROGRESS_REQUEST


class WatchStream:
    """The stream that carries all watches of a client. It is open only while a watch needs it.

    timeout: how many seconds a watch may take to start. With None, it waits for a member.
    shared: False for a stream that carries only one watch.
    """

    def __init__(self, link: Link, timeout: float | None = None, shared: bool = True) -> None:
        self.shared = shared
        self.link = link
        self.timeout = timeout
        self._watches: WeakValueDictionary[int, AsyncWatch] = WeakValueDictionary()
        self._unanswered_ids: deque[int] = deque()  # IDs of unanswered create requests, in order
        self._last_id = 0
        self._refusals = 0  # of tokens, in a row
        self._stream: Stream | None = None
        self._wants_fragments = True
        self._confirmed_revision = 0  # by a linearizable read since the stream was opened
        self._had_events = False  # on this stream
        self._task: asyncio.Task[None] | None = None

    def change_timeout(self, timeout: float | None) -> None:
        self.timeout = timeout

    def add(self, watch: AsyncWatch) -> None:
        """Creates the watch on the stream."""
        self._last_id += 1
        watch._on_added(self._last_id)
        self._watches[self._last_id] = watch
        if self._task is None:
            self._task = self.link.spawn(self._run())
            self._task.add_done_callback(self._on_stopped)
        elif self._stream is not None:
            self._create(self._last_id, watch, self._stream)

    def drop(self, id: int) -> None:
        """Cancels a watch, and closes the stream if it was the last one."""
        self._watches.pop(id, None)
        if self._task is not None and not self._watches:
            self._task.cancel()
            self._task = self._stream = None
        elif self._stream is not None:
            cancel = protos.WatchCancelRequest.encode(watch_id=id)
            self._stream.send(protos.WatchRequest.encode(cancel_request=cancel))

    def request_progress(self) -> None:
        """Requests a progress notification, which all watches receive through `on_progress`."""
        if self._stream is not None:
            self._stream.send(PROGRESS_REQUEST)

    def on_progress(self, revision: int) -> None:
        """Advances the watches that existed on the member when it sent this notification."""
        for watch in list(self._watches.values()):
            # A newer watch may still lack old events, and would skip them when it resumes.
            # A watch certainly existed if the store has changed since it was created, or if it is
            # the only one that can have asked.
            if watch.created_at is not None and (watch.created_at < revision or not self.shared):
                watch._on_progress(revision)

    def _on_stopped(self, task: asyncio.Task[None]) -> None:
        """Ends the watches if the stream was refused or the client was closed."""
        error = CallerError(CLOSED) if task.cancelled() else task.exception()
        if task is self._task:
            self._task = None
            for watch in list(self._watches.values()):
                watch._end(error)

    async def _run(self) -> None:
        loop = self.link.loop
        failures = 0
        while True:
            started = loop.time()
            self._had_events = False
            with suppress(PeerError):
                self._wants_fragments = await self.link.wants_fragments(self.timeout)
                await self._follow(await self.link.stream(Kind.WATCH))
            if self._had_events or loop.time() - started > STABLE_SECONDS:
                failures = 0
            await asyncio.sleep(BACKOFF.pause(failures - 1, random_fraction()) if failures else 0)
            failures += 1

    async def _follow(self, stream: Stream) -> None:
        """Creates all watches on a new stream, and delivers its responses until it ends."""
        timer: asyncio.TimerHandle

        def poll_progress() -> None:
            nonlocal timer
            self.request_progress()
            timer = self.link.loop.call_later(PROGRESS_SECONDS, poll_progress)

        timer = self.link.loop.call_later(PROGRESS_SECONDS, poll_progress)
        self._stream = stream
        self._unanswered_ids.clear()
        self._confirmed_revision = 0
        try:
            for id, watch in list(self._watches.items()):
                self._create(id, watch, stream)
            while (body := await stream.receive()) is not None:
                await self._on_response(WatchResult.decode(body), len(body))
        finally:
            timer.cancel()
            if self._stream is stream:
                self._stream = None
                for watch in list(self._watches.values()):
                    watch._on_stream_lost()
            stream.close()

    def _create(self, id: int, watch: AsyncWatch, stream: Stream) -> None:
        self._unanswered_ids.append(id)
        stream.send(watch._start_creation(self._wants_fragments))

    async def _on_response(self, response: WatchResult, size: int) -> None:
        if response.created:
            # The response to a refused creation has no watch ID, so match by order.
            watch = self._watches.get(self._unanswered_ids.popleft())
        elif response.watch_id == _ALL_WATCHES:
            self.on_progress(response.revision)
            return
        else:
            watch = self._watches.get(response.watch_id)
        if watch is None:
            return  # it has been closed
        if response.canceled:
            error = refusal(response)
            self._refusals += 1
            if self.link.renew_login(error.code, self._refusals):
                raise ConnectionLost(error.text)  # all watches resume on a new stream
            self._refusals = 0
            watch._end(error)
        elif response.created and response.watch_id != watch.id:
            watch._end(
                RequestError.of_grpc(
                    Grpc.UNIMPLEMENTED,
                    "the server ignores the IDs of watches, as `etcd grpc-proxy` "
                    "does, so their events can't be told apart: connect to the members directly",
                )
            )
        elif response.created:
            self._refusals = 0
            await self._on_created(watch, response.header)
        else:
            if response.events:
                self._had_events = True
            watch._on_events(response, size)

    async def _on_created(self, watch: AsyncWatch, header: Header) -> None:
        """Lets a watch continue, unless the member has diverged from what the watch has seen."""
        id = watch.id
        try:
            watch._record_header(header)
            if max(header.revision, self._confirmed_revision) < watch._seen_revision:
                await self._confirm_history(watch)
        except (StoreReplacedError, RequestError) as error:
            if watch.id == id:
                watch._end(error)
        if watch.id == id:  # it has not ended meanwhile
            watch._on_created(header.revision)

    async def _confirm_history(self, watch: AsyncWatch) -> None:
        """Distinguishes a lagging member from a restored store. Errors: StoreReplacedError."""
        header = await watch._read_header(timeout=None)
        self._confirmed_revision = header.revision
        if header.revision < watch._seen_revision:
            raise StoreReplacedError(
                f"its revision has gone back from {watch._seen_revision} to {header.revision}"
            )


@asynccontextmanager
async def event_timeout(seconds: float | None) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, with a message for the reader of a watch."""
    try:
        async with asyncio.timeout(seconds):
            yield
    except TimeoutError:
        raise TimeoutError(f"no event arrived within {seconds} s") from None


def refusal(response: WatchHead) -> RequestError:
    """Returns the error for a watch that the node has cancelled."""
    if response.compact_revision:
        return CompactedError(response.compact_revision)
    for code, (_, text) in STATUS.items():
        if text and text in response.cancel_reason:
            return RequestError(code)
    return RequestError.of_grpc(Grpc.FAILED_PRECONDITION, response.cancel_reason)


class _WatchState(Enum):
    """After FAILED or CLOSED, the reader still gets the events that are buffered."""

    ACTIVE = auto()
    FAILED = auto()
    CLOSED = auto()


@public
class AsyncWatch(AsyncResource, AsyncIterator[Event]):
    """The changes of a key or a range, as `Event` objects.

    Each event is delivered once and in revision order, even if connections break. No event is
    missed after the watch is opened. Closing it ends the iteration, even if a reader is waiting.

    Errors while reading: CompactedError if the history that it needs has been compacted,
    StoreReplacedError if the store was replaced or restored, and RequestError if the node refuses
    the watch. After a TimeoutError, the watch can be read again.
    """

    def __init__(
        self,
        stream: WatchStream,
        key: bytes,
        range_end: bytes = b"",
        start_revision: When = 0,
        *,
        puts: bool = True,
        deletes: bool = True,
        prev_kv: bool = False,
        timeout: float | None = None,
        stamps: bool = False,
        metadata: bool = False,
    ) -> None:
        self.id: int | None = None  # while it is on the stream
        self.created_at: int | None = None  # the store's revision when the member created it
        self._stream = stream
        self._link = stream.link
        self._key = key
        self._range_end = range_end
        self._filters = (b"" if puts else _NO_PUT) + (b"" if deletes else _NO_DELETE)
        self._prev_kv = prev_kv
        self._timeout = timeout
        self._stamps = stamps
        self._metadata = metadata
        self._start = start_revision
        self._next_revision = start_revision if isinstance(start_revision, int) else 0
        self._cluster_id = 0
        self._seen_revision = 0  # the highest revision that the store is known to have had
        self._events: deque[Event] = deque()
        self._partial: list[Event] = []  # events of a revision that the next fragment continues
        self._waiting_bytes = 0
        self._changed = asyncio.Event()
        self._state = _WatchState.ACTIVE
        self._error: BaseException | None = None  # why it has FAILED

    def _describe(self) -> str:
        return f"{self._key!r}, revision={self.revision}, connected={self.connected}"

    @property
    def revision(self) -> int:
        """The revision up to which all events have been delivered."""
        return (self._events[0].kv.mod_revision if self._events else self._next_revision) - 1

    @property
    def connected(self) -> bool:
        """Whether a member is serving the watch now."""
        return self.created_at is not None and not self._link.inherited

    async def open(self) -> Self:
        """Starts the watch, and waits until a member serves it. Idempotent.

        Errors: RequestError if the server refuses it. UnavailableError if it starts from now and no
        member responds. A watch with a start revision keeps trying in the background instead.
        """
        await self._resolve_start()
        try:
            with suppress(TimeoutError, CompactedError, StoreReplacedError):  # left to the reader
                async with asyncio.timeout(self._stream.timeout):
                    await self._wait_connected()
        except BaseException:
            self._leave()
            raise
        return self

    async def close(self) -> None:
        """Ends the watch, and wakes any waiting reader. Idempotent. Errors: none."""
        self._end()

    async def __anext__(self) -> Event:
        if not self._events and not await self._wait():
            raise StopAsyncIteration
        return self._events.popleft()

    async def take(self, timeout: float | None = None) -> list[Event]:
        """Waits for events and returns all that have arrived, in whole revisions; [] if closed.

        timeout: how many seconds to wait. None uses the watch's timeout.

        Errors: TimeoutError if no event arrives in time; the watch stays open. CompactedError if
        the history that it needs has been compacted. StoreReplacedError if the store was replaced
        or restored. RequestError if the server refuses the watch.
        """
        await self._wait(timeout)
        events = list(self._events)
        self._events.clear()
        return events

    def _put_back(self, events: list[Event]) -> None:
        """Undoes a `take` whose caller was interrupted."""
        self._events.extendleft(reversed(events))

    def _request_progress(self) -> None:
        """Makes `revision` advance soon, even without events. Repeat the call until it has.

        The first call moves the watch to a stream of its own. On a shared one, the response might
        be for an earlier request, and etcd sends none while any watch starts in the future.
        """
        # A large revision that is arriving may fill the memory that the node allows this client,
        # and the node would then refuse further requests.
        if not self.connected or self._partial:
            return
        if self._stream.shared:
            self._leave()
            self._stream = WatchStream(self._link, self._stream.timeout, shared=False)
            self._stream.add(self)
        else:
            self._stream.request_progress()

    async def _resolve_start(self) -> None:
        """Turns "from now" into a revision."""
        if not self._next_revision:
            header = await self._read_header(self._stream.timeout)
            start = await first_revision(self._link, self._start, self._stream.timeout)
            if not self._next_revision:  # another task may have set it meanwhile
                self._next_revision = start or header.revision + 1

    async def _read_header(self, timeout: float | None) -> Header:
        """Returns the header of a linearizable read."""
        key = self._key
        if not key and self._range_end:  # a watched range may start at "", but a read may not
            key = b"\0"
        probe = range_request(key, count_only=True)
        response: RangeResult = await self._link.request(Kind.RANGE, probe, timeout)
        self._record_header(response.header)
        return response.header

    def _record_header(self, header: Header) -> None:
        """Records which store responded. Errors: StoreReplacedError if it is another cluster."""
        known = self._cluster_id
        reported = header.cluster_id
        if known and reported and known != reported:
            raise StoreReplacedError(f"its cluster ID has changed from {known:x} to {reported:x}")
        self._cluster_id = known or reported
        self._seen_revision = max(self._seen_revision, header.revision)

    def _end(self, error: BaseException | None = None) -> None:
        """Closes the watch, or makes it raise `error` after the buffered events."""
        self._error = error
        self._state = _WatchState.CLOSED if error is None else _WatchState.FAILED
        self._leave()
        self._changed.set()

    async def _wait(self, timeout: float | None = None) -> bool:
        """Waits until there are events. Returns False if the watch is closed instead."""
        await self._resolve_start()
        async with event_timeout(self._timeout if timeout is None else timeout):
            while not self._events and self._state is not _WatchState.CLOSED:
                await self._wait_change()
        return bool(self._events)

    async def _wait_connected(self) -> None:
        while not (self.connected or self._events or self._state is _WatchState.CLOSED):
            await self._wait_change()

    async def _wait_change(self) -> None:
        """Joins the stream if necessary, and waits until the state of the watch changes."""
        if self._error is not None:
            raise self._error
        self._link.check_open()
        if self.id is None:
            self._stream.add(self)
        await wait_next(self._changed)

    def _leave(self) -> None:
        id = self.id
        self.id = self.created_at = None
        if id is not None and not self._link.inherited:
            self._stream.drop(id)

    def __del__(self) -> None:
        if self.id is not None:
            self._link.call_from_any_thread(self._stream.drop, self.id)

    # --- called by the stream ---------------------------------------------------------------------

    def _on_added(self, id: int) -> None:
        self.id = id

    def _on_created(self, revision: int) -> None:
        self.created_at = revision
        self._changed.set()

    def _on_stream_lost(self) -> None:
        self.created_at = None

    def _start_creation(self, fragments: bool) -> bytes:
        """Drops any partial revision. Returns the WatchRequest that starts at the next one."""
        self.created_at = None
        self._partial = []
        create = protos.WatchCreateRequest.encode(
            key=self._key,
            range_end=self._range_end,
            start_revision=self._next_revision,
            progress_notify=True,
            filters=self._filters,
            prev_kv=self._prev_kv,
            watch_id=self.id,
            fragment=fragments,
            stamps=self._stamps,
            metadata=self._metadata,
        )
        return protos.WatchRequest.encode(create_request=create)

    def _on_events(self, response: WatchResult, size: int) -> None:
        """Handles events, a fragment of events, or a progress notification."""
        if not response.events:
            self._on_progress(response.revision)
            return
        if not self._events and not self._partial:
            self._waiting_bytes = 0
        key_values = len(response.events)
        if self._prev_kv:
            key_values *= 2
        if self._stamps:  # a stamp is counted like another KeyValue
            key_values *= 2
        self._waiting_bytes += size + key_values * KEY_VALUE_BYTES
        self._seen_revision = max(self._seen_revision, response.revision)
        events = self._partial
        events += response.events
        whole = len(events)
        if response.fragment:
            last = events[-1].kv.mod_revision
            whole = bisect_left(events, last, key=lambda event: event.kv.mod_revision)
        self._partial = events[whole:]
        del events[whole:]
        if not events:
            return
        self._events.extend(events)
        self._next_revision = events[-1].kv.mod_revision + 1
        if self._waiting_bytes > WAITING_BYTES_MAX:
            self._leave()
        self._changed.set()

    def _on_progress(self, revision: int) -> None:
        """Records that all events up to `revision` have arrived."""
        self._next_revision = max(self._next_revision, revision + 1)
        self._seen_revision = max(self._seen_revision, revision)

    def _move_to(self, stream: WatchStream) -> None:
        """Continues on the stream of a forked child."""
        self.id = self.created_at = None
        self._changed = asyncio.Event()
        if self._events:  # the fork may have interrupted `_on_events`
            self._on_progress(self._events[-1].kv.mod_revision)
        self._stream = stream
        self._link = stream.link
