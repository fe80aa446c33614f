"""Runs a test written for AsyncClient against both the async and the blocking client.

`Awaited` gives a `Client` the async interface. It runs each blocking call in a thread, so a test
can do several things concurrently in either style.
"""

import asyncio
import functools
import inspect
import threading
from collections.abc import Awaitable, Callable, Generator
from pathlib import Path
from typing import Any

import pytest

from kvnode.client import blocking
from kvnode.client.client import AsyncClient, Client
from kvnode.client.reads import watch
from kvnode.client.recipes import lease, lock, mirror, transaction
from tests.support.clients.clock import Clock
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node

STYLES = "async", "blocking"
SECONDS_MAX = 3600.0  # measured on the test clock, which may run fast
ASYNC_TYPES = {
    blocking.Watch: watch.AsyncWatch,
    blocking.Mirror: mirror.AsyncMirror,
    blocking.Lease: lease.AsyncLease,
    blocking.Lock: lock.AsyncLock,
    blocking.Leadership: lock.AsyncLeadership,
    blocking.Election: lock.AsyncElection,
    blocking.Transaction: transaction.AsyncTransaction,
    Client: AsyncClient,
}
_END = object()


class Target:
    """A running server and the protocol that clients use to reach it.

    `kind` is etcd or kvnode (both over the etcd API), or native (kvnode's own protocol).
    """

    def __init__(self, kind: str, folder: Path, *flags: str) -> None:
        if kind == "etcd" and find("etcd") is None:
            pytest.skip(why_missing())
        make = Etcd if kind == "etcd" else Node
        self.server = make(folder / "data", *flags)
        self.server.start()
        self.etcd_address = self.server.address
        self.scheme = "tcp" if kind == "native" else "http"
        self.port: int = self.server.zmq_port if kind == "native" else self.server.port
        self.url = f"{self.scheme}://127.0.0.1:{self.port}"


def targets(*quick: str) -> list[Any]:
    """Returns a test parameter for each kind of server. Kinds not in `quick` are marked slow."""
    return [
        kind if kind in quick else pytest.param(kind, marks=pytest.mark.slow(seconds=20))
        for kind in ("etcd", "kvnode", "native")
    ]


class Awaited:
    """Wraps a lazily created blocking object in the interface of its async counterpart."""

    def __init__(self, make: Callable[[], Any]) -> None:
        self._make = make
        self._made: Any = None
        self._making = threading.Lock()

    @property
    def made(self) -> Any:
        """The wrapped blocking object."""
        with self._making:
            if self._made is None:
                self._made = self._make()
        return self._made

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.made, name)
        counterpart = getattr(ASYNC_TYPES.get(type(self.made)), name, None)
        if inspect.iscoroutinefunction(counterpart):
            return functools.partial(_in_thread, found)
        if not callable(found):
            return found
        if type(self.made) is Client:  # creating a watch, a lock and so on may block
            return lambda *args, **options: Awaited(lambda: found(*args, **options))
        if name in ("changes", "lead", "observe"):
            return lambda *args, **options: _made(found(*args, **options))
        return found

    async def transaction(self, function: Callable[[Any], Awaitable[Any]]) -> Any:
        """Runs `Client.transaction` with a coroutine function."""
        return await asyncio.to_thread(
            self.made.transaction, lambda txn: asyncio.run(function(_made(txn)))
        )  # type: ignore[arg-type]

    def __getitem__(self, key: Any) -> Any:
        return self.made[key]

    def __contains__(self, key: Any) -> bool:
        return key in self.made

    def __len__(self) -> int:
        return len(self.made)

    def __await__(self) -> Generator[Any, None, Awaited]:
        yield from asyncio.to_thread(lambda: self.made).__await__()
        return self

    async def __aenter__(self) -> Awaited:
        await asyncio.to_thread(lambda: self.made.__enter__())
        return self

    async def __aexit__(self, *error: Any) -> None:
        await asyncio.to_thread(self.made.__exit__, *error)

    def __aiter__(self) -> Awaited:
        return self

    async def __anext__(self) -> Any:
        found = await asyncio.to_thread(lambda: next(self.made, _END))
        if found is _END:
            raise StopAsyncIteration
        return found


async def _in_thread(method: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """Calls a blocking method with the blocking objects behind its arguments."""

    def unwrap(value: Any) -> Any:
        return value.made if isinstance(value, Awaited) else value

    return await asyncio.to_thread(
        method, *map(unwrap, args), **{name: unwrap(value) for name, value in options.items()}
    )


def _made(value: Any) -> Awaited:
    return Awaited(lambda: value)


def run(
    test: Callable[..., Awaitable[None]],
    style: str,
    endpoints: str,
    clock: Clock | None = None,
    **options: Any,
) -> None:
    """Runs a test with a client of the given style and clock. `options` go to the client."""
    clock = clock or Clock()

    async def play() -> None:
        if style == "async":
            async with AsyncClient(endpoints, **options) as client:
                await test(client)
        else:
            with clock.blocking_loops(), Client(endpoints, **options) as client:
                await test(_made(client))

    with asyncio.Runner(loop_factory=clock.asyncio_loop if style == "async" else None) as runner:
        runner.run(asyncio.wait_for(play(), SECONDS_MAX))
