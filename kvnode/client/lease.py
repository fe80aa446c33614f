"""Leases that renew themselves from a task on the client's loop, and report when they are lost.

Callers: applications, locks, elections.

A lease is *alive* while its holder can be sure that it exists: for the TTL of the last successful
renewal, counted from when that renewal was sent. After that it may have expired. Renewals continue,
and the lease can become alive again, because a cluster that was down restarts every TTL. A lease
is *lost* once a member has reported that it doesn't exist.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import CallerError, PeerError, RequestError
from kvnode.client.link import Link
from kvnode.client.loop import sleep
from kvnode.client.messages import message
from kvnode.client.resource import AsyncResource, Resource

RENEWALS = 3
"""Renewals per TTL, so that two of them may fail."""
PAUSE_SECONDS_MAX = 1.0
"""The longest pause before a failed renewal is retried."""


class BaseLease(Resource):
    """A lease that is kept alive until it is closed.

    Closing revokes a lease that this object created, which deletes its keys. If the object was
    given an `id`, closing only stops the renewals, and opening may fail with LEASE_NOT_FOUND.

    ttl: how many seconds the lease lasts without a renewal.
    on_lost: the client's loop calls it with the lease when `alive` becomes False, and again when
        `lost` becomes True.
    timeout: how many seconds opening and closing may take.
    """

    def __init__(
        self, link: Link, ttl: int, id: int, on_lost: Callable[[Any], object] | None,
        timeout: float | None,
    ) -> None:
        self.id = id
        self.ttl = ttl
        self.lost = False
        self._link = link
        self._on_lost = on_lost
        self._timeout = timeout
        self._owned = not id
        self._renewed_at = self._alive_until = float("-inf")
        self._timer: Any = None
        self._task: Any = None

    def __int__(self) -> int:
        """Returns the ID, so that the lease itself can be passed to `put`."""
        return self.id

    @property
    def alive(self) -> bool:
        """Whether the lease is certain to exist now."""
        return not self.lost and self._link.loop.time() < self._alive_until

    async def _open(self) -> None:
        if self._task is not None:
            return
        started = self._link.loop.time()
        if self.id:
            await self._renew(self._timeout)
            if self.lost:
                raise RequestError(Code.LEASE_NOT_FOUND)
        else:
            # If a retry grants a second lease, the first one simply expires.
            granted = await self._link.request(
                Kind.LEASE_GRANT, message(self.ttl), self._timeout, repeats=True)
            self.id = granted.id
            self._renewed(started, granted.ttl)
        self._task = self._link.loop.create_task(self._keep_alive())

    async def _close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._task.cancel()
        self._alive_until = float("-inf")
        if self._owned and self.id and not self.lost:
            self._owned = False
            # If the request fails, the lease expires by itself.
            with suppress(PeerError, RequestError):
                await self._link.call(
                    Kind.LEASE_REVOKE, message(self.id), self._timeout, repeats=True)

    def _after_fork(self) -> None:
        self._timer = self._task = None
        self._alive_until = float("-inf")
        self._owned = False

    async def _keep_alive(self) -> None:
        loop = self._link.loop
        while not self.lost:
            await sleep(loop, self._renewed_at + self.ttl / RENEWALS - loop.time())
            try:
                await self._renew(self.ttl / RENEWALS)
            except (PeerError, RequestError):
                await sleep(loop, min(self.ttl / RENEWALS, PAUSE_SECONDS_MAX))
            except CallerError:
                return      # the client is closed

    async def _renew(self, timeout: float | None) -> None:
        started = self._link.loop.time()
        response = await self._link.request(Kind.LEASE_KEEP_ALIVE, message(self.id), timeout)
        if response.ttl > 0:
            self._renewed(started, response.ttl)
        else:
            self.lost = True
            self._notify_lost()

    def _renewed(self, at: float, ttl: int) -> None:
        """Records that the lease lasts for `ttl` seconds from time `at`."""
        self.ttl, self._renewed_at, self._alive_until = ttl, at, at + ttl
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._link.loop.call_at(self._alive_until, self._notify_lost)

    def _notify_lost(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._on_lost is not None and self._task is not None:
            self._link.loop.call_soon(self._on_lost, self)      # the loop logs its exceptions


class AsyncLease(BaseLease, AsyncResource):
    """A lease that is kept alive until it is closed, for asyncio. See `BaseLease`."""
