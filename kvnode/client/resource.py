"""Base classes for what an `AsyncClient` creates: watches, mirrors, leases, locks, elections."""

from collections.abc import Generator
from typing import Any, Self

from kvnode.client.links.link import Link


class ClientPart:
    """An object that works through a client's link."""

    _link: Link
    _client: Any = None

    def __repr__(self) -> str:
        return f"<kvnode.{type(self).__name__} {self._describe()}>"

    def _describe(self) -> str:
        """Returns its name and state for `repr`. Any thread may call this, and it never waits."""
        raise NotImplementedError

    def _owned_by(self, client: object) -> Self:
        """Keeps the client from being collected, and so closed, while this object exists."""
        self._client = client
        return self

    def _move_to(self, watches: Any) -> None:
        """Continues on the WatchStream of a forked child. By default it stays with the parent."""


class AsyncResource(ClientPart):
    """`await` opens it. `async with` opens it and closes it at the end of the block."""

    async def open(self) -> Self:
        """Prepares it for use. Idempotent."""
        raise NotImplementedError

    async def close(self) -> None:
        """Stops its background work and releases what it holds. Idempotent."""
        raise NotImplementedError

    def __await__(self) -> Generator[Any, None, Self]:
        return self.open().__await__()

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        await self.close()
