"""`client.transaction(function)`: optimistic transactions written as Python code.

A transaction object is one attempt. All its reads see the revision of its first read. Its writes
are buffered until the commit: one etcd transaction that executes them if no key that was read has
changed. Otherwise the function runs again.

Of the attempts that overlap, only one succeeds. If all others started again at once, N transactions
would take N * N / 2 attempts. So each pauses for a random time, in proportion to the time that it
has taken so far. That exponential backoff fits both a fast network and a slow function. No lock is
held while the function runs, because the function may start another transaction.

A key would be idle while all its transactions sleep. So each commit ends the oldest pause on its
client, which costs at most one more attempt for each commit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from time import monotonic
from typing import Any, SupportsInt
from weakref import WeakKeyDictionary

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import AppliedError, LockLostError, RequestError, UnavailableError
from kvnode.base.system.clock import random_fraction
from kvnode.base.text.phrases import NOTHING_CHANGED
from kvnode.client import conditions
from kvnode.client.arguments import public
from kvnode.client.links.link import Link, conditions_held
from kvnode.client.messages import Data, as_bytes, range_request, txn_request
from kvnode.client.operations.single_write import Guard
from kvnode.client.resource import ClientPart
from kvnode.client.results import KeyValue

FIRST_PAUSE_FACTOR = 4.0
LAST_PAUSE_FACTOR = 0.25
"""The longest pause is the time so far, multiplied by a factor that falls with each conflict.
Large first pauses spread a burst, and small later ones let its last transactions end soon."""
PAUSE_SECONDS_MAX = 2.0

_pauses: WeakKeyDictionary[Link, dict[asyncio.Future[None], None]] = WeakKeyDictionary()
"""The futures that end the pauses on each link, from the oldest."""


class Conflict(Exception):
    """A key that was read has changed, so the function must run again."""

    def __init__(self, attempts: Attempts) -> None:
        self.attempts = attempts


class Attempts:
    """What the attempts of one call share: the guard, the deadline and the backoff.

    Errors: LockLostError if the guard is not held.
    """

    def __init__(self, guard: Guard | None, timeout: float | None) -> None:
        self.guard = guard
        self.guard_conditions = [] if guard is None else [guard.condition]
        self._timeout = timeout
        self._started = monotonic()
        self._deadline = self._started + (inf if timeout is None else timeout)
        self._conflicts = 0
        self._last_seconds = 0.0  # that the last attempt took

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Catches a Conflict, unless it is that of an enclosing transaction."""
        started = monotonic()
        try:
            yield
        except Conflict as conflict:
            if conflict.attempts is not self:
                raise
            self._conflicts += 1
            self._last_seconds = monotonic() - started

    def next_pause(self) -> float:
        """Returns the seconds to wait after a conflict. Errors: UnavailableError."""
        # A commit that the deadline cuts off has an unknown outcome, so leave an attempt a margin.
        spare_seconds = self._deadline - monotonic() - 2 * self._last_seconds
        if spare_seconds <= 0:
            raise self._timeout_error()
        factor = max(FIRST_PAUSE_FACTOR / self._conflicts, LAST_PAUSE_FACTOR)
        longest = min(factor * (monotonic() - self._started), PAUSE_SECONDS_MAX, spare_seconds)
        return longest * random_fraction()

    def request_timeout(self, default: float | None) -> float | None:
        """Returns the seconds that the next request may take. Errors: UnavailableError."""
        if self._timeout is None:
            return default
        seconds_left = self._deadline - monotonic()
        if seconds_left <= 0:
            raise self._timeout_error()
        return seconds_left

    def check_guard(self) -> None:
        """Raises LockLostError if this process knows that the guard was lost or released."""
        # `condition` raises that error itself, and differs if the lock was acquired again.
        if self.guard is not None and [self.guard.condition] != self.guard_conditions:
            raise LockLostError(self.guard.name)

    def _timeout_error(self) -> UnavailableError:
        return UnavailableError(
            f"the transaction did not commit within {self._timeout:g} s "
            f"(conflicts: {self._conflicts}); {NOTHING_CHANGED}"
        )


@public
class AsyncTransaction(ClientPart):
    """The argument of a transaction function. It sees one revision, plus its own writes."""

    def __init__(self, link: Link, timeout: float | None, attempts: Attempts) -> None:
        self.revision = 0
        """The revision that it reads at, or 0 before the first read."""
        self._link = link
        self._timeout = timeout
        self._attempts = attempts
        self._read: dict[bytes, KeyValue | None] = {}
        self._written: dict[bytes, tuple[bytes | None, int]] = {}

    def _describe(self) -> str:
        return f"revision={self.revision}"

    async def get(self, key: Data) -> bytes | None:
        """Returns the key's value, or None if the key doesn't exist."""
        key = as_bytes(key)
        if key in self._written:
            value, _lease = self._written[key]
            return value
        if key not in self._read:
            request = range_request(key, revision=self.revision)
            try:
                response = await self._request(Kind.RANGE, request)
            except RequestError as error:
                if error.code is Code.COMPACTED:
                    raise Conflict(self._attempts) from None
                raise
            self.revision = self.revision or response.revision
            self._read[key] = response.kvs[0] if response.kvs else None
        kv = self._read[key]
        return None if kv is None else kv.value

    def put(self, key: Data, value: Data, lease: SupportsInt = 0) -> None:
        """Writes a key when the transaction commits. Errors: TypeError for a bad argument."""
        self._written[as_bytes(key)] = as_bytes(value), int(lease)

    def delete(self, key: Data) -> None:
        """Deletes a key when the transaction commits. Errors: TypeError for a bad argument."""
        self._written[as_bytes(key)] = None, 0

    async def _commit(self) -> None:
        """Executes the writes. Errors: Conflict if a key that was read has changed."""
        self._attempts.check_guard()
        if self._written and await self._write():
            self._end_oldest_pause()
            return
        await self._confirm_guard()
        if self._written:
            raise Conflict(self._attempts)

    async def _write(self) -> bool:
        """Returns False if a key that was read has changed, or if the guard is lost."""
        unchanged = [
            conditions.mod_revision(key) == (0 if kv is None else kv.mod_revision)
            for key, kv in self._read.items()
        ]
        writes = [
            conditions.delete(key) if value is None else conditions.put(key, value, lease=lease)
            for key, (value, lease) in self._written.items()
        ]
        body = txn_request([*self._attempts.guard_conditions, *unchanged], writes)
        try:
            return bool((await self._request(Kind.TXN, body)).succeeded)
        except AppliedError as applied:
            return conditions_held(applied)

    async def _confirm_guard(self) -> None:
        """Asks the store whether the guard is held. Errors: LockLostError."""
        guard = self._attempts.guard
        if guard is not None:
            key, revision = guard.key, guard.revision
            found = await self._request(Kind.RANGE, range_request(key))
            if not found.kvs or found.kvs[0].create_revision != revision:
                raise LockLostError(guard.name)

    async def _pause(self) -> None:
        """Waits after a conflict. Errors: UnavailableError if no time is left."""
        pauses = _pauses.setdefault(self._link, {})
        ended = self._link.loop.create_future()
        pauses[ended] = None
        try:
            await asyncio.wait([ended], timeout=self._attempts.next_pause())
        finally:
            pauses.pop(ended, None)

    def _end_oldest_pause(self) -> None:
        if pauses := _pauses.get(self._link):
            oldest = next(iter(pauses))
            del pauses[oldest]
            oldest.set_result(None)

    async def _request(self, kind: Kind, body: bytes) -> Any:
        return await self._link.request(kind, body, self._attempts.request_timeout(self._timeout))
