"""Connects each accepted connection of the native port to the ROUTER, through a Unix socket."""

import asyncio
import os
import socket
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from kvnode.base.connections.source_address import SocketAddress
from kvnode.server.gateway.native.native_sockets import NativeSockets, RouterEnd

OPENING_MAX = 32


@dataclass
class RouterConnector:
    """The ROUTER listens at `path`. `sockets` takes over each connection.

    `on_unreachable(reason)` is called if `path` no longer leads to the ROUTER.
    """

    sockets: NativeSockets
    path: str
    on_unreachable: Callable[[str], None]

    @property
    def opening(self) -> int:
        """The connections that libzmq has yet to accept. It needs a descriptor for each."""
        return len(self.sockets.opening)

    @property
    def is_busy(self) -> bool:
        """Whether further clients should wait until libzmq has caught up."""
        return self.opening >= OPENING_MAX

    def open(self, tcp: socket.socket, peer: SocketAddress) -> Coroutine[None, None, None]:
        """Charge a connection, and return the coroutine that starts it.

        Raises OSError, after which `tcp` is closed.
        """
        # A message's sender is found by this name. It has no file, and nobody can connect to it.
        name = b"\0kvnode-" + os.urandom(8).hex().encode()
        with ExitStack() as on_error:
            on_error.enter_context(tcp)
            unix = on_error.enter_context(socket.socket(socket.AF_UNIX))
            unix.setblocking(False)
            unix.bind(name)
            try:
                unix.connect(self.path)
            except (FileNotFoundError, ConnectionRefusedError, PermissionError) as error:
                file_name = os.path.basename(self.path)
                self.on_unreachable(f"it can't reach run/{file_name}: {error.strerror}")
                raise
            on_error.pop_all()
        return _create_transports(self.sockets.add(name, peer), tcp, unix)


async def _create_transports(client: Any, tcp: socket.socket, unix: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    router_end: Any = RouterEnd(client)
    try:
        await loop.connect_accepted_socket(lambda: client, tcp)
        await loop.connect_accepted_socket(lambda: router_end, unix)
    except OSError:
        client.on_router_lost()  # this aborts the transport of `tcp`, if it has one
        tcp.close()
        unix.close()
