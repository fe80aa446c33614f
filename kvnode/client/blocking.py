"""Watches, mirrors, leases, locks, elections and transactions for programs without asyncio.

`Client` creates them. Each one wraps its asynchronous counterpart, which runs on the client's
thread. The program's callbacks run on other threads, so they may block and call the client.

In a forked child, watches and mirrors continue over new connections when they are next used. Leases
and held locks stay with the parent.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Literal, NoReturn, Self, SupportsInt

from kvnode.client.arguments import public
from kvnode.client.concurrency.forks import current_process
from kvnode.client.concurrency.loop_thread import BackgroundLoop
from kvnode.client.concurrency.threads import job_starter
from kvnode.client.messages import Condition, Data
from kvnode.client.misuse import EndlessIterator, WithoutTruth
from kvnode.client.reads.watch import AsyncWatch
from kvnode.client.recipes.lease import AsyncLease, LeaseHandle
from kvnode.client.recipes.lock import AsyncElection, AsyncLeadership, AsyncLock
from kvnode.client.recipes.mirror import AsyncMirror, MirrorView
from kvnode.client.recipes.registration import AsyncRegistration
from kvnode.client.recipes.transaction import AsyncTransaction
from kvnode.client.resource import AsyncResource, ClientPart
from kvnode.client.results import Event, KeyValue
from kvnode.client.shared_docstrings import same_help


class _InnerAttribute:
    """An attribute that is read from the asynchronous counterpart."""

    def __init__(self, text: str) -> None:
        self.__doc__ = text

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, wrapper: Any, owner: type | None = None) -> object:
        return self if wrapper is None else getattr(wrapper._inner, self._name)


def _inner_attribute(text: str) -> Any:
    """Hides the descriptor from type checkers. pyright would not accept a `Lock` as a `Guard`."""
    return _InnerAttribute(text)


class _Wrapper[Part: ClientPart]:
    """Holds the object that `create` returns on the client's thread."""

    def __init__(
        self,
        background: BackgroundLoop,
        create: Callable[..., Part],
        on_lost: Callable[[Any], object] | None = None,
    ) -> None:
        if on_lost is not None:
            create = partial(create, on_lost=lambda _: job_starter.get()(partial(on_lost, self)))
        self._background = background
        self._process = current_process()
        self._inner = background.run(partial(_call, create))

    def __repr__(self) -> str:
        return f"<kvnode.{type(self).__name__} {self._inner._describe()}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"a {type(self).__name__} belongs to its client, so it can't be pickled or "
            "copied: connect in the other process"
        )

    def _run[T](
        self, work: Callable[[], Awaitable[T]], undo: Callable[[T], Awaitable[object]] | None = None
    ) -> T:
        """See `BackgroundLoop.run`."""
        self._follow_fork()
        return self._background.run(work, undo)

    def _run_unless_closed(self, work: Callable[[], Awaitable[object]]) -> None:
        self._follow_fork()
        self._background.run_unless_closed(work)

    def _follow_fork(self) -> None:
        if self._process != current_process():
            self._background.run_unless_closed(self._move)
            self._process = current_process()

    async def _move(self) -> None:
        if self._inner._link.inherited:
            self._inner._move_to(self._inner._client._watches)


async def _call[T](function: Callable[..., T], *args: Any) -> T:
    return function(*args)


class _OpenResource[Resource: AsyncResource](_Wrapper[Resource]):
    """A resource that is open from the start, and that `with` closes."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._run(self._inner.open, undo=lambda opened: opened.close())

    def close(self) -> None:
        """Closes it. Any thread may call this, even after the client is closed. Errors: none."""
        self._run_unless_closed(self._inner.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _BlockingIterator[T](EndlessIterator, Iterator[T]):
    """Returns each result of `step`. Unlike a generator, it is usable after an error."""

    def __init__(self, owner: _Wrapper[Any], step: Callable[[], Awaitable[T]]) -> None:
        self._owner = owner
        self._step = step
        self._ready: deque[T] = deque()  # keeps a result whose reader was interrupted

    def __next__(self) -> T:
        try:
            while not self._ready:
                self._owner._run(self._fetch)
        except StopAsyncIteration:
            raise StopIteration from None
        return self._ready.popleft()

    async def _fetch(self) -> None:
        if not self._ready:
            self._ready.append(await self._step())


@public
@same_help(AsyncWatch)
class Watch(_OpenResource[AsyncWatch], EndlessIterator, Iterator[Event]):
    revision: int = _inner_attribute("The revision up to which all events have been delivered.")
    connected: bool = _inner_attribute("Whether a member is serving the watch now.")

    def __next__(self) -> Event:
        events = self._inner._events
        while not events:
            if not self._run(self._inner._wait):
                raise StopIteration
        return events.popleft()

    @same_help(AsyncWatch.take)
    def take(self, timeout: float | None = None) -> list[Event]:
        return self._run(partial(self._inner.take, timeout), undo=self._put_back)

    async def _put_back(self, events: list[Event]) -> None:
        self._inner._put_back(events)


@public
@same_help(AsyncMirror)
class Mirror(MirrorView, _OpenResource[AsyncMirror]):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        weakref.finalize(self, self._inner._stop_soon).atexit = False

    @same_help(AsyncMirror.changes)
    def changes(self, timeout: float | None = None) -> Iterator[Event]:
        return _BlockingIterator(
            self, self._run(partial(_call, self._inner.changes, timeout)).__anext__
        )

    @same_help(AsyncMirror.wait_for_revision)
    def wait_for_revision(self, revision: int, timeout: float | None = None) -> None:
        self._run(partial(self._inner.wait_for_revision, revision, timeout))

    def _source(self) -> AsyncMirror:
        self._follow_fork()
        return self._inner

    async def _move(self) -> None:
        await super()._move()
        await self._inner._wait_started()


@same_help(AsyncLease)
class Lease(_OpenResource[AsyncLease], LeaseHandle):
    id: int = _inner_attribute("The lease's ID.")
    ttl: int = _inner_attribute("How many seconds the lease lasts without a renewal.")
    alive: bool = _inner_attribute("Whether the lease is certain to exist now.")
    lost: bool = _inner_attribute("Whether a member has reported that the lease doesn't exist.")

    def __int__(self) -> int:
        return self.id


@same_help(AsyncRegistration)
class Registration(_OpenResource[AsyncRegistration], WithoutTruth):
    _instead_of_truth = AsyncRegistration._instead_of_truth

    key: str = _inner_attribute("The entry's key, NAME/ADDRESS.")
    registered: bool = _inner_attribute("Whether this instance's entry is in the store.")


@public
@same_help(AsyncLock)
class Lock(_Wrapper[AsyncLock], WithoutTruth):
    _instead_of_truth = AsyncLock._instead_of_truth

    name: bytes = _inner_attribute("The lock's name.")
    key: bytes = _inner_attribute("The key that represents this holder in the store.")
    value: bytes = _inner_attribute("The value of that key.")
    revision: int = _inner_attribute(
        "The revision that created that key, or 0 if the lock is not held."
    )
    held: bool = _inner_attribute("Whether the lock is held, as far as this client can know.")
    condition: Condition = _inner_attribute(
        "A condition for `txn` that is true while the lock is held."
    )

    @same_help(AsyncLock.acquire)
    def acquire(
        self, blocking: bool | Literal[0, 1] = True, timeout: float | Literal[-1] | None = -1
    ) -> bool:
        return self._run(partial(self._inner.acquire, blocking, timeout), undo=self._release_if)

    @same_help(AsyncLock.release)
    def release(self) -> None:
        self._run_unless_closed(self._inner.release)

    @same_help(AsyncLock.locked)
    def locked(self) -> bool:
        return self._inner.locked()

    def close(self) -> None:
        """Releases the lock if it was acquired. Errors: none."""
        self._run_unless_closed(lambda: self._release_if(self.locked()))

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    async def _release_if(self, acquired: bool) -> None:
        if acquired:
            await self._inner.release()


@public
@same_help(AsyncLeadership)
class Leadership(Lock):
    _inner: AsyncLeadership

    @same_help(AsyncLeadership.proclaim)
    def proclaim(self, value: Data) -> None:
        self._run(partial(self._inner.proclaim, value))


@public
@same_help(AsyncElection)
class Election(_Wrapper[AsyncElection], WithoutTruth):
    _instead_of_truth = AsyncElection._instead_of_truth

    name: bytes = _inner_attribute("The election's name.")

    @same_help(AsyncElection.lead)
    def lead(
        self, value: Data, on_lost: Callable[[Leadership], object] | None = None
    ) -> Leadership:
        self._follow_fork()
        return Leadership(self._background, partial(self._inner.lead, value), on_lost)

    @same_help(AsyncElection.leader)
    def leader(self) -> KeyValue | None:
        return self._run(self._inner.leader)

    @same_help(AsyncElection.observe)
    def observe(self) -> Iterator[KeyValue | None]:
        return _BlockingIterator(self, self._inner.observe().__anext__)


@public
@same_help(AsyncTransaction)
class Transaction(_Wrapper[AsyncTransaction]):
    revision: int = _inner_attribute("The revision that it reads at, or 0 before the first read.")

    @same_help(AsyncTransaction.get)
    def get(self, key: Data) -> bytes | None:
        return self._run(partial(self._inner.get, key))

    @same_help(AsyncTransaction.put)
    def put(self, key: Data, value: Data, lease: SupportsInt = 0) -> None:
        self._inner.put(key, value, lease)

    @same_help(AsyncTransaction.delete)
    def delete(self, key: Data) -> None:
        self._inner.delete(key)

    def _commit(self) -> None:
        self._run(self._inner._commit)

    def _pause(self) -> None:
        self._run(self._inner._pause)
