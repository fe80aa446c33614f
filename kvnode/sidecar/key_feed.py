"""The mirror of `kvnode render` and `kvnode exec`. Callers: rendered_files, cli/commands/sidecar.

The cache of `exec` holds the last revision that was usable. So a bad value or an emptied prefix
can't keep a program from starting in a later outage.
"""

from __future__ import annotations

from kvnode.base.errors import CallerError
from kvnode.client.async_client import AsyncClient
from kvnode.client.recipes.mirror import AsyncMirror
from kvnode.client.recipes.mirror_cache import Contents, MirrorCache


class KeyFeed(AsyncMirror):
    """The keys under `prefix`. `cache` is a path, or "". Without `allow_empty`, it needs a key."""

    _saves_changes = False

    def __init__(self, client: AsyncClient, prefix: bytes, cache: str, allow_empty: bool) -> None:
        file = MirrorCache(cache, prefix, client.endpoints) if cache else None
        super().__init__(client._watches, prefix, file)
        self.prefix = prefix
        self.allow_empty = allow_empty

    def take(self) -> Contents:
        """Returns the current revision. Errors: CallerError if it has no keys."""
        contents = self._take()
        if not contents.kvs and not self.allow_empty:
            raise CallerError(
                f"there are no keys under {self.prefix.decode(errors='replace')!r}; check the "
                "prefix, or pass --allow-empty"
            )
        return contents

    async def accept(self, contents: Contents) -> None:
        """Records that what `take` returned was usable, and saves it in the cache."""
        await self._save(contents)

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
