"""Locks and elections. They use the same keys as Go's clientv3 and etcdctl, so all can compete.

Callers: applications, and the commands `lock` and `elect`.

A client that wants the lock NAME puts the key NAME/LEASE, attached to a new lease whose ID in hex
is LEASE. The oldest key holds the lock. Every other client waits until the key that was created
just before its own is deleted. An election is a lock whose keys have values.

Invariants:
  1. A client acquires the lock only if one transaction finds its key and no older key. A client
     that loses its lease while waiting starts again.
  2. Each lock object has its own lease, so two objects in one program also exclude each other.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from typing import Any, Self

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import CompactedError, LockLostError, RequestError
from kvnode.client.conditions import create_revision, put
from kvnode.client.lease import AsyncLease
from kvnode.client.loop import Event as Flag
from kvnode.client.loop import wait_for
from kvnode.client.messages import Data, as_bytes, op_range, prefix_end, range_request, txn_request
from kvnode.client.resource import Resource
from kvnode.client.results import KeyValue, RangeResult, TxnResult
from kvnode.client.watch import AsyncWatch, WatchStream


class BaseLock(Resource):
    """A lock that one program holds at a time.

    Tasks or threads that share this object also exclude each other. Pass it as `guard` to writes
    that must be executed only while it is held.

    ttl: the lock is freed this many seconds after its holder dies.
    on_lost: called with the lock when it may no longer be held.
    """

    def __init__(
        self, watches: WatchStream, name: Data, ttl: int, on_lost: Callable[[Any], object] | None,
        value: Data = b"",
    ) -> None:
        self.name = as_bytes(name)
        self.key = b""
        self.revision = 0
        """The revision that created the key, or 0 if the lock is not held."""
        self.value = as_bytes(value)
        self._watches = watches
        self._link = watches.link
        self._ttl = ttl
        self._on_lost = on_lost
        self._lease: AsyncLease | None = None
        self._waits_for: AsyncWatch | None = None
        self._owner: object = None       # the `acquire` call that holds or is acquiring the lock
        self._free = Flag(watches.link.loop)

    @property
    def held(self) -> bool:
        """Whether the lock is certain to be held now."""
        return self.revision != 0 and self._lease is not None and self._lease.alive

    @property
    def condition(self) -> bytes:
        """A transaction condition that is true while the lock is held. Errors: LockLostError."""
        if not self.revision:
            raise LockLostError(self.name)
        return create_revision(self.key) == self.revision

    async def _acquire(self, timeout: float | None) -> None:
        me = object()
        try:
            await wait_for(self._link.loop, self._compete(me), timeout)
        except BaseException:
            if self._owner is me:
                await self._close()
            raise

    async def _close(self) -> None:
        await self._drop()
        self._owner = None
        self._free.set()

    async def _drop(self) -> None:
        self.revision = 0
        lease, self._lease = self._lease, None
        if lease is not None:
            await lease.close()     # this deletes the key

    def _after_fork(self) -> None:
        self.revision = 0
        self._lease = self._waits_for = self._owner = None
        self._free = Flag(self._link.loop)

    async def _compete(self, owner: object) -> None:
        while self._owner is not None:
            await self._free.wait_next()
        self._owner = owner
        while not self.held:
            await self._drop()
            try:
                created, first = await self._enqueue()
                if first or await self._wait_until_oldest(created):
                    self.revision = created
            except RequestError as error:
                if error.code is not Code.LEASE_NOT_FOUND:
                    raise

    async def _enqueue(self) -> tuple[int, bool]:
        """Puts the key with a new lease. Returns its revision, and whether it is the oldest key."""
        self._lease = AsyncLease(
            self._link, self._ttl, 0, self._on_lease_lost, self._watches.timeout)
        await self._lease.open()
        self.key = b"%b/%x" % (self.name, self._lease.id)
        _, own, oldest = (await self._txn([], [
            put(self.key, self.value, lease=self._lease.id),
            op_range(range_request(self.key, keys_only=True)),
            op_range(oldest_request(self.name)),
        ], self._watches.timeout)).responses
        assert isinstance(own, RangeResult) and isinstance(oldest, RangeResult)
        created = own.kvs[0].create_revision
        return created, oldest.kvs[0].create_revision == created

    async def _wait_until_oldest(self, created: int) -> bool:
        """Waits until there is no older key. Returns False if our own key is gone."""
        own = create_revision(self.key) == created
        prefix = self.name + b"/"
        before = op_range(range_request(
            prefix, prefix_end(prefix), limit=1, max_create_revision=created - 1,
            sort_order="DESCEND", sort_target="CREATE", keys_only=True,
        ))
        while True:
            response = await self._txn([own], [before])
            if not response.succeeded or self._lease is None or self._lease.lost:
                return False
            older = response.responses[0]
            assert isinstance(older, RangeResult)
            if not older.kvs:
                return True
            self._waits_for = AsyncWatch(
                self._watches, older.kvs[0].key, start_revision=response.revision + 1, puts=False)
            await wait_change(self._waits_for)
            self._waits_for = None

    def _on_lease_lost(self, lease: AsyncLease) -> None:
        if self._waits_for is not None:
            self._waits_for.end()
        elif self.revision and self._on_lost is not None:
            self._on_lost(self)

    async def _txn(
        self, conditions: list[bytes], operations: list[bytes], timeout: float | None = None
    ) -> TxnResult:
        """Executes a transaction that is safe to repeat."""
        body = txn_request(conditions, operations)
        return await self._link.request(Kind.TXN, body, timeout, repeats=True)

    async def _proclaim(self, value: Data) -> None:
        if self._lease is None:
            raise LockLostError(self.name)
        write = put(self.key, value, lease=self._lease.id)
        if not (await self._txn([self.condition], [write], self._watches.timeout)).succeeded:
            raise LockLostError(self.name)
        self.value = as_bytes(value)


async def wait_change(watch: AsyncWatch) -> None:
    """Waits until an event arrives, an event may have been compacted, or the watch is closed."""
    async with watch:
        with suppress(CompactedError):
            await watch.take()


def oldest_request(name: bytes) -> bytes:
    """Returns the RangeRequest for the key that holds a lock or leads an election."""
    return range_request(
        name + b"/", prefix_end(name + b"/"), limit=1, sort_order="ASCEND", sort_target="CREATE")


class BaseElection:
    """Reads and observes the leader of an election."""

    def __init__(self, watches: WatchStream, name: Data, ttl: int) -> None:
        self.name = as_bytes(name)
        self._watches = watches
        self._link = watches.link
        self._ttl = ttl

    async def _observe(self) -> AsyncGenerator[KeyValue | None, None]:
        prefix = self.name + b"/"
        leader, revision = await self._read_leader()
        while True:
            yield leader
            reported = leader
            while leader == reported:
                watch = AsyncWatch(self._watches, prefix, prefix_end(prefix), revision + 1)
                await wait_change(watch)
                leader, revision = await self._read_leader()

    async def _read_leader(self) -> tuple[KeyValue | None, int]:
        """Returns the leader's key and the revision at which it was read."""
        response = await self._link.request(
            Kind.RANGE, oldest_request(self.name), self._watches.timeout)
        return response.kvs[0] if response.kvs else None, response.revision


class AsyncLock(BaseLock):
    """A lock that `async with` acquires and releases. See `BaseLock`."""

    async def acquire(self, timeout: float | None = None) -> None:
        """Waits until the lock is held. Errors: TimeoutError, and the errors of a write."""
        await self._acquire(timeout)

    async def release(self) -> None:
        """Releases the lock. If no member responds in time, it is freed when its TTL expires."""
        await self._close()

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.release()


class AsyncLeadership(AsyncLock):
    """The leadership in an election: a lock with a value that everyone can read."""

    async def proclaim(self, value: Data) -> None:
        """Changes the value. Errors: LockLostError if this program is no longer the leader."""
        await self._proclaim(value)


class AsyncElection(BaseElection):
    """An election that a program can observe or run in."""

    def lead(
        self, value: Data, on_lost: Callable[[AsyncLeadership], object] | None = None
    ) -> AsyncLeadership:
        """Returns a leadership to acquire: `async with election.lead("node-1"):`."""
        return AsyncLeadership(self._watches, self.name, self._ttl, on_lost, value)

    async def leader(self) -> KeyValue | None:
        """Returns the leader's key and value, or None if there is no leader."""
        return (await self._read_leader())[0]

    def observe(self) -> AsyncGenerator[KeyValue | None, None]:
        """Yields the result of `leader`, now and after each change."""
        return self._observe()
