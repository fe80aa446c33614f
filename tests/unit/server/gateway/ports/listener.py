"""A client port with real sockets, served in this process."""

import asyncio
import socket
import threading
from collections.abc import Callable
from typing import Any

import uvloop

from kvnode.config.memory_plan import GatewayBudget
from kvnode.net.tls.certificates import Certificates
from kvnode.server.gateway.admission.admission import Admission
from kvnode.server.gateway.grpc.connection import Http2
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from kvnode.server.gateway.ports.balancer import ConnectionBalancer
from kvnode.server.gateway.ports.listener import ClientListener
from tests.ext.echo_calls import CHAT, ECHO, LONG, EchoMethods
from tests.support.waiting import wait_until
from tests.unit.server.gateway.one_member import new_counters


class Running:
    """A client listener on a free port, with its event loop in a separate thread."""

    def __init__(self, certificates: Certificates | None = None) -> None:
        self.runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
        self.loop = self.runner.get_loop()
        self.admission = Admission()
        self.http2 = Http2(accounts=MemoryAccounts(GatewayBudget()), admission=self.admission)
        self.http2.on_work = lambda: self.loop.call_soon(self.http2.flush)
        methods = EchoMethods(self.http2)
        self.http2.routes.add(b"/t.T/Echo", methods, ECHO)
        self.http2.routes.add(b"/t.T/Chat", methods, CHAT, True, True)
        self.http2.routes.add(b"/t.T/Long", methods, LONG, False, True)
        self.http1: list[bytes] = []
        balancer = ConnectionBalancer(new_counters(), regions=[], number=0, bytes_max=0)
        self.listener = ClientListener(self.loop, self.http2, balancer, self.on_http1, certificates)
        sock = socket.create_server(("127.0.0.1", 0))
        self.port = sock.getsockname()[1]
        self.loop.run_until_complete(self.listener.listen(sock, certificates is not None))
        self.listener.tick()
        if certificates is not None:
            self.files_task = self.loop.create_task(self.listener.watch_files(certificates))
        self.thread = threading.Thread(target=self.loop.run_forever)
        self.thread.start()

    def on_http1(self, transport: asyncio.Transport, first: bytes) -> None:
        self.http1.append(first)
        transport.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
        transport.close()

    def in_loop(self, function: Callable[[], Any]) -> Any:
        """Calls `function` in the loop's thread and returns its result."""

        async def run() -> Any:
            return function()

        return asyncio.run_coroutine_threadsafe(run(), self.loop).result(10)

    def wait(self, function: Callable[[], bool]) -> None:
        """Waits until `function`, called in the loop's thread, returns true."""
        wait_until(lambda: self.in_loop(function))

    def stop(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.listener.drain()
        self.runner.close()
