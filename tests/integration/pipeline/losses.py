"""Loses a write's request or response on the wire, and may then make the member unreachable."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any
from unittest.mock import patch

from kvnode import Client, RequestError, UnavailableError, UncertainError
from tests.integration.pipeline.store import StoreUnderTest
from tests.support.faults.tcp_proxy import Flow, TcpProxy

WAIT_SECONDS = 60


@dataclass(frozen=True)
class Loss:
    """What happens to one write.

    what: "request" or "response" is lost. A "late" request arrives after the command has ended.
        With "nothing", the write is answered.
    member: whether the member is unreachable afterwards.
    meanwhile: what someone else does before the writer notices the loss.
    number: which write is hit, counting from 1.
    """

    what: str
    member: bool = False
    meanwhile: Callable[[Client], object] = lambda _: None
    number: int = 1


class _DroppingProxy(TcpProxy):
    """Can drop one direction of the connections that are open. Later ones work."""

    has_dropped = False
    _direction = ""
    _last_connection = 0

    def drop(self, direction: str) -> None:
        """`direction` is "request" or "response"."""
        self._direction, self._last_connection = direction, self.connections

    async def forward(self, flow: Flow) -> None:
        direction = "request" if flow.lane is self.up else "response"
        connection = self.connections
        while data := await flow.read():
            if direction == self._direction and connection <= self._last_connection:
                self.has_dropped = True
                await asyncio.Future()  # waits until the connection is cut
            await flow.write(data)


@contextmanager
def losing(store: StoreUnderTest, loss: Loss, method: str = "") -> Iterator[str]:
    """Yields a URL of the store. Calls of the client's `method` count as writes."""
    method = method or ("txn" if store.is_etcd else "publish")
    send, numbers, one_at_a_time = getattr(Client, method), count(1), threading.Lock()
    late: list[Callable[[], object]] = []

    def go_on(client: Client) -> None:
        loss.meanwhile(store.client)
        if loss.member:
            proxy.refuses = True
            client.timeout = 0.05
        proxy.cut()

    def write(client: Client, *args: Any, **options: Any) -> Any:
        with one_at_a_time:
            if next(numbers) != loss.number:
                return send(client, *args, **options)
            if loss.what == "late":
                late.append(partial(send, store.client, *args, **options))
                go_on(client)
                raise UncertainError("no response in time")
            if loss.what == "nothing":
                response = send(client, *args, **options)
                go_on(client)
                with suppress(UnavailableError):  # or the next write could get lost in the cut
                    client.get("none")
                return response
            client.delete("none")  # opens the native session
            with store.client.watch("", prefix=True) as watch, ThreadPoolExecutor() as pool:
                watch_from = watch.revision
                proxy.drop(loss.what)
                # Only the native protocol resends, and so has to wait for its timeout.
                seconds = 0.3 if loss.member and store.url.startswith("tcp") else WAIT_SECONDS
                sent = pool.submit(send, client, *args, **options, timeout=seconds)
                while (
                    not sent.done()
                    and watch.revision == watch_from
                    and not (loss.what == "request" and proxy.has_dropped)
                ):
                    with suppress(TimeoutError):
                        watch.take(0.005)
                go_on(client)
                return sent.result()

    scheme, _, port = store.url.split(":")
    with _DroppingProxy(int(port)) as proxy, patch.object(Client, method, write):
        yield f"{scheme}://{proxy.address}"
    for arrive in late:
        with suppress(RequestError):
            arrive()
