"""One client of a store. Operations use this class, and each interface has a subclass.

The client must cost little, or it would never load the server. So a request is encoded once, and
while the clock runs only the status of a response is checked. Afterwards, `verify` decodes and
checks the last response to each request.
"""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import cache
from typing import Any, Protocol

from bench.wide.comparison import WrongAnswerError
from bench.wide.store import Store
from kvnode.server.gateway.handlers.rpc_table import RPCS, Rpc

Expect = Callable[[Any], object]
"""Returns whether a decoded response is right."""
Step = Callable[[], Awaitable[object]]
"""Does an operation once."""


class RefusedError(WrongAnswerError):
    """The server has responded with an error."""


class Stream(Protocol):
    def send(self, body: bytes) -> None: ...

    async def receive(self) -> bytes | None:
        """Returns the next message, or None after the last."""

    def close(self) -> None: ...


@cache
def rpc_named(name: str) -> Rpc:
    """Returns the RPC whose path ends with `name`, such as `KV/Range`."""
    (rpc,) = (rpc for path, rpc in RPCS.items() if path.endswith((f".{name}", f"/{name}")))
    return rpc


class Connection:
    """Client `number` of a row. The clients are spread over the members, from the leader on."""

    def __init__(self, store: Store, number: int) -> None:
        self.store = store
        self.number = number
        self.member = number % len(store.nodes)
        self.cleanup = AsyncExitStack()
        self.used: set[str] = set()
        """The paths of the RPCs that it has sent."""
        self._unchecked: dict[Expect, tuple[Rpc, bytes]] = {}

    @staticmethod
    def offers(rpc: Rpc) -> bool:
        return True

    async def open(self) -> None:
        """Connects, and leaves the rest to `cleanup`."""
        raise NotImplementedError

    async def sender(self, rpc: Rpc, body: bytes) -> Callable[[], Awaitable[bytes]]:
        """Returns a function that sends this request, and returns its one response."""
        raise NotImplementedError

    async def open_stream(self, rpc: Rpc, body: bytes) -> Stream:
        """Starts a stream with its first request."""
        raise NotImplementedError

    def encode(self, request: Any) -> bytes:
        body: bytes = request.SerializeToString()
        return body

    def decode(self, rpc: Rpc, body: bytes) -> Any:
        return rpc.response.FromString(body)

    def spell(self, value: bytes) -> bytes:
        """Returns how a key or a value appears in an encoded response."""
        return value

    async def prepare(self, rpc_name: str, expect: Expect, /, **fields: Any) -> Step:
        """Returns a step that sends a request with these fields."""
        rpc, body = self._request(rpc_name, fields)
        send = await self.sender(rpc, body)

        async def step() -> None:
            self._unchecked[expect] = rpc, await send()

        return step

    async def ask(self, rpc_name: str, /, **fields: Any) -> Any:
        """Sends a request once, and returns its decoded response."""
        rpc, body = self._request(rpc_name, fields)
        return self.decode(rpc, await (await self.sender(rpc, body))())

    async def stream(self, rpc_name: str, /, **fields: Any) -> Stream:
        """Starts a stream. The caller closes it."""
        return await self.open_stream(*self._request(rpc_name, fields))

    def check_later(self, rpc: Rpc, body: bytes, expect: Expect) -> None:
        self._unchecked[expect] = rpc, body

    def verify(self) -> None:
        """Errors: WrongAnswerError."""
        for expect, (rpc, body) in self._unchecked.items():
            if not expect(response := self.decode(rpc, body)):
                raise WrongAnswerError(f"{rpc.path} answered: {response!s:.300}")

    def _request(self, rpc_name: str, fields: dict[str, Any]) -> tuple[Rpc, bytes]:
        rpc = rpc_named(rpc_name)
        self.used.add(rpc.path)
        return rpc, self.encode(rpc.request(**fields))


def over_stream(stream: Stream, body: bytes) -> Callable[[], Awaitable[bytes]]:
    """Like `Connection.sender`, on a stream that answers each request."""

    async def send() -> bytes:
        stream.send(body)
        return await next_message(stream)

    return send


async def next_message(stream: Stream) -> bytes:
    if (message := await stream.receive()) is None:
        raise WrongAnswerError("a stream has ended too early")
    return message
