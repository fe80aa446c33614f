"""The order in which a link tries the members: each address of each endpoint in turn.

One DNS name may stand for several members. A frozen member still accepts TCP connections, so only
the link can tell that an address has failed.

Invariants:
  1. A name is looked up again each time that the link moves on to it.
  2. A lookup outlives the connection attempt that started it, and the next attempt uses its result.
     So slow DNS delays the first connection, but doesn't prevent it.
"""

import asyncio
import socket
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from kvnode.client.endpoints import Endpoint, look_up

REFRESH_SECONDS = 0.25
"""If DNS takes longer, the addresses from the previous lookup are used."""


class Addresses:
    """The addresses of all endpoints, in turn. `spawn` starts a task that ends with the link."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        spawn: Callable[[Coroutine[Any, Any, Any]], asyncio.Task[Any]],
    ) -> None:
        self.endpoints = deque(endpoints)  # the first is in use or is tried next
        self._spawn = spawn
        self._known: dict[Endpoint, list[Endpoint]] = {}
        self._lookups: dict[Endpoint, asyncio.Task[OSError | None]] = {}
        # The addresses that the current endpoint has left. The first of them is in use.
        self._untried: list[Endpoint] = []
        self._last_failed: Endpoint | None = None

    def __len__(self) -> int:
        """Returns the number of addresses. A name that has not been resolved counts as one."""
        return sum(map(self._count, self.endpoints))

    def _count(self, endpoint: Endpoint) -> int:
        return len(self._known.get(endpoint, ())) or 1

    @property
    def endpoint(self) -> Endpoint:
        """The endpoint that is in use or is tried next."""
        return self.endpoints[0]

    @property
    def address(self) -> Endpoint:
        """The address of `endpoint` that is in use, or `endpoint` itself until it is resolved."""
        return self._untried[0] if self._untried else self.endpoint

    @property
    def resolved(self) -> bool:
        """Whether the address of `endpoint` is known."""
        return bool(self._untried)

    def all_refused(self, refusals: Counter[str]) -> bool:
        """Whether each endpoint's URL has as many refusals as the endpoint has addresses."""
        return all(refusals[endpoint.url] >= self._count(endpoint) for endpoint in self.endpoints)

    async def current(self) -> Endpoint:
        """Returns the address to connect to. Errors: OSError if the name can't be resolved."""
        endpoint = self.endpoint
        if not self._untried:
            lookup = self._lookups.get(endpoint)
            if lookup is None or lookup.done():
                lookup = self._lookups[endpoint] = self._spawn(self._look_up(endpoint))
            await asyncio.wait(
                [lookup], timeout=REFRESH_SECONDS if endpoint in self._known else None
            )
            if endpoint not in self._known:
                error = await lookup
                assert error is not None
                raise error
            # The address that has just failed comes last.
            self._untried = sorted(
                self._known[endpoint], key=lambda address: address == self._last_failed
            )
        return self._untried[0]

    def advance(self) -> None:
        """Moves on to the next address, after the current one has failed."""
        if self._untried:
            self._last_failed = self._untried.pop(0)
        if not self._untried:
            self.endpoints.rotate(-1)

    async def _look_up(self, endpoint: Endpoint) -> OSError | None:
        try:
            self._known[endpoint] = await look_up(endpoint)
        except OSError as error:
            if error.errno != socket.EAI_AGAIN:  # keep the old addresses during a DNS outage
                self._known.pop(endpoint, None)
            return error
        return None
