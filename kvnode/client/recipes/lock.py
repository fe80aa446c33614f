"""Locks and elections. They use the same keys as Go's clientv3 and etcdctl, so all can compete.

A client that wants the lock NAME puts the key NAME/LEASE, attached to a new lease whose ID in hex
is LEASE. The oldest key holds the lock. Every other client waits until the key that was created
just before its own is deleted. An election is a lock whose keys have values.

Invariants:
  1. A client acquires the lock only if one transaction finds its key and no older key. A client
     that loses its lease while waiting starts again.
  2. Each lock object has its own lease, so two objects in one program also exclude each other.
  3. The holder watches its key. If someone deletes the key, the lock is lost for good.
  4. A write's condition is false once the write has been executed. Over gRPC, an attempt that was
     resent may still be executed much later, and must not undo a later value.
  5. `on_lost` is called at most once for an acquisition, which is then lost for good. Its holder
     stops working, so a renewal after an outage would only keep the others waiting.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from typing import Any, Literal, NoReturn, Self

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import (
    AppliedError,
    CompactedError,
    LockLostError,
    RequestError,
    StoreReplacedError,
    UncertainError,
)
from kvnode.client.arguments import public
from kvnode.client.conditions import create_revision, mod_revision, put
from kvnode.client.links.link import not_done
from kvnode.client.messages import (
    Condition,
    Data,
    as_bytes,
    op_range,
    prefix_end,
    range_request,
    txn_request,
)
from kvnode.client.misuse import WithoutTruth
from kvnode.client.reads.watch import AsyncWatch, WatchStream
from kvnode.client.recipes.lease import AsyncLease
from kvnode.client.resource import ClientPart
from kvnode.client.results import KeyValue, RangeResult, TxnResult

ATTEMPT_SECONDS_MIN = 1.0
"""The time for finding out whether a lock is free, even if the caller's timeout is shorter."""
PAUSE_SECONDS = 1.0
"""A holder that can't watch its key reads it this often."""


@public
class AsyncLock(ClientPart, WithoutTruth):
    """A distributed lock, which one program holds at a time.

    Tasks or threads that share this object also exclude each other. Pass it as `guard` to writes
    that must be executed only while it is held.

    name: the lock's name.
    key: the key that represents this holder in the store.
    revision: the revision that created that key, or 0 if the lock is not held. Each new holder has
        a higher one, so it can serve as a fencing token.
    """

    _instead_of_truth = "test `held`, the result of `acquire()`, or `is None`"

    def __init__(
        self,
        watches: WatchStream,
        name: Data,
        ttl: int,
        on_lost: Callable[[Any], object] | None,
        value: Data = b"",
    ) -> None:
        self.name = as_bytes(name)
        self.key = b""
        self.revision = 0
        self.value: bytes = as_bytes(value)
        """The value of the holder's key."""
        self._watches = watches
        self._link = watches.link
        self._ttl = ttl
        self._on_lost = on_lost
        self._lease: AsyncLease | None = None
        self._predecessor_watch: AsyncWatch | None = None
        self._own_key_watcher: asyncio.Task[None] | None = None  # runs while the lock is held
        self._mutex = asyncio.Lock()  # held by the task that holds or is acquiring the lock
        self._held_by_parent = False
        self._has_reported_loss = False  # of the current acquisition

    def _describe(self) -> str:
        return f"{self.name!r}, held={self.held}"

    @property
    def held(self) -> bool:
        """Whether the lock's lease is certain to exist, and no deletion of its key has arrived."""
        return self.revision != 0 and self._lease is not None and self._lease.alive

    @property
    def _seconds_left(self) -> float:
        """How long `held` stays true without a renewal. It is negative after a loss."""
        assert self._lease is not None
        return self._lease._alive_until - self._link.loop.time()

    @property
    def condition(self) -> Condition:
        """A transaction condition that is true while the lock is held. Errors: LockLostError."""
        if not self.locked() or self._has_reported_loss:
            raise LockLostError(self.name)
        return create_revision(self.key) == self.revision

    def locked(self) -> bool:
        """Returns whether this object was acquired and not yet released. See also `held`.

        Errors: none.
        """
        return self.revision != 0 and not self._link.inherited

    async def acquire(
        self, blocking: bool | Literal[0, 1] = True, timeout: float | Literal[-1] | None = -1
    ) -> bool:
        """Acquires the lock and returns whether that succeeded, like `threading.Lock.acquire`.

        A wait that ends without the lock, for whatever reason, gives up its place in the queue.

        blocking: False does not wait for another holder.
        timeout: how many seconds to wait for other holders. -1 and None wait without a limit.

        Errors: RequestError if the server refuses. UnavailableError if no member responds within
        the client's timeout.
        """
        if timeout == -1:
            timeout = None
        if not blocking:
            if timeout is not None:
                raise ValueError("can't specify a timeout for a non-blocking call")
            timeout = 0
        deadline = None if timeout is None else self._link.loop.time() + timeout
        try:
            async with asyncio.timeout_at(deadline):
                await self._mutex.acquire()
        except TimeoutError:
            return False
        try:
            async with asyncio.timeout(max(timeout, ATTEMPT_SECONDS_MIN) if timeout else None):
                await self._compete(deadline)
        except BaseException as error:
            await self._give_up()
            if timeout is None or not isinstance(error, TimeoutError):
                raise
            return False
        return True

    async def release(self) -> None:
        """Releases the lock. If no member responds in time, it is freed when its TTL expires.

        Errors: RuntimeError if it was not acquired. Releasing a lock that was lost is not an error.
        """
        if self.revision:
            await self._give_up()
        elif not self._held_by_parent:
            raise RuntimeError("release unlocked lock")
        self._held_by_parent = False

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.release()

    async def _give_up(self) -> None:
        try:
            await self._drop()
        finally:
            self._mutex.release()

    async def _drop(self) -> None:
        self.revision = 0
        self._has_reported_loss = False
        if self._own_key_watcher is not None:
            self._own_key_watcher.cancel()
            self._own_key_watcher = None
        lease = self._lease
        self._lease = self._predecessor_watch = None
        if lease is not None:
            await lease.close()  # this deletes the key

    def _move_to(self, watches: WatchStream) -> None:
        """Starts again in a forked child, without the lock."""
        self._held_by_parent = self.revision != 0
        self.revision = 0
        self._lease = self._predecessor_watch = self._own_key_watcher = None
        self._mutex = asyncio.Lock()
        self._watches = watches
        self._link = watches.link

    async def _compete(self, deadline: float | None) -> None:
        """Returns when the lock is held. Errors: TimeoutError if others hold it at `deadline`."""
        while not self.held:
            await self._drop()
            try:
                created, first = await self._enqueue()
                async with asyncio.timeout_at(deadline):
                    held_at = created if first else await self._wait_until_oldest(created)
                if held_at:
                    self.revision = created
                    self._own_key_watcher = self._link.spawn(self._watch_key(held_at))
            except RequestError as error:
                if error.code is not Code.LEASE_NOT_FOUND:
                    raise
            except UncertainError as error:  # if the key was written, it ends with its lease
                raise not_done("the lock was not acquired", error) from error

    async def _enqueue(self) -> tuple[int, bool]:
        """Puts the key with a new lease. Returns its revision, and whether it is known to lead."""
        self._lease = AsyncLease(
            self._link, self._ttl, id=0, on_lost=self._on_lease_lost, timeout=self._watches.timeout
        )
        await self._lease.open()
        self.key = b"%b/%x" % (self.name, self._lease.id)
        write = put(self.key, self.value, lease=self._lease.id)
        reads = [
            op_range(range_request(self.key, keys_only=True)),
            op_range(oldest_request(self.name)),
        ]
        try:
            response = await self._txn(
                [create_revision(self.key) == 0],
                then=[write, *reads],
                otherwise=reads,
                timeout=self._watches.timeout,
            )
        except AppliedError as applied:
            return applied.revision, False
        *_, own, oldest = response.responses
        assert isinstance(own, RangeResult) and isinstance(oldest, RangeResult)
        created = own.kvs[0].create_revision
        return created, oldest.kvs[0].create_revision == created

    async def _wait_until_oldest(self, created: int) -> int | None:
        """Waits until there is no older key. Returns that revision, or None if our key is gone."""
        own = create_revision(self.key) == created
        prefix = self.name + b"/"
        before = op_range(
            range_request(
                prefix,
                prefix_end(prefix),
                limit=1,
                max_create_revision=created - 1,
                sort_order="DESCEND",
                sort_target="CREATE",
                keys_only=True,
            )
        )
        while True:
            response = await self._txn([own], [before])
            if not response.succeeded or self._lease is None or self._lease.lost:
                return None
            older = response.responses[0]
            assert isinstance(older, RangeResult)
            if not older.kvs:
                return response.revision
            self._predecessor_watch = AsyncWatch(
                self._watches, older.kvs[0].key, start_revision=response.revision + 1, puts=False
            )
            await wait_change(self._predecessor_watch)
            self._predecessor_watch = None

    async def _watch_key(self, held_at: int) -> None:
        """Gives up the lease and calls `on_lost` once the key is deleted after `held_at`."""
        while True:
            watch = AsyncWatch(self._watches, self.key, start_revision=held_at + 1, puts=False)
            try:
                if await wait_change(watch):
                    break
            except Exception:  # this includes the errors of a token function
                await asyncio.sleep(PAUSE_SECONDS)
            with suppress(Exception):
                current = await self._link.request(Kind.RANGE, range_request(self.key))
                exists = current.kvs and current.kvs[0].create_revision == self.revision
                if not exists:
                    break
                held_at = current.revision
        assert self._lease is not None
        self._link.loop.call_soon(self._on_lease_lost, self._lease)
        await self._lease.close()

    def _on_lease_lost(self, lease: AsyncLease) -> None:
        if lease is not self._lease or self._has_reported_loss:
            return  # the lock was released since this call was scheduled, or the holder knows
        if self._predecessor_watch is not None:
            self._predecessor_watch._end()
        elif self.revision and self._on_lost is not None:
            self._has_reported_loss = True
            # A revocation would let the next holder start before this one has stopped its work.
            lease._stop_renewals()
            self._on_lost(self)

    async def _txn(
        self,
        conditions: list[bytes],
        then: list[bytes],
        otherwise: Sequence[bytes] = (),
        timeout: float | None = None,
    ) -> TxnResult:
        """Executes a transaction that is safe to repeat (invariant 4)."""
        body = txn_request(conditions, then, otherwise)
        result: TxnResult = await self._link.request(Kind.TXN, body, timeout, repeats=True)
        return result


@public
class AsyncLeadership(AsyncLock):
    """The leadership in an election: a lock with a value that everyone can read."""

    async def proclaim(self, value: Data) -> None:
        """Changes the leader's value.

        Errors: LockLostError if this program is no longer the leader. UnavailableError if no member
        responds in time. UncertainError if the value may have been changed.
        """
        held = self.condition
        key = self.key
        timeout = self._watches.timeout
        assert self._lease is not None
        write = put(key, value, lease=self._lease.id)
        while True:
            current = await self._link.request(Kind.RANGE, range_request(key), timeout)
            if not current.kvs or current.kvs[0].create_revision != self.revision:
                raise LockLostError(self.name)
            unchanged = mod_revision(key) == current.kvs[0].mod_revision
            if (await self._txn([held, unchanged], [write], timeout=timeout)).succeeded:
                break
        self.value = as_bytes(value)


async def wait_change(watch: AsyncWatch) -> bool:
    """Waits for an event. Returns False if one may have been missed, or the watch was closed."""
    async with watch:
        with suppress(CompactedError, StoreReplacedError):
            return bool(await watch.take())
    return False


def oldest_request(name: bytes) -> bytes:
    """Returns the RangeRequest for the key that holds a lock or leads an election."""
    return range_request(
        name + b"/", prefix_end(name + b"/"), limit=1, sort_order="ASCEND", sort_target="CREATE"
    )


@public
class AsyncElection(ClientPart, WithoutTruth):
    """A leader election that a program can observe or campaign in."""

    _instead_of_truth = "test the result of `leader()`, or `is None`"

    def __init__(self, watches: WatchStream, name: Data, ttl: int) -> None:
        self.name: bytes = as_bytes(name)
        """The election's name."""
        self._watches = watches
        self._link = watches.link
        self._ttl = ttl

    def _describe(self) -> str:
        return repr(self.name)

    def lead(
        self, value: Data, on_lost: Callable[[AsyncLeadership], object] | None = None
    ) -> AsyncLeadership:
        """Returns a leadership, which is acquired and released like a lock.

        value: what observers see while this program leads, as bytes or str.
        on_lost: called with the leadership when it may no longer be held. It is then lost for
            good: stop the work and release it, and acquire it again to campaign again.

        Errors: TypeError for a bad argument.
        """
        leadership = AsyncLeadership(self._watches, self.name, self._ttl, on_lost, value)
        return leadership._owned_by(self._client)

    async def leader(self) -> KeyValue | None:
        """Returns the leader's key and value, or None if there is no leader."""
        leader, _ = await self._read_leader()
        return leader

    def observe(self) -> AsyncGenerator[KeyValue | None]:
        """Yields the result of `leader`, now and after each change.

        After an error or a cancelled wait, such as a timeout, it can be read again.
        """
        return _LeaderChanges(self)

    async def _wait_other_leader(self, known: object) -> KeyValue | None:
        prefix = self.name + b"/"
        while True:
            leader, revision = await self._read_leader()
            if leader != known:
                return leader
            await wait_change(AsyncWatch(self._watches, prefix, prefix_end(prefix), revision + 1))

    def _move_to(self, watches: WatchStream) -> None:
        self._watches = watches
        self._link = watches.link

    async def _read_leader(self) -> tuple[KeyValue | None, int]:
        """Returns the leader's key and the revision at which it was read."""
        response = await self._link.request(
            Kind.RANGE, oldest_request(self.name), self._watches.timeout
        )
        leader = response.kvs[0] if response.kvs else None
        return leader, response.revision


class _LeaderChanges(AsyncGenerator[KeyValue | None]):
    """An election's leaders. A generator function would end for good when a wait is cancelled."""

    def __init__(self, election: AsyncElection) -> None:
        self._election = election
        self._known = object()  # differs from every leader, and from None
        self._closed = False

    async def asend(self, value: None) -> KeyValue | None:
        if self._closed:
            raise StopAsyncIteration
        self._known = leader = await self._election._wait_other_leader(self._known)
        return leader

    async def athrow(self, error: Any, value: Any = None, traceback: Any = None) -> NoReturn:
        """Ends the iteration. The inherited `aclose` calls this."""
        self._closed = True
        raise value or error
