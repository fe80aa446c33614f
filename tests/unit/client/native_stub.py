"""Lets a test play the members of a native link, without sockets or a running clock."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from unittest.mock import Mock, patch

from kvnode.base.codes import Kind
from kvnode.base.wire.protocol import VERSION, Opcode
from kvnode.client.credentials import Credentials, Login
from kvnode.client.endpoints import parse_endpoints
from kvnode.client.links.link import ConnectionLost
from kvnode.client.links.native_link import NativeLink
from kvnode.net.native import decode_header, encode_message
from kvnode.proto.kvnodepb_pb2 import HelloOk


class Member:
    """Replaces the connections of a native link. `sent` has the opcodes of the link's messages."""

    def __init__(self, login: Login) -> None:
        endpoints = parse_endpoints("tcp://127.0.0.1:1,tcp://127.0.0.1:2")
        self.link = NativeLink(endpoints, Credentials(), login)
        self.link.loop.time = lambda: 1.0  # type: ignore[method-assign]
        self.sent: list[int] = []

    def connect(
        self,
        endpoint: object,
        address: object,
        keys: object,
        on_message: Callable[[bytes], None],
        on_lost: Callable[[ConnectionLost], None],
    ) -> Mock:
        self.on_message, self.on_lost = on_message, on_lost
        return Mock(
            send=lambda message: self.sent.append(decode_header(message).opcode),
            last_sent=1.0,
            last_received=1.0,
            last_piece=0.0,
        )

    async def settle(self) -> None:
        for _ in range(10):
            await asyncio.sleep(0)
            self.link._requests.check()

    async def put(self) -> asyncio.Task[bytes]:
        write = asyncio.create_task(self.link.call(Kind.PUT, b"\n\1k"))
        await self.settle()
        return write

    async def respond(self, opcode: Opcode, body: bytes) -> None:
        self.on_message(encode_message(opcode, body))
        await self.settle()

    async def accept(self, session: int, version: int = VERSION) -> None:
        hello = HelloOk(version=version, session=session, window=8, leader=1)
        await self.respond(Opcode.HELLO_OK, hello.SerializeToString())


def play(case: Callable[[Member], Awaitable[None]], login: Login | None = None) -> None:
    async def main() -> None:
        member = Member(login or Login())
        with (
            patch("kvnode.client.links.native_link.NativeConnection", member.connect),
            closing(member.link),
        ):
            await case(member)

    asyncio.run(main())
