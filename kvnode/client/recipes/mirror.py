"""Mirrors: in-memory copies of a prefix that a watch keeps up to date.

A mirror reads a range once and then applies the events of a watch.

Invariants:
  1. No thread sees half of a revision, because one call of dict.update applies it. That call sets
     deleted keys to None, and they are removed afterwards. Readers take no lock, which a fork or
     a signal handler could find held.
  2. If the history that a mirror needs was compacted, or the store was replaced, it reads the range
     again and reports the differences as events.
  3. A mirror starts from its cache only if no member responds, never after a refusal. It then reads
     the whole range as soon as it can, because the cache may be from another history.
"""

from __future__ import annotations

import asyncio
import logging
import time
import warnings
from collections import OrderedDict
from collections.abc import AsyncIterator, ItemsView, Iterator, KeysView, Mapping, ValuesView
from contextlib import suppress
from functools import partial
from itertools import count
from operator import attrgetter
from typing import Any, Self, overload
from weakref import WeakSet

from kvnode.base.backoff import Backoff
from kvnode.base.codes import Kind
from kvnode.base.errors import (
    CallerError,
    CompactedError,
    RequestError,
    StoreReplacedError,
    UnavailableError,
    is_too_large,
)
from kvnode.client.arguments import public
from kvnode.client.concurrency.futures import wait_next
from kvnode.client.concurrency.threads import in_thread
from kvnode.client.messages import Data, as_bytes, as_folder, prefix_range, range_request
from kvnode.client.misuse import require_prefix
from kvnode.client.reads.watch import AsyncWatch, WatchStream, event_timeout
from kvnode.client.recipes.bytes_dict import BytesDict
from kvnode.client.recipes.key_codec import LIST_FORMS, Codec
from kvnode.client.recipes.mirror_cache import Contents, MirrorCache
from kvnode.client.recipes.nested_data import NestingError, nest
from kvnode.client.resource import AsyncResource
from kvnode.client.results import Event, Header, KeyValue

PAGE_KEYS = 1000
"""Keys per request while reading the range, unless their values are too large for a response."""
PAUSE_SECONDS = 5.0
"""The pause after an error. Even a refusal is retried, because permissions may be restored."""
CACHE_WAIT_SECONDS = 5.0
"""How long a client without a timeout waits for the store before it uses the cache."""
SAVE_PAUSE_SECONDS = 1.0
"""The pause after writing the cache."""
REFRESH_SECONDS = 600.0
"""A cache is written this often without a change, to record that it is still current."""
MISSED_KEYS_MAX = 10_000
"""The maximum number of keys, created and deleted between two reads, that a reader is told of."""
PROGRESS_BACKOFF = Backoff(0.01, 1.0)
"""The pauses between the progress requests of a wait. Most waits end with an event before that."""


class MirrorView(Mapping[bytes, bytes]):
    """The methods that read a mirror. They are the same with and without asyncio."""

    def _source(self) -> AsyncMirror:
        raise NotImplementedError

    def _loaded(self) -> AsyncMirror:
        source = self._source()
        if not source._revision:
            raise CallerError("the mirror is not open yet: use `await` or `async with` on it")
        return source

    def _find(self, key: Data) -> KeyValue | None:
        source = self._loaded()
        whole = as_bytes(key)
        require_prefix(whole, source._prefix)
        return source._kvs.get(whole)

    @property
    def revision(self) -> int:
        """The revision that the mirror shows. It includes every change up to this one."""
        return self._source()._revision

    @property
    def connected(self) -> bool:
        """Whether changes are arriving. If not, the contents may be stale until it reconnects."""
        watch = self._source()._watch
        return watch is not None and watch.connected

    @property
    def stale(self) -> bool:
        """Whether the contents come from the cache file, because the store has not responded."""
        return self._source()._stale

    @property
    def age(self) -> float:
        """How many seconds ago stale contents were last known to be current. Otherwise 0."""
        return max(0.0, time.time() - self._source()._current_at) if self.stale else 0.0

    def __getitem__(self, key: Data) -> bytes:
        kv = self._find(key)
        if kv is None:
            raise KeyError(key)
        return kv.value

    @overload
    def get(self, key: Data) -> bytes | None: ...
    @overload
    def get[T](self, key: Data, default: T) -> bytes | T: ...
    def get(self, key: Data, default: Any = None) -> Any:
        """Returns the key's value.

        key: the whole key, including the prefix, as bytes or str.
        default: the result if the key doesn't exist.

        Errors: TypeError for a key of another type, and ValueError for one without the prefix.
        """
        kv = self._find(key)
        return default if kv is None else kv.value

    @public
    def key_value(self, key: Data) -> KeyValue | None:
        """Returns the key with its value, revisions and lease, or None if it doesn't exist.

        Errors: TypeError for a key of another type, and ValueError for one without the prefix.
        """
        return self._find(key)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.copy())

    def __len__(self) -> int:
        return self._loaded()._count

    def __eq__(self, other: object) -> bool:
        return self.copy() == other

    def copy(self) -> BytesDict:
        """Returns all keys and values as of one revision. Lookups accept a str. Errors: none."""
        source = self._loaded()
        values = {key: kv.value for key, kv in source._kvs.copy().items() if kv is not None}
        return BytesDict(values, source._prefix)

    @public
    def nested(self, *, lists: str = "json", exact: bool = False) -> dict[str, Any]:
        """Returns the keys of one revision as nested data, as `kvnode export --format yaml` does.

        Below /shop/, the key /shop/db/port with the value 5432 gives {"db": {"port": 5432}}.
        A value has the type that it had in its imported file, by the rules of YAML 1.2. For any
        other key, plain numbers, lists in JSON, true, false and null are converted, the last three
        also in spellings such as False and ~. All other values are str. Unlike an export, it
        includes the keys that have a lease. It emits a UserWarning if there are no keys, or if
        `exact` seems to be missing.

        lists: how the import stored lists: "json", "numbered" or "padded".
        exact: the keys come from `kvnode import --exact`. A value that is not JSON becomes a str.
        Both are needed only if the store keeps no metadata, as etcd doesn't.

        Errors: ValueError if a key is also a folder, if a key or its value is not UTF-8, or if all
        keys are outside the prefix's folder, as app.port is for the prefix "app.".
        With `exact`, also if a name has a ~ that is not escaped.
        """
        if lists not in LIST_FORMS:
            raise ValueError(f"lists must be one of {', '.join(LIST_FORMS)}, not {lists!r}")
        folder = as_folder(self._source()._prefix)
        kvs = [*filter(None, self._loaded()._kvs.copy().values())]
        inside = sorted((kv for kv in kvs if kv.key.startswith(folder)), key=attrgetter("key"))
        if kvs and not inside:
            raise ValueError(f"none of the mirror's keys is in {folder!r}: only / starts a level")
        codec = Codec(folder, exact, lists)
        try:
            tree = nest(inside, codec)
        except NestingError as error:
            raise ValueError("\n".join(["these keys can't be nested", *error.args])) from None
        if not inside:
            warnings.warn(f"there are no keys under {folder!r}", stacklevel=3)  # past `public`
        elif codec.seems_to_lack_exact(inside):
            warnings.warn(
                "values are JSON, and quotes stay; after an exact import, pass exact=True",
                stacklevel=3,
            )
        return tree

    def keys(self) -> KeysView[bytes]:
        """Returns all keys as of one revision. Errors: none."""
        return self.copy().keys()

    def items(self) -> ItemsView[bytes, bytes]:
        """Returns all (key, value) pairs as of one revision. Errors: none."""
        return self.copy().items()

    def values(self) -> ValuesView[bytes]:
        """Returns all values as of one revision. Errors: none."""
        return self.copy().values()


@public
class AsyncMirror(MirrorView, AsyncResource):
    """Maps the keys with a prefix to their current values.

    Keys include the prefix and may be str or bytes. Reading sends no request and is safe from any
    thread. A closed mirror keeps its contents, and its `changes` iterators end.
    """

    def __init__(self, watches: WatchStream, prefix: Data, cache: MirrorCache | None) -> None:
        self._revision = 0
        self._kvs: dict[bytes, KeyValue | None] = {}  # None marks a key that is being deleted
        self._count = 0
        self._prefix = as_bytes(prefix)
        self._readers: WeakSet[AsyncChanges] = WeakSet()
        self._link = watches.link
        self._watches = watches
        self._key, self._range_end = prefix_range(prefix)
        self._name = self._prefix.decode(errors="replace")
        self._watch: AsyncWatch | None = None
        self._task: asyncio.Task[None] | None = None
        self._started = asyncio.Event()  # the first attempt to follow the store has ended
        self._changed = asyncio.Event()  # since `_take`
        self._advanced = asyncio.Event()  # wakes `wait_for_revision`
        self._current_at = 0.0  # when the contents were last known to be current
        self._stale = False
        self._cache = cache
        self._saver: asyncio.Task[None] | None = None
        self._cache_write: asyncio.Future[None] | None = None

    def _describe(self) -> str:
        if not self._revision:
            return f"{self._prefix!r}, not open yet"
        state = f"revision={self.revision}, connected={self.connected}, len={len(self)}"
        return f"{self._prefix!r}, {state}: {self.copy()!r}"

    def _source(self) -> AsyncMirror:
        return self

    async def open(self) -> Self:
        """Reads the keys, and starts watching them for changes. Idempotent."""
        if self._task is None or self._task.done():
            self._start(await self._load_first())
            try:
                await self._wait_started()
            except BaseException:
                await self.close()
                raise
        return self

    async def close(self) -> None:
        """Stops updating the mirror. Idempotent. Errors: none."""
        if self._task is not None and not self._task.done() and not self._link.inherited:
            self._task.cancel()
            await asyncio.wait(filter(None, (self._task, self._saver)))

    def changes(self, timeout: float | None = None) -> AsyncChanges:
        """Returns the events from now on. A slow reader gets only the newest one for each key.

        timeout: how many seconds each read waits for an event. None waits without a limit.

        Errors: a read raises TimeoutError if no event arrives in time. The next read continues.
        """
        reader = AsyncChanges(timeout)
        self._readers.add(reader)
        if self._task is not None and self._task.done():
            reader._end()
        return reader

    async def wait_for_revision(self, revision: int, timeout: float | None = None) -> None:
        """Waits until the mirror shows a revision, or a later one. Use it to read your own write:

            mirror.wait_for_revision(client.put("/shop/vat", "21").revision)

        revision: any revision of the store, even one that changed no key with the mirror's prefix.
        timeout: how many seconds to wait. None uses the client's timeout. A mirror that is not
            connected always waits, because a restored store uses its revisions again.

        Errors: TimeoutError. CallerError if the mirror is closed before it shows the revision.
        """
        if revision < 0:
            raise ValueError(f"revision must be 0 or more, not {revision}")
        self._loaded()
        seconds = self._watches.timeout if timeout is None else timeout
        try:
            async with asyncio.timeout(seconds):
                for step in count():
                    with suppress(TimeoutError):
                        async with asyncio.timeout(PROGRESS_BACKOFF.limit(step)):
                            return await self._wait_shown(revision)
                    if self._watch is not None:
                        self._watch._request_progress()
        except TimeoutError:
            raise TimeoutError(
                f"the mirror did not reach revision {revision} within {seconds} s"
            ) from None

    async def _wait_shown(self, revision: int) -> None:
        while True:
            if self._watch is not None and self._watch.connected:
                # Each event that the watch has delivered was applied in the same turn of the loop.
                self._revision = max(self._revision, self._watch.revision)
            is_closed = self._task is None or self._task.done()
            # The contents of a cache, or from before an outage, may be of another history.
            if self._revision >= revision and not self._stale and (self.connected or is_closed):
                return
            self._link.check_open()
            if is_closed:
                raise CallerError(f"the mirror is closed, so it can't reach revision {revision}")
            await wait_next(self._advanced)

    # --- following the store ----------------------------------------------------------------------

    def _start(self, loaded: Header | None) -> None:
        self._started = asyncio.Event()
        self._task = self._link.spawn(self._follow(loaded))
        self._task.add_done_callback(self._on_stopped)
        if self._cache:
            self._saver = self._link.spawn(self._save_changes(self._cache))
        if self._stale:
            self._started.set()

    def _stop_soon(self) -> None:
        """Stops following the store. Any thread may call this."""
        if self._task is not None:
            self._link.call_from_any_thread(self._task.cancel)

    async def _wait_started(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._watches.timeout):
                await self._started.wait()

    def _on_stopped(self, _: object) -> None:
        self._started.set()
        self._advanced.set()
        if self._saver is not None and not self._saver.cancelling():
            self._saver.cancel()
        for reader in list(self._readers):
            reader._end()

    def _move_to(self, watches: WatchStream) -> None:
        """Reads the range again in a forked child, whose copy may be hours old."""
        self._watches = watches
        self._link = watches.link
        self._kvs = {key: kv for key, kv in self._kvs.items() if kv is not None}
        self._changed = asyncio.Event()
        self._advanced = asyncio.Event()
        self._cache_write = None
        for reader in self._readers:
            reader._on_fork()
        if self._task is not None and not self._task.done():
            self._start(loaded=None)

    async def _follow(self, loaded: Header | None) -> None:
        """`loaded` is the result of `_load`, or None if the range must be read first."""
        logged = ""
        while True:
            try:
                loaded = loaded or await self._load()
                self._watch = _MirrorWatch(
                    self._watches, self._key, self._range_end, self._revision + 1, self._advanced
                )
                self._watch._record_header(loaded)
                async with self._watch:
                    await self._watch._wait_connected()
                    self._started.set()
                    while True:
                        events = await self._watch.take()
                        self._apply(events, events[-1].kv.mod_revision)
            except CompactedError:
                pass
            except Exception as error:  # this includes the errors of a token function
                self._started.set()
                is_new = logged != str(error)
                if is_new:
                    logged = str(error)
                    logging.getLogger("kvnode").warning(
                        "the mirror of %r is not current: %s", self._key, error
                    )
                if not (is_new and isinstance(error, StoreReplacedError)):
                    await asyncio.sleep(PAUSE_SECONDS)
            loaded = None

    async def _load(self, timeout: float | None = None) -> Header:
        """Reads the range at one revision, applies the differences, and returns the header."""
        stored: dict[bytes, KeyValue] = {}
        key = self._key
        revision = 0  # the first page fixes it
        headers: list[Header] = []
        limit = PAGE_KEYS
        while True:
            body = range_request(
                key, self._range_end, limit=limit, revision=revision, metadata=True
            )
            try:
                page = await self._link.request(Kind.RANGE, body, timeout)
            except RequestError as error:
                if limit == 1 or not is_too_large(error):
                    raise
                limit //= 2
                continue
            stored.update((kv.key, kv) for kv in page.kvs)
            headers.append(page.header)
            revision = headers[0].revision
            if not page.more:
                break
            key = page.kvs[-1].key + b"\0"
        # A replaced store may have another value at the same revision, so compare all fields.
        events = [
            Event(type="PUT", kv=kv, prev_kv=None)
            for key, kv in stored.items()
            if key not in self._kvs or self._kvs[key] != kv
        ]
        events += [_deletion(key, revision) for key in self._kvs.keys() - stored.keys()]
        self._apply(events, revision)
        if self._stale:
            self._stale = False
            logging.getLogger("kvnode").info("the keys under %r are current again", self._name)
        return headers[0]

    def _apply(self, events: list[Event], revision: int) -> None:
        """Applies whole revisions and passes their events to the readers of changes."""
        changed: dict[bytes, KeyValue | None] = {}
        for event in events:
            key = event.kv.key
            event.prev_kv = changed[key] if key in changed else self._kvs.get(key)
            changed[key] = event.kv if event.type == "PUT" else None
        self._kvs.update(changed)
        for key, kv in changed.items():
            if kv is None:
                del self._kvs[key]
        self._count = len(self._kvs)
        self._revision = revision
        for reader in list(self._readers):
            reader._add(events)
        self._current_at = time.time()
        self._changed.set()
        self._advanced.set()

    # --- the cache --------------------------------------------------------------------------------

    async def _load_first(self) -> Header | None:
        """Like `_load`. Returns None if it has read the cache instead."""
        timeout = self._watches.timeout
        if self._cache is None:
            return await self._load(timeout)
        try:
            header = await self._load(CACHE_WAIT_SECONDS if timeout is None else timeout)
        except UnavailableError as outage:
            cached = await in_thread(partial(self._cache.fall_back, outage))
            kvs, self._revision, self._current_at = cached
            self._kvs = {kv.key: kv for kv in kvs}
            self._count = len(kvs)
            self._stale = True
            return None
        await self._save(self._take())
        return header

    def _take(self) -> Contents:
        """Returns the contents to save, and starts to wait for the next change."""
        self._changed.clear()
        if self.connected:
            self._current_at = time.time()
        return Contents(list(filter(None, self._kvs.values())), self._revision, self._current_at)

    async def _wait_change(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()

    async def _save(self, contents: Contents) -> None:
        if self._cache is not None and not self._stale:
            self._cache_write = asyncio.ensure_future(
                in_thread(partial(self._cache.save, contents))
            )
            await asyncio.shield(self._cache_write)

    async def _save_changes(self, cache: MirrorCache) -> None:
        try:
            while True:
                await self._wait_change(REFRESH_SECONDS)
                await self._save(self._take())
                await asyncio.sleep(SAVE_PAUSE_SECONDS)
        except asyncio.CancelledError:
            if self._cache_write is not None:
                await asyncio.wait([self._cache_write])
            if not self._stale:
                cache.save(self._take())  # no thread can start while Python exits
            raise


class _MirrorWatch(AsyncWatch):
    """Sets `advanced` once it is connected, and at each progress notification."""

    def __init__(
        self, stream: WatchStream, key: bytes, range_end: bytes, start: int, advanced: asyncio.Event
    ) -> None:
        super().__init__(stream, key, range_end, start, metadata=True)
        self._advanced = advanced

    def _on_created(self, revision: int) -> None:
        super()._on_created(revision)
        self._advanced.set()

    def _on_progress(self, revision: int) -> None:
        super()._on_progress(revision)
        self._advanced.set()


def _deletion(key: bytes, revision: int) -> Event:
    kv = KeyValue(
        key=key, value=b"", create_revision=0, mod_revision=revision, version=0, lease=0, stamp=None
    )
    return Event(type="DELETE", kv=kv, prev_kv=None)


class AsyncChanges(AsyncIterator[Event]):
    """An asynchronous iterator over the changes of a mirror.

    It keeps only the newest change of each key, with `prev_kv` set to the state that the reader saw
    last. Of the keys that were created and deleted since then, it keeps the newest 10,000. So a
    slow reader costs at most one event for each other key that the mirror had or has.
    """

    def __init__(self, timeout: float | None) -> None:
        self._timeout = timeout
        self._waiting: OrderedDict[bytes, Event] = OrderedDict()
        self._missed: OrderedDict[bytes, None] = OrderedDict()  # waiting keys that came and went
        self._changed = asyncio.Event()
        self._ended = False

    async def __anext__(self) -> Event:
        async with event_timeout(self._timeout):
            while not self._waiting and not self._ended:
                await wait_next(self._changed)
        if not self._waiting:
            raise StopAsyncIteration
        key, event = self._waiting.popitem(last=False)
        self._missed.pop(key, None)
        return event

    def _add(self, events: list[Event]) -> None:
        """Queues events that the mirror has just applied."""
        for event in events:
            key = event.kv.key
            before = self._waiting.pop(key, None)
            known = event.prev_kv if before is None else before.prev_kv
            self._waiting[key] = Event(type=event.type, kv=event.kv, prev_kv=known)
            self._missed.pop(key, None)
            if event.type == "DELETE" and known is None:
                self._missed[key] = None  # the reader may have seen it in the mirror itself
                if len(self._missed) > MISSED_KEYS_MAX:
                    oldest, _ = self._missed.popitem(last=False)
                    del self._waiting[oldest]
        self._changed.set()

    def _on_fork(self) -> None:
        self._changed = asyncio.Event()  # the inherited one belongs to the parent's loop

    def _end(self) -> None:
        """Ends the iteration after the queued events."""
        self._ended = True
        self._changed.set()
