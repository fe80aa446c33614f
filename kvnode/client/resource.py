"""Base classes for the objects that a client opens and closes: watches, mirrors, leases, locks."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, Self


class Resource:
    """The logic of such an object. AsyncResource or a class in `blocking` adds the public API."""

    async def _open(self) -> None:
        """Prepares it for use. Idempotent."""

    async def _close(self) -> None:
        """Stops its background work and releases what it holds. Idempotent."""

    def _after_fork(self) -> None:
        """In a forked child, drops the state that belongs to the parent."""


class AsyncResource(Resource):
    """`await` opens it. `async with` opens it and closes it at the end of the block."""

    async def open(self) -> Self:
        """Prepares it for use. Idempotent."""
        await self._open()
        return self

    async def close(self) -> None:
        """Closes it. Idempotent."""
        await self._close()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.open().__await__()

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        await self.close()
