"""Mirrors: mappings that follow the store, for configuration that is always current.

A mirror reads a range once and then applies the events of a watch.

Invariants:
  1. No thread sees half of a revision, because one call of dict.update applies it. That call sets
     deleted keys to None, and they are removed afterwards. So reading one key needs no lock, while
     reading many keys takes it.
  2. If the history that a mirror needs was compacted, it reads the range again and reports the
     differences as events.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from threading import Lock
from typing import Any, TypeVar, overload
from weakref import WeakSet

from kvnode.base.codes import Kind
from kvnode.base.errors import CallerError, CompactedError, PeerError, RequestError
from kvnode.client.loop import Event as Flag
from kvnode.client.loop import Loop, sleep
from kvnode.client.messages import Data, as_bytes, prefix_range, range_request
from kvnode.client.resource import AsyncResource, Resource
from kvnode.client.results import Event, KeyValue
from kvnode.client.watch import AsyncWatch, WatchStream

PAGE_KEYS = 1000
"""Keys per request while reading the range."""
PAUSE_SECONDS = 5.0
"""The pause after an error. Even a refusal is retried, because permissions may be restored."""

T = TypeVar("T")


class BaseMirror(Mapping[Data, bytes], Resource):
    """Maps the keys with a prefix to their current values.

    Keys include the prefix and may be str or bytes. Reading never waits for the network and is safe
    from any thread. A closed mirror keeps its contents, and its `changes` iterators end.
    """

    def __init__(self, watches: WatchStream, prefix: Data) -> None:
        self.revision = 0
        """The revision of the last change that was applied."""
        self._kvs: dict[bytes, KeyValue | None] = {}     # None marks a key that is being deleted
        self._lock = Lock()
        self._readers: WeakSet[AsyncChanges] = WeakSet()
        self._link = watches.link
        self._watches = watches
        self._key, self._range_end = prefix_range(prefix)
        self._watch: AsyncWatch | None = None
        self._task: Any = None

    @property
    def connected(self) -> bool:
        """Whether changes are arriving. If not, the contents may be stale until it reconnects."""
        return self._watch is not None and self._watch.connected

    def __getitem__(self, key: Data) -> bytes:
        kv = self._kvs[key.encode() if type(key) is str else key]   # type: ignore[index]
        if kv is None:
            raise KeyError(key)
        return kv.value

    @overload
    def get(self, key: Data) -> bytes | None: ...
    @overload
    def get(self, key: Data, default: T) -> bytes | T: ...
    def get(self, key: Data, default: Any = None) -> Any:
        """Returns the key's value, or the default."""
        kv = self._kvs.get(key.encode() if type(key) is str else key)   # type: ignore[arg-type]
        return default if kv is None else kv.value

    def key_value(self, key: Data) -> KeyValue | None:
        """Returns the key with its value, revisions and lease."""
        return self._kvs.get(as_bytes(key))

    def __contains__(self, key: object) -> bool:
        return self.get(key) is not None    # type: ignore[call-overload]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.copy())

    def __len__(self) -> int:
        with self._lock:
            return len(self._kvs)

    def copy(self) -> dict[bytes, bytes]:
        """Returns all keys and values as of one revision."""
        with self._lock:
            return {key: kv.value for key, kv in self._kvs.items() if kv is not None}

    # --- following the store ----------------------------------------------------------------------

    def _changes(self) -> AsyncChanges:
        reader = AsyncChanges(self._link.loop)
        self._readers.add(reader)
        return reader

    async def _open(self) -> None:
        if self._task is None:
            await self._load(self._watches.timeout)
            self._task = self._link.loop.create_task(self._follow())

    async def _close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None
        for reader in list(self._readers):
            reader.end()

    async def _follow(self) -> None:
        current = True
        logged = ""
        while True:
            try:
                if not current:
                    await self._load()
                    current = True
                self._watch = AsyncWatch(
                    self._watches, self._key, self._range_end, self.revision + 1)
                async with self._watch:
                    while True:
                        events = await self._watch.take()
                        self._apply(events, events[-1].kv.mod_revision)
            except CompactedError:
                current = False
            except (PeerError, RequestError) as error:
                current = False
                if logged != str(error):
                    import logging

                    logged = str(error)
                    logging.getLogger("kvnode").warning(
                        "the mirror of %r is not current: %s", self._key, error)
                await sleep(self._link.loop, PAUSE_SECONDS)
            except CallerError:
                return      # the client is closed

    async def _load(self, timeout: float | None = None) -> None:
        """Reads the whole range as of one revision and applies the differences."""
        found: dict[bytes, KeyValue] = {}
        key, revision, more = self._key, 0, True
        while more:
            body = range_request(key, self._range_end, limit=PAGE_KEYS, revision=revision)
            page = await self._link.request(Kind.RANGE, body, timeout)
            found.update((kv.key, kv) for kv in page.kvs)
            revision = revision or page.revision
            more = page.more
            key = page.kvs[-1].key + b"\0" if more else key
        events = [
            Event(type="PUT", kv=kv, prev_kv=None) for key, kv in found.items()
            if (old := self._kvs.get(key)) is None or old.mod_revision != kv.mod_revision
        ]
        events += [
            Event(type="DELETE", prev_kv=None, kv=KeyValue(
                key=key, value=b"", create_revision=0, mod_revision=revision, version=0, lease=0))
            for key in self._kvs.keys() - found.keys()
        ]
        self._apply(events, revision)

    def _apply(self, events: list[Event], revision: int) -> None:
        """Applies whole revisions and passes their events to the readers of changes."""
        changed: dict[bytes, KeyValue | None] = {}
        for event in events:
            key = event.kv.key
            event.prev_kv = changed[key] if key in changed else self._kvs.get(key)
            changed[key] = event.kv if event.type == "PUT" else None
        with self._lock:
            self._kvs.update(changed)
            for key, kv in changed.items():
                if kv is None:
                    self._kvs.pop(key, None)
            self.revision = revision
        for reader in list(self._readers):
            reader.add(events)


class AsyncChanges(AsyncIterator[Event]):
    """An asynchronous iterator over the changes of a mirror.

    It keeps only the newest change of each key, with `prev_kv` set to the state that the reader saw
    last. So a slow reader costs at most one event per key.
    """

    def __init__(self, loop: Loop) -> None:
        self._waiting: dict[bytes, Event] = {}
        self._changed = Flag(loop)
        self._ended = False

    async def __anext__(self) -> Event:
        while not self._waiting:
            if self._ended:
                raise StopAsyncIteration
            await self._changed.wait_next()
        return self._waiting.pop(next(iter(self._waiting)))

    def add(self, events: list[Event]) -> None:
        """Queues events that the mirror has just applied."""
        for event in events:
            before = self._waiting.pop(event.kv.key, None)
            known = event.prev_kv if before is None else before.prev_kv
            self._waiting[event.kv.key] = Event(type=event.type, kv=event.kv, prev_kv=known)
        self._changed.set()

    def end(self) -> None:
        """Ends the iteration after the queued events."""
        self._ended = True
        self._changed.set()


class AsyncMirror(BaseMirror, AsyncResource):
    """A mapping that follows the store, for asyncio. See `BaseMirror`."""

    def changes(self) -> AsyncChanges:
        """Returns the events from now on. A slow reader gets only the newest one for each key."""
        return self._changes()
