"""A native client of the gateway in `in_memory/gateway`, for tests that control each turn."""

import asyncio
from collections.abc import Callable
from unittest.mock import patch

from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.gateway import Gateway
from tests.support.clients.binding import HELLO, HELLO_OK, TIMEOUT_MS, Binding


def run_until(loop: asyncio.AbstractEventLoop, condition: Callable[[], object]) -> None:
    """Runs the loop until the condition holds."""

    async def wait() -> None:
        while not condition():
            await asyncio.sleep(0.001)

    loop.run_until_complete(asyncio.wait_for(wait(), TIMEOUT_MS / 1000))


class NativeClient(Binding):
    """Its HELLO has been accepted. After that, the gateway's loop only carries its bytes."""

    def __init__(self, gateway: Gateway) -> None:
        assert gateway.ports is not None
        super().__init__(*gateway.ports.context.listeners)
        self.turns = gateway.turns
        self.port = gateway.ports.native
        self.send(HELLO, kvnodepb.Hello(version_min=1, version_max=1).SerializeToString())
        run_until(self.turns.loop, lambda: self.socket.poll(0))
        assert self.receive()[0] == HELLO_OK
        self.turns.loop.remove_reader(self.port.socket.FD)

    def carry_until(self, condition: Callable[[], object]) -> None:
        """Runs the gateway's loop without turns."""
        with patch.object(self.turns, "run"):
            run_until(self.turns.loop, condition)

    def wait_for_router(self) -> None:
        """Returns once a message waits in the ROUTER. That consumes its descriptor's signal."""
        self.carry_until(lambda: self.port.socket.poll(0))

    def receive(self) -> tuple[int, int, bytes]:
        self.carry_until(lambda: not self.port.sockets.has_output)
        return super().receive()
