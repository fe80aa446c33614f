"""Clients that send copies of a request at once, and discard the responses.

Real clients pace their requests and decode the responses, so they would spare the node. Each
function is one connection. It calls `answered` with the status of a response, and reads on until it
is cancelled or disconnected.
"""

from __future__ import annotations

import asyncio
import struct
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from socket import SO_LINGER, SOL_SOCKET

import hpack
import zmq.asyncio

from bench.costs.generation import KINDS, Request, message_of
from kvnode.base.codes import Code, Grpc
from kvnode.base.limits import MIB
from kvnode.net import native
from kvnode.server.gateway.handlers.rpc_table import RPCS
from kvnode.server.gateway.http import json_encoder
from kvnode.server.gateway.http.json_gateway import PATHS
from kvnode.server.gateway.http.json_schema import table_of
from tests.support.servers.node import Node

JSON_PATHS = {rpc: path for path, rpc in PATHS.items()}
DATA, HEADERS, SETTINGS, WINDOW_UPDATE = 0, 1, 4, 8  # HTTP/2's frames
END_STREAM = ACK = 1
END_HEADERS = INITIAL_WINDOW_SIZE = 4
FRAME_BYTES, FIRST_WINDOW, WINDOW_MAX = 16384, 65535, 2**31 - 1

Answered = Callable[[str], object]


async def connect_native(node: Node, token: str) -> zmq.asyncio.Socket:
    socket = zmq.asyncio.Context.instance().socket(zmq.DEALER)
    socket.setsockopt(zmq.LINGER, 0)
    socket.connect(node.endpoint)
    hello = native.Hello(native.VERSION, native.VERSION, token=token)
    await socket.send(native.encode_hello(hello))
    await socket.recv()
    return socket


async def send_native(
    node: Node, token: str, request: Request, copies: int, answered: Answered
) -> None:
    items = ((n + 1, KINDS[request.rpc], 0, request.body) for n in range(copies))
    with await connect_native(node, token) as socket:
        await socket.send(native.encode_requests(0, 0, items))
        message = await socket.recv()
        if native.decode_header(message).opcode == native.Opcode.PIECE:
            message = message[native.HEADER_BYTES :]
        if native.decode_header(message).opcode == native.Opcode.RESPONSES:
            answered(Code(native.RESPONSE.unpack_from(message, native.HEADER_BYTES)[2]).name)
        while True:
            await socket.recv(copy=False)
            await asyncio.sleep(0)


@asynccontextmanager
async def connected(node: Node) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """It ends with a reset, because a node goes on working for a client that has half-closed."""
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port, limit=MIB)
    writer.get_extra_info("socket").setsockopt(SOL_SOCKET, SO_LINGER, struct.pack("ii", 1, 0))
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


def frame(kind: int, flags: int, stream: int, payload: bytes | memoryview = b"") -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


async def send_grpc(
    node: Node, token: str, request: Request, copies: int, answered: Answered
) -> None:
    headers = {
        ":method": "POST",
        ":scheme": "http",
        ":path": request.rpc,
        ":authority": "a",
        "content-type": "application/grpc",
    } | ({"token": token} if token else {})
    encoder, decoder = hpack.Encoder(), hpack.Decoder()
    first, repeated = encoder.encode(headers), encoder.encode(headers)
    data = struct.pack(">BI", 0, len(request.body)) + request.body
    if RPCS[request.rpc].client_streams:
        data, copies = data * copies, 1
    unsent = deque((2 * n + 1, memoryview(data)) for n in range(copies))
    used: Counter[int] = Counter()  # of each stream's window; 0 is the connection
    stream_window, status = FIRST_WINDOW, ""
    out = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, WINDOW_MAX)),
        frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW_MAX - FIRST_WINDOW)),
    ]
    async with connected(node) as (reader, writer):
        while unsent or out or not status:
            while (
                unsent
                and (
                    room := min(
                        FRAME_BYTES, FIRST_WINDOW - used[0], stream_window - used[unsent[0][0]]
                    )
                )
                > 0
            ):
                stream, rest = unsent.popleft()
                if len(rest) == len(data):
                    block = first if stream == 1 else repeated
                    out.append(frame(HEADERS, END_HEADERS, stream, block))
                part, rest = rest[:room], rest[room:]
                out.append(frame(DATA, 0 if rest else END_STREAM, stream, part))
                used[0] += len(part)
                used[stream] += len(part)
                if rest:
                    unsent.appendleft((stream, rest))
            writer.write(b"".join(out))
            out.clear()
            head, flags, stream = struct.unpack(">IBI", await reader.readexactly(9))
            kind, payload = head & 255, await reader.readexactly(head >> 8)
            if kind == WINDOW_UPDATE:
                used[stream] -= int.from_bytes(payload, "big")
            elif kind == SETTINGS and not flags & ACK:
                settings = dict(struct.iter_unpack(">HI", payload))
                stream_window = settings.get(INITIAL_WINDOW_SIZE, stream_window)
                out.append(frame(SETTINGS, ACK, 0))
            elif kind == HEADERS and not status:
                status = Grpc(int(dict(decoder.decode(payload)).get("grpc-status", 0))).name
                answered(status)
        while await reader.read(MIB):
            pass


async def send_json(
    node: Node, token: str, request: Request, copies: int, answered: Answered
) -> None:
    body = json_encoder.encode(table_of(message_of(request.rpc).DESCRIPTOR), request.body).decode()
    if RPCS[request.rpc].client_streams:
        body *= copies
    login = f"Authorization: {token}\r\n" if token else ""
    text = (
        f"POST {JSON_PATHS[request.rpc]} HTTP/1.1\r\nHost: {node.address}\r\n{login}"
        f"Content-Length: {len(body)}\r\n\r\n{body}"
    )
    async with connected(node) as (reader, writer):
        writer.write(text.encode())  # the node would take further copies one at a time
        answered((await reader.readline()).decode().strip().split(" ", 2)[-1])
        while await reader.read(MIB):
            pass


SENDERS = {"native": send_native, "gRPC": send_grpc, "JSON": send_json}


def protocols_of(rpc: str) -> list[str]:
    tables = zip(SENDERS, (KINDS, RPCS, JSON_PATHS), strict=True)
    return [protocol for protocol, rpcs in tables if rpc in rpcs]
