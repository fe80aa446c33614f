"""Leases that renew themselves from a task on the client's loop, and report when they are lost.

A lease is alive while its holder can be sure that it exists: for the TTL of the last successful
renewal, counted from when that renewal was sent. After that it may have expired. Renewals continue,
and the lease can become alive again, because a cluster that was down restarts every TTL. A lease
is lost once a member has reported that it doesn't exist.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Self

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import CallerError, PeerError, RequestError
from kvnode.base.wire import protos
from kvnode.client.arguments import public
from kvnode.client.links.link import Link
from kvnode.client.misuse import WithoutTruth, refuse_plain_value
from kvnode.client.operations.leases import grant_new_lease
from kvnode.client.resource import AsyncResource

RENEWALS = 3
"""Renewals per TTL, so that two of them may fail."""
PAUSE_SECONDS_MAX = 1.0
"""A failed renewal is retried at most this long after it started."""


class LeaseHandle(WithoutTruth):
    """Rejects `if lease` and `kv.lease == lease`, for both blocking and asyncio leases."""

    _instead_of_truth = "test `alive`, or `is None`"

    def __eq__(self, other: object) -> bool:
        refuse_plain_value(self, other, "its `id`")
        return NotImplemented

    __hash__ = object.__hash__


@public
class AsyncLease(AsyncResource, LeaseHandle):
    """A lease that is kept alive until it is closed.

    Closing revokes a lease that this object created, which deletes its keys. If the object was
    given an `id`, closing only stops the renewals, and opening may fail with LEASE_NOT_FOUND.

    id: the lease's ID.
    ttl: how many seconds the lease lasts without a renewal.
    lost: whether a member has reported that the lease doesn't exist.
    """

    def __init__(
        self,
        link: Link,
        ttl: int,
        id: int,
        on_lost: Callable[[Any], object] | None,
        timeout: float | None,
    ) -> None:
        self.id = id
        self.ttl = ttl
        self.lost = False
        self._link = link
        self._on_lost = on_lost
        self._timeout = timeout
        self._must_revoke = not id
        self._renewed_at = self._alive_until = float("-inf")
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None

    def _describe(self) -> str:
        return f"id={self.id}, ttl={self.ttl}, alive={self.alive}"

    def __int__(self) -> int:
        """Returns the ID, so that the lease itself can be passed to `put`."""
        if not self.id:
            raise CallerError("the lease is not open yet: use `await` or `async with` on it")
        return self.id

    @property
    def alive(self) -> bool:
        """Whether the lease is certain to exist now."""
        link = self._link
        return not (self.lost or link.inherited) and link.loop.time() < self._alive_until

    async def open(self) -> Self:
        """Grants or renews the lease, and starts to keep it alive. Idempotent."""
        if self._task is not None:
            return self
        started = self._link.loop.time()
        if self.id:
            await self._renew(self._timeout)
            if self.lost:
                raise RequestError(Code.LEASE_NOT_FOUND)
        else:
            granted = await grant_new_lease(
                self._link, self.ttl, self._timeout, "the lease was not opened"
            )
            self.id = granted.id
            self._on_renewed(started, granted.ttl)
        self._task = self._link.spawn(self._keep_alive())
        return self

    async def close(self) -> None:
        """Stops the renewals, and revokes the lease if this object created it. Idempotent.

        Errors: none. If no member responds in time, the lease expires by itself.
        """
        # In a forked child, the lease still belongs to the parent.
        if self._link.inherited:
            return
        self._stop_renewals()
        if self._must_revoke and self.id and not self.lost:
            self._must_revoke = False
            # The request continues even if the caller is cancelled.
            await asyncio.wait([self._link.spawn(self._revoke())])

    def _stop_renewals(self) -> None:
        """Leaves the lease to expire, unless `close` revokes it first. `alive` stays False."""
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._task.cancel()
        self._alive_until = float("-inf")

    async def _revoke(self) -> None:
        body = protos.LeaseRevokeRequest.encode(ID=self.id)
        with suppress(PeerError, CallerError):
            await self._link.call(Kind.LEASE_REVOKE, body, self._timeout, repeats=True)

    async def _keep_alive(self) -> None:
        loop = self._link.loop
        due = self._renewed_at + self.ttl / RENEWALS
        while not self.lost:
            await asyncio.sleep(due - loop.time())
            started = loop.time()
            try:
                await self._renew(self.ttl / RENEWALS)
                due = started + self.ttl / RENEWALS
            except Exception:  # this includes the errors of a token function
                due = started + min(self.ttl / RENEWALS, PAUSE_SECONDS_MAX)

    async def _renew(self, timeout: float | None) -> None:
        started = self._link.loop.time()
        body = protos.LeaseKeepAliveRequest.encode(ID=self.id)
        response = await self._link.request(Kind.LEASE_KEEP_ALIVE, body, timeout)
        if response.ttl > 0:
            self._on_renewed(started, response.ttl)
        else:
            self.lost = True
            self._notify_lost()

    def _on_renewed(self, at: float, ttl: int) -> None:
        """Records that the lease lasts for `ttl` seconds from time `at`."""
        self.ttl = ttl
        self._renewed_at = at
        self._alive_until = at + ttl
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._link.loop.call_at(self._alive_until, self._notify_lost)

    def _notify_lost(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._on_lost is not None and self._task is not None:
            self._link.loop.call_soon(self._on_lost, self)  # the loop logs its exceptions
