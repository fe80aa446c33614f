"""Many well-behaved clients that send large requests at once, over ZeroMQ, gRPC and JSON.

They read all responses promptly, so any refusal or disconnection is a failure. Only a native write
may get TIMEOUT while it waits for memory. It is then sent again, as the protocol asks.
"""

import asyncio
import base64
import itertools
import random
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from typing import NamedTuple

import grpc
import h11
from google.protobuf import json_format
from google.protobuf.message import Message

from kvnode import Client
from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import Opcode
from kvnode.net import native
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as pb
from tests.support.clients.binding import MORE, PART
from tests.support.clients.zmtp import COMMAND, GREETING, LONG, READY, frame, properties
from tests.support.servers.node import Node

VALUE_BYTES = 100_000
PUT_BYTES = 1_400_000
LIMIT_PER_JSON_CLIENT = 2 << 20  # because a body that waits holds up to 512 KiB
READS = ("list", "sorted list", "read-only txn", "stream", "watch")
WRITES = ("put", "txn", "batch", "txn with list", "txn with gets")
TXN_OPS_MAX = 128
JSON_PATHS = {Kind.RANGE: "kv/range", Kind.PUT: "kv/put", Kind.TXN: "kv/txn", Kind.WATCH: "watch"}


class Request(NamedTuple):
    kind: Kind
    message: Message
    keys: int = 0
    """How many keys or events its response must have."""


class Plan(NamedTuple):
    """One client. It sends all its requests at once, or one after the other over JSON."""

    protocol: str
    requests: list[Request]


def key_of(number: int) -> bytes:
    return b"stored/%05d" % number


def store(node: Node, size: int) -> None:
    """Writes the keys for reads of up to `size` bytes."""
    with Client(node.endpoint, timeout=60) as client:
        for number in range(size // VALUE_BYTES):
            client.put(key_of(number), bytes(VALUE_BYTES))


def request_of(name: str, size: int, protocol: str = "native") -> Request:
    """Returns a request that reads or writes about `size` bytes, as far as one request may."""
    keys = size // VALUE_BYTES
    span = {"key": key_of(0), "range_end": key_of(keys)}
    put = {"key": b"written", "value": bytes(min(size, PUT_BYTES))}
    small_put = {"request_put": {"key": b"written"}}
    if name == "stream" and protocol != "json":
        return Request(Kind.RANGE_STREAM, pb.RangeRequest(**span), keys)
    if name in ("list", "stream"):
        return Request(Kind.RANGE, pb.RangeRequest(**span), keys)
    if name == "sorted list":
        sorted_range = pb.RangeRequest(**span, sort_order="DESCEND", sort_target="MOD")
        return Request(Kind.RANGE, sorted_range, keys)
    if name == "read-only txn":
        return Request(Kind.TXN, pb.TxnRequest(success=[{"request_range": span}]), keys)
    if name == "watch":
        watch = pb.WatchRequest(create_request={**span, "start_revision": 1})
        return Request(Kind.WATCH, watch, keys)
    if name == "txn":
        operations = [{"request_put": put}, {"request_range": {"key": key_of(0)}}]
        return Request(Kind.TXN, pb.TxnRequest(success=operations), 1)
    if name == "txn with list":
        operations = [small_put, {"request_range": span}]
        return Request(Kind.TXN, pb.TxnRequest(success=operations), keys)
    if name == "txn with gets":
        gets = [{"request_range": {"key": key_of(n)}} for n in range(min(keys, TXN_OPS_MAX - 1))]
        return Request(Kind.TXN, pb.TxnRequest(success=[small_put, *gets]), len(gets))
    if name == "batch" and protocol == "native":
        puts = [
            {"key": b"batch/%d" % n, "value": bytes(VALUE_BYTES)} for n in range(min(keys, 160))
        ]
        return Request(Kind.PUT_BATCH, kvnodepb.PutBatch(puts=puts))
    return Request(Kind.PUT, pb.PutRequest(**put))


def random_plans(rng: random.Random, limit: int, total: int) -> list[Plan]:
    """Returns clients that move about `total` bytes. Each crowd has its own few kinds of them.

    Each request would fit alone into a gateway with this `limit`.
    """
    size_max = min(limit // 8, 20_000_000)
    protocols = rng.sample(list(CLIENTS), rng.randint(1, len(CLIENTS)))
    names = rng.sample(READS + WRITES, rng.choice([1, 2, 3, len(READS + WRITES)]))
    sizes = [rng.randint(VALUE_BYTES, rng.choice([PUT_BYTES, size_max])) for _ in range(3)]
    requests = {
        choice: request_of(*choice) for choice in itertools.product(names, sizes, protocols)
    }
    plans = []
    while total > 0:
        protocol = rng.choice(protocols)
        count = rng.choice([1, 1, 1, 3])
        chosen = [requests[rng.choice(names), rng.choice(sizes), protocol] for _ in range(count)]
        json_plans = [plan for plan in plans if plan.protocol == protocol == "json"]
        if len(json_plans) < limit // LIMIT_PER_JSON_CLIENT:
            plans.append(Plan(protocol, chosen))
        else:
            rng.choice(json_plans).requests.extend(chosen)
        total -= sum(request.keys * VALUE_BYTES + request.message.ByteSize() for request in chosen)
    return plans


def count_keys(kind: Kind, body: bytes) -> int:
    """Returns the number of keys or events in a response message."""
    if kind == Kind.RANGE:
        return len(pb.RangeResponse.FromString(body).kvs)
    if kind == Kind.RANGE_STREAM:
        return len(pb.RangeStreamResponse.FromString(body).range_response.kvs)
    if kind == Kind.TXN:
        return sum(len(op.response_range.kvs) for op in pb.TxnResponse.FromString(body).responses)
    return len(pb.WatchResponse.FromString(body).events) if kind == Kind.WATCH else 0


class NativeClient:
    """Like the other clients, its `send` yields the number of keys in each part of the response."""

    async def connect(self, node: Node, stack: AsyncExitStack) -> None:
        self.reader, self.writer = await asyncio.open_connection("127.0.0.1", node.zmq_port)
        stack.callback(self.writer.transport.abort)
        hello = native.encode_hello(native.Hello(1, 1))
        self.writer.write(GREETING + frame(READY + properties(), COMMAND) + frame(hello))
        await self.reader.readexactly(len(GREETING))
        await self.read_frame()  # READY
        assert native.decode_header(await self.read_frame()).opcode == Opcode.HELLO_OK
        self.ids = itertools.count(1)
        self.sending = asyncio.Lock()
        self.responses = defaultdict(asyncio.Queue)
        stack.callback(asyncio.create_task(self.receive()).cancel)

    async def read_frame(self) -> bytes:
        (flags,) = await self.reader.readexactly(1)
        size = int.from_bytes(await self.reader.readexactly(8 if flags & LONG else 1))
        return await self.reader.readexactly(size)

    async def receive(self) -> None:
        joiner = native.PieceJoiner()
        try:
            while True:
                if message := joiner.add(await self.read_frame()):
                    header = native.decode_header(message)
                    if header.opcode == Opcode.ERROR:
                        raise ConnectionError(native.decode_error(message)[1])
                    if header.opcode == Opcode.RESPONSES:
                        for number, *response in native.decode_responses(message, header.items):
                            self.responses[number].put_nowait(response)
        except (OSError, EOFError) as error:
            text = "disconnected" if isinstance(error, EOFError) else str(error)
            for queue in self.responses.values():
                queue.put_nowait((Code.UNAVAILABLE, 0, text.encode()))

    async def send(self, request: Request) -> AsyncIterator[int]:
        number = next(self.ids)
        responses = self.responses[number]
        async with self.sending:
            item = (number, request.kind, 0, request.message.SerializeToString())
            for piece in native.split(native.encode_requests(0, 0, [item])):
                self.writer.write(frame(piece))
                await self.writer.drain()
        parts = []
        state = MORE
        while state & (MORE | PART):
            code, state, body = await responses.get()
            if code == Code.TIMEOUT:
                async for count in self.send(request):
                    yield count
                return
            assert code == Code.OK, f"{Code(code).name} {bytes(body).decode(errors='replace')}"
            parts.append(body)
            if not state & PART:
                yield count_keys(request.kind, b"".join(parts))
                parts.clear()


class GrpcClient:
    async def connect(self, node: Node, stack: AsyncExitStack) -> None:
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_receive_message_length", -1)]
        self.channel = grpc.aio.insecure_channel(node.address, options)
        await stack.enter_async_context(self.channel)
        await self.channel.channel_ready()

    async def send(self, request: Request) -> AsyncIterator[int]:
        call = self.channel.stream_stream(request.kind.request.rpc)(
            iter([request.message.SerializeToString()])
        )
        try:
            async for body in call:
                yield count_keys(request.kind, body)
        except grpc.aio.AioRpcError as error:
            raise ConnectionError(error.details()) from None
        finally:
            call.cancel()


class JsonClient:
    KEY = b'"key":"' + base64.b64encode(b"stored")

    async def connect(self, node: Node, stack: AsyncExitStack) -> None:
        self.port = node.port
        self.sending = asyncio.Lock()

    async def send(self, request: Request) -> AsyncIterator[int]:
        async with self.sending:
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            try:
                body = json_format.MessageToJson(request.message).encode()
                headers = [("Host", "node"), ("Content-Length", str(len(body)))]
                target = f"/v3/{JSON_PATHS[request.kind]}"
                http = h11.Connection(h11.CLIENT)
                writer.write(http.send(h11.Request(method="POST", target=target, headers=headers)))
                writer.write(http.send(h11.Data(body)))
                text = b""
                while not isinstance(event := http.next_event(), h11.EndOfMessage):
                    if event is h11.NEED_DATA:
                        http.receive_data(await reader.read(1 << 20))
                    elif isinstance(event, h11.Response):
                        assert event.status_code == 200, f"status {event.status_code}"
                    else:
                        text = text[1 - len(self.KEY) :] + event.data
                        yield text.count(self.KEY)
            finally:
                writer.transport.abort()


CLIENTS = {"native": NativeClient, "grpc": GrpcClient, "json": JsonClient}


async def outcome_of(client: NativeClient | GrpcClient | JsonClient, request: Request) -> str:
    keys = 0
    try:
        async with aclosing(client.send(request)) as counts:
            async for count in counts:
                keys += count
                if request.kind == Kind.WATCH and keys >= request.keys:
                    break
    except (AssertionError, OSError, h11.ProtocolError) as error:
        return f"{type(client).__name__} {request.kind.name}: {error}".splitlines()[0]
    return "answered" if keys == request.keys else f"{request.kind.name} has the wrong keys"


async def run(node: Node, plans: list[Plan], patience_seconds: float = 60) -> Counter[str]:
    """Returns how often each outcome occurred. It gives up once no request ends for a while."""
    outcomes: Counter[str] = Counter()
    async with AsyncExitStack() as stack:
        clients = [CLIENTS[plan.protocol]() for plan in plans]
        for client in clients:
            await client.connect(node, stack)
        waiting = {
            asyncio.create_task(outcome_of(client, request))
            for client, plan in zip(clients, plans, strict=True)
            for request in plan.requests
        }
        while waiting:
            done, waiting = await asyncio.wait(waiting, timeout=patience_seconds)
            outcomes.update(task.result() for task in done)
            if not done:
                outcomes["never answered"] = sum(task.cancel() for task in waiting)
                break
    return outcomes
