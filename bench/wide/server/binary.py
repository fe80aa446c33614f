"""The interfaces that carry protobuf's bytes: gRPC and ZeroMQ, on the transports of the client."""

import asyncio
from collections.abc import Awaitable, Callable

from bench.harness.servers import TIMEOUT_SECONDS
from bench.wide.server.connection import Connection, RefusedError, Stream, over_stream
from kvnode.base.codes import Kind
from kvnode.base.errors import RequestError
from kvnode.client.credentials import Login
from kvnode.client.endpoints import Endpoint, parse_endpoints
from kvnode.client.links.grpc_channel import STATUS_OK, GrpcChannel
from kvnode.client.links.native_link import NativeLink
from kvnode.server.gateway.handlers.rpc_table import Rpc

KINDS = {kind.request.rpc: kind for kind in Kind}


class Grpc(Connection):
    async def open(self) -> None:
        async def address() -> Endpoint:
            return endpoint

        (endpoint,) = parse_endpoints(self.store.urls[self.member])
        self._metadata = (b"token", self.store.token.encode()) if self.store.token else ()
        self._channel = GrpcChannel(endpoint, lambda: int(TIMEOUT_SECONDS), "bench")
        self.cleanup.callback(self._channel.close)
        await self._channel.open(address, self.store.tls_context("h2"))

    async def sender(self, rpc: Rpc, body: bytes) -> Callable[[], Awaitable[bytes]]:
        async def send() -> bytes:
            response: asyncio.Future[tuple[int, bytes]] = loop.create_future()
            self._channel.call(path, body, self._metadata, response)
            status, payload = await response
            if status != STATUS_OK:
                raise _refused(status, payload)
            return payload

        loop, path = asyncio.get_running_loop(), rpc.path.encode()
        return over_stream(self._start(rpc), body) if rpc.client_streams else send

    async def open_stream(self, rpc: Rpc, body: bytes) -> Stream:
        stream = self._start(rpc)
        stream.send(body)
        return stream

    def _start(self, rpc: Rpc) -> Stream:
        path, one_request = rpc.path.encode(), not rpc.client_streams
        return self._channel.stream(path, self._metadata, one_request, _refused)


def _refused(status: int, text: bytes) -> RefusedError:
    return RefusedError(f"status {status}: {text.decode()}")


class ZeroMq(Connection):
    """Each client has a session, so the figures include the cost of exactly-once writes."""

    @staticmethod
    def offers(rpc: Rpc) -> bool:
        return rpc.path in KINDS

    async def open(self) -> None:
        endpoints = parse_endpoints(self.store.nodes[self.member].endpoint)
        self._link = NativeLink(endpoints, self.store.curve, Login(token=self.store.token))
        self.cleanup.callback(self._link.close)

    async def sender(self, rpc: Rpc, body: bytes) -> Callable[[], Awaitable[bytes]]:
        async def send() -> bytes:
            try:
                return await self._link.call(kind, body, TIMEOUT_SECONDS)
            except RequestError as error:
                raise RefusedError(str(error)) from error

        kind = KINDS[rpc.path]
        return send

    async def open_stream(self, rpc: Rpc, body: bytes) -> Stream:
        stream = await self._link.stream(KINDS[rpc.path])
        stream.send(body)
        return stream
