"""Feeds `kvnode render` with whole revisions from a mirror (client/recipes)."""

from kvnode.client.async_client import AsyncClient
from kvnode.client.recipes.mirror import AsyncMirror
from kvnode.client.recipes.mirror_cache import Contents
from kvnode.sidecar.prefixes import require_keys


class KeyFeed(AsyncMirror):
    """The keys under `prefix`. Without `allow_empty`, it needs a key."""

    def __init__(self, client: AsyncClient, prefix: bytes, allow_empty: bool) -> None:
        super().__init__(client._watches, prefix, cache=None)
        self.prefix = prefix
        self.allow_empty = allow_empty

    def take(self) -> Contents:
        """Returns the current revision. Errors: CallerError if it has no keys."""
        contents = self._take()
        if not self.allow_empty:
            require_keys([self.prefix], contents)
        return contents

    def wake(self) -> None:
        """Ends `wait_change`, as a change would."""
        self._changed.set()

    async def wait_change(self, seconds: float, settle: float) -> None:
        """Waits up to `seconds` for a change since `take`, and then for `settle` seconds without
        one. If the changes never pause, it returns after ten times `settle`."""
        await self._wait_change(seconds)
        now = self._link.loop.time
        deadline = now() + 10 * settle
        while self._changed.is_set() and now() < deadline:
            self._changed.clear()
            await self._wait_change(min(settle, deadline - now()))
