"""Watches, mirrors, leases, locks, elections and transactions for programs without asyncio.

`Client` creates them. Each class shares its logic with its asynchronous counterpart, and runs that
logic on the client's own loop.

In a forked child, watches and mirrors continue over new connections. Leases and locks stay with the
parent.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Any, Self, TypeVar, cast

from kvnode.client.lease import BaseLease
from kvnode.client.link import Link
from kvnode.client.lock import BaseElection, BaseLock
from kvnode.client.loop import BlockingLoop
from kvnode.client.messages import Data
from kvnode.client.mirror import BaseMirror
from kvnode.client.resource import Resource
from kvnode.client.results import Event, KeyValue
from kvnode.client.transaction import BaseTransaction, Conflict
from kvnode.client.watch import BaseWatch

T = TypeVar("T")


class _OnLoop:
    """An object whose link runs on a BlockingLoop."""

    _link: Link

    @property
    def _loop(self) -> BlockingLoop:
        return cast(BlockingLoop, self._link.loop)


class _Iterator(Iterator[T]):
    """Makes an asynchronous iterator blocking. Unlike a generator, it is usable after an error."""

    def __init__(self, loop: BlockingLoop, source: AsyncIterator[T]) -> None:
        self._loop = loop
        self._source = source

    def __next__(self) -> T:
        return _next(self._loop, self._source.__anext__())      # type: ignore[arg-type]


def _next(loop: BlockingLoop, step: Coroutine[Any, Any, T]) -> T:
    try:
        return loop.run(step)
    except StopAsyncIteration:
        raise StopIteration from None


class _BlockingResource(_OnLoop, Resource):
    """A resource that `with` closes, and that can keep the loop running in the background."""

    _holds_loop = False

    def _start(self) -> Self:
        """Prepares it for use. The code that creates it calls this once."""
        self._loop.at_fork(self._in_child)
        self._loop.run(self._open())
        self._hold_loop()
        return self

    def close(self) -> None:
        """Closes it. Any thread may call this, even after the client is closed. Idempotent."""
        if not self._loop.closed:
            self._loop.run(self._close_and_unhold())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _hold_loop(self) -> None:
        if not self._holds_loop:
            self._holds_loop = True
            self._loop.hold()

    async def _close_and_unhold(self) -> None:
        # Both happen in one step of the loop, before another thread can acquire the same lock.
        await self._close()
        if self._holds_loop:
            self._holds_loop = False
            self._loop.unhold()

    def _in_child(self) -> None:
        self._holds_loop = False
        self._after_fork()


class Watch(BaseWatch, _BlockingResource, Iterator[Event]):
    """An iterator over the changes of a key or a range. See `BaseWatch`."""

    def _start(self) -> Self:
        self._loop.run(self._open())    # a watch needs the loop only while it is being read
        return self

    def __next__(self) -> Event:
        return self._events.popleft() if self._events else _next(self._loop, self._next_event())

    def take(self) -> list[Event]:
        """Waits for events and returns all that have arrived, in whole revisions; [] if closed."""
        return self._loop.run(self._take())


class Mirror(BaseMirror, _BlockingResource):
    """A mapping that follows the store in the background. See `BaseMirror`."""

    def changes(self) -> Iterator[Event]:
        """Returns the events from now on. A slow reader gets only the newest one for each key."""
        return _Iterator(self._loop, self._changes())

    def _after_fork(self) -> None:
        if self._task is not None:
            self._task = self._loop.create_task(self._follow())
            self._hold_loop()


class Lease(BaseLease, _BlockingResource):
    """A lease that is kept alive in the background until it is closed. See `BaseLease`."""


class Lock(BaseLock, _BlockingResource):
    """A lock that one program holds at a time. `with` acquires and releases it. See `BaseLock`."""

    def _start(self) -> Self:
        self._loop.at_fork(self._in_child)      # a lock needs the loop only while it is held
        return self

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def acquire(self, timeout: float | None = None) -> None:
        """Waits until the lock is held. Errors: TimeoutError, and the errors of a write."""
        self._loop.run(self._acquire_and_hold(timeout))

    def release(self) -> None:
        """Releases the lock. If no member responds in time, it is freed when its TTL expires."""
        self.close()

    async def _acquire_and_hold(self, timeout: float | None) -> None:
        await self._acquire(timeout)
        self._hold_loop()


class Leadership(Lock):
    """The leadership in an election: a lock with a value that everyone can read."""

    def proclaim(self, value: Data) -> None:
        """Changes the value. Errors: LockLostError if this program is no longer the leader."""
        self._loop.run(self._proclaim(value))


class Election(BaseElection, _OnLoop):
    """An election that a program can observe or run in."""

    def lead(
        self, value: Data, on_lost: Callable[[Leadership], object] | None = None
    ) -> Leadership:
        """Returns a leadership to acquire: `with election.lead("node-1"):`."""
        return Leadership(self._watches, self.name, self._ttl, on_lost, value)._start()

    def leader(self) -> KeyValue | None:
        """Returns the leader's key and value, or None if there is no leader."""
        return self._loop.run(self._read_leader())[0]

    def observe(self) -> Iterator[KeyValue | None]:
        """Yields the result of `leader`, now and after each change."""
        return _Iterator(self._loop, self._observe())


class Transaction(BaseTransaction, _OnLoop):
    """The argument of a transaction function. See `BaseTransaction`."""

    def get(self, key: Data) -> bytes | None:
        """Returns the key's value, or None if the key doesn't exist."""
        return self._loop.run(self._get(key))

    @classmethod
    def run(cls, link: Link, timeout: float | None, function: Callable[[Self], T]) -> T:
        """Calls the function until its transaction commits, and returns its last result."""
        while True:
            transaction = cls(link, timeout)
            with suppress(Conflict):
                result = function(transaction)
                transaction._loop.run(transaction._commit())
                return result
