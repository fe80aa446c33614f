"""The JSON gateway, which serves etcd's RPCs at `POST /v3/...`.

It decodes the body, calls the RPC inside the process, and encodes the response. The headers
`Authorization` and `Grpc-Metadata-NAME` become metadata, and `Grpc-Timeout` sets the deadline.

A unary call has one JSON object in each direction. For a stream (watch, keep-alive, observe,
snapshot) the body is a sequence of objects that are handled as they arrive. The response is
chunked, with one line `{"result": ...}` per message and a final `{"error": ...}` on failure. A
WebSocket works the same way, with one message per line.

An error has the HTTP status of its gRPC code and the body `{"code": ..., "message": ...}`. An
unknown path gets 404 with code 5, a method other than POST 501 with code 12, invalid JSON 400 with
code 3, and an oversized body 413.

Invariants:
  1. An oversized body is refused by its Content-Length, or as soon as it exceeds the limit. In a
     stream, each message has a limit of its own.
  2. A stream whose client is not reading buffers at most HTTP_QUEUE_BYTES plus one message.
  3. A Range over many keys runs as a RangeStream, so its response is never in memory as a whole.
  4. Responses are encoded in chunks, streams are parsed in steps, and large bodies are parsed in a
     thread, so none of them blocks the loop.
  5. A call is cancelled when its connection is lost. For a stream and for BLOCKING_RPCS, a
     half-close is enough.
  6. Bodies and responses are charged to the client. A large body waits while memory is short.
  7. Each line of a stream is one HTTP chunk, however long, because etcd3gw parses each by itself.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from itertools import pairwise
from typing import Any

from google.protobuf.message import Message

from kvnode._core.admission.memory_accounts import AccountHolder
from kvnode._core.mvcc.range_reader import is_filtered
from kvnode._core.mvcc.revision_set import RevisionSet
from kvnode._core.shared.connection_errors import log
from kvnode._core.shared.refusals import report_refused_call
from kvnode.api.errors import Refused
from kvnode.api.http import asgi, json_mapping
from kvnode.api.http.asgi import JSON, DisconnectedError, HttpResponse, Receive, Scope, Send
from kvnode.api.http.site import Site
from kvnode.api.local_calls import DEADLINE_TEXT, AsyncCall, invoke
from kvnode.api.rpc_table import RPCS, SERVICES, Rpc
from kvnode.base import limits
from kvnode.base.codes import Grpc
from kvnode.config.node_config import Config
from kvnode.proto import rpc_pb2 as rpcpb

THREAD_BYTES = 64 * limits.KIB
THREAD_VALUES = 500
"""A body with more bytes or more values is parsed in a thread."""

SHORT_BYTES = 16 * limits.KIB
"""A longer response waits for its turn to be encoded."""

STEP_SECONDS = 0.001
"""A stream is parsed for this long before other clients are served."""

SMALL_LIMIT = 10
"""A Range that is limited to this many keys is not streamed."""

BLOCKING_RPCS = ("Lock", "Campaign", "Authenticate", "Hash", "HashKV")
"""The unary calls that may wait for ever. Only these are cancelled when a client half-closes."""

_PARSER = ThreadPoolExecutor(1, "json")
"""One thread, because a body takes many times its size while it is parsed."""

_GROUPS = (
    ("kv", "etcdserverpb.KV", ""),
    ("lease", "etcdserverpb.Lease", "Lease"),
    ("cluster/member", "etcdserverpb.Cluster", "Member"),
    ("maintenance", "etcdserverpb.Maintenance", ""),
    ("auth", "etcdserverpb.Auth", "Auth"),
    ("auth/user", "etcdserverpb.Auth", "User"),
    ("auth/role", "etcdserverpb.Auth", "Role"),
    ("lock", "v3lockpb.Lock", ""),
    ("election", "v3electionpb.Election", ""),
    ("history", "kvnodepb.History", ""),
)
"""(folder, service, prefix): the service's method PrefixName is served at /v3/folder/name."""
_IRREGULAR = {
    "Compact": "compaction",
    "MoveLeader": "transfer-leadership",
    "Authenticate": "authenticate",
    "UserChangePassword": "changepw",
    "UserGrantRole": "grant",
    "UserRevokeRole": "revoke",
    "RoleGrantPermission": "grant",
    "RoleRevokePermission": "revoke",
}
PATHS: dict[str, str] = {
    f"/v3/{folder}/{_IRREGULAR.get(rpc.name, rpc.name.removeprefix(prefix).lower())}": rpc.path
    for folder, service, prefix in _GROUPS
    for rpc in SERVICES[service]
    if rpc.name.startswith(prefix) and rpc.name != "RangeStream"
}
"""The gRPC path for each HTTP path."""
PATHS["/v3/watch"] = "/etcdserverpb.Watch/Watch"
for _name in ("revoke", "timetolive", "leases"):
    PATHS[f"/v3/kv/lease/{_name}"] = PATHS[f"/v3/lease/{_name}"]

HTTP_STATUS: dict[int, int] = {
    Grpc.OK: 200,
    Grpc.CANCELLED: 499,
    Grpc.UNKNOWN: 500,
    Grpc.INVALID_ARGUMENT: 400,
    Grpc.DEADLINE_EXCEEDED: 504,
    Grpc.NOT_FOUND: 404,
    Grpc.ALREADY_EXISTS: 409,
    Grpc.PERMISSION_DENIED: 403,
    Grpc.RESOURCE_EXHAUSTED: 429,
    Grpc.FAILED_PRECONDITION: 400,
    Grpc.ABORTED: 409,
    Grpc.OUT_OF_RANGE: 400,
    Grpc.UNIMPLEMENTED: 501,
    Grpc.INTERNAL: 500,
    Grpc.UNAVAILABLE: 503,
    Grpc.DATA_LOSS: 500,
    Grpc.UNAUTHENTICATED: 401,
}
"""The same mapping as in grpc-gateway."""

_TIMEOUT = re.compile(r"(\d{1,8})([HMSmun])")
_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_TOKEN_SUBPROTOCOL = "Bearer"
_NORMAL_CLOSURE = 1000  # of a WebSocket
_HEADERS = (JSON, (b"grpc-metadata-content-type", b"application/grpc"))
_METADATA_PREFIX = b"grpc-metadata-"


class BodyError(Exception):
    """A body was refused before it was fully read, so `response` closes the connection."""

    def __init__(self, status: int, text: str, code: Grpc = Grpc.UNAVAILABLE) -> None:
        body = refusal_json(Refused(code, text)).encode()
        self.response = HttpResponse(status, body, [JSON, (b"connection", b"close")])


def body_bytes_max(config: Config) -> int:
    """Return the size limit of a body. Base64 adds a third; the rest is for names and numbers."""
    return 2 * (config.max_request_bytes + limits.GRPC_OVERHEAD_BYTES)


def body_values_max(config: Config) -> int:
    """Return how many JSON values a body may have. A parsed one takes about 100 bytes."""
    return max(limits.HTTP_VALUES_MAX, limits.HTTP_VALUES_PER_TXN_OP * config.max_txn_ops)


def refuse_large_body(limit: int) -> BodyError:
    report_refused_call("its body is too large: raise --max-request-bytes")
    return BodyError(413, f"the body exceeds the limit of {limit} bytes", Grpc.RESOURCE_EXHAUSTED)


def refusal_json(refused: Refused) -> str:
    parts = [f'"code":{int(refused.status)}'] if refused.status else []
    if refused.text:
        parts.append(f'"message":{json_mapping.quote(refused.text)}')
    return f"{{{','.join(parts)}}}"


def subprotocol_token(scope: Scope) -> str:
    """Return the token in a WebSocket's subprotocols "Bearer, TOKEN", or "".

    A browser can't give a WebSocket the header Authorization.
    """
    if scope["type"] != "websocket":
        return ""
    offered = map(str.strip, asgi.header(scope, b"sec-websocket-protocol").split(","))
    return next((token for name, token in pairwise(offered) if name == _TOKEN_SUBPROTOCOL), "")


def metadata_of(scope: Scope) -> tuple[dict[str, str], float | None]:
    """Return a request's gRPC metadata and its timeout in seconds. Raises Refused."""
    metadata = {"user-agent": asgi.header(scope, b"user-agent")}
    timeout = None
    for name, value in scope["headers"]:
        if name == b"authorization":
            metadata["authorization"] = value.decode("latin-1")
        elif name.startswith(_METADATA_PREFIX) and len(name) > len(_METADATA_PREFIX):
            metadata[name[len(_METADATA_PREFIX) :].decode()] = value.decode("latin-1")
        elif name == b"grpc-timeout":
            text = value.decode("latin-1")
            match = _TIMEOUT.fullmatch(text)
            if match is None:
                raise Refused(Grpc.INVALID_ARGUMENT, f"invalid grpc-timeout: {text}")
            amount, unit = match.groups()
            timeout = int(amount) * _UNITS[unit]
    if token := subprotocol_token(scope):
        metadata["authorization"] = token
    return metadata, timeout


async def parse(
    kind: type[Message], body: bytes | bytearray, holder: AccountHolder, config: Config
) -> bytes:
    """Convert a JSON body to an encoded message. Raises Refused or DisconnectedError."""
    loop = asyncio.get_running_loop()

    def count_values() -> int:
        """Count without parsing: each value follows a comma or an opening bracket."""
        return sum(map(body.count, b",[{"))

    def convert() -> bytes:
        if len(body) > THREAD_BYTES and holder.evict is None:
            raise DisconnectedError  # the client disconnected while the body was queued
        if count_values() > body_values_max(config):
            reason = "its body has too many values: raise --max-txn-ops"
            loop.call_soon_threadsafe(report_refused_call, reason)
            raise Refused(Grpc.RESOURCE_EXHAUSTED, "the body has too many values")
        return json_mapping.decode(kind, bytes(body)).SerializeToString()

    if len(body) <= THREAD_BYTES and count_values() <= THREAD_VALUES:
        return convert()
    return await loop.run_in_executor(_PARSER, convert)


@contextmanager
def charged_to(holder: AccountHolder, size: int) -> Iterator[None]:
    """Charge `size` bytes while the context is open."""
    holder.add(size)
    try:
        yield
    finally:
        holder.add(-size)


async def wait_for_memory(holder: AccountHolder, timeout: asyncio.Timeout) -> None:
    """Wait until the client may go on with a large request. Its `timeout` pauses meanwhile."""
    resumed = asyncio.Event()
    if holder.wait_if_congested(resumed.set):
        now, deadline = asyncio.get_running_loop().time, timeout.when()
        assert deadline is not None
        seconds_left = deadline - now()
        timeout.reschedule(None)
        await resumed.wait()
        timeout.reschedule(now() + seconds_left)


async def in_steps(items: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the items, and let the loop run between them even if they never have to wait."""
    until = time.monotonic() + STEP_SECONDS
    async for item in items:
        yield item
        if time.monotonic() > until:
            await asyncio.sleep(0)
            until = time.monotonic() + STEP_SECONDS


async def parse_stream(kind: type[Message], receive: Receive) -> AsyncIterator[bytes]:
    """Yield the messages of a body as they arrive. Raises Refused and DisconnectedError."""
    pending = b""
    async for chunk in in_steps(asgi.body_chunks(receive)):
        pending += chunk
        # Only a closing brace can complete an object, so don't parse again without one.
        # Input that starts with anything but a brace is parsed at once, so that it fails.
        if b"}" in chunk or pending.lstrip()[:1] not in (b"", b"{"):
            text = pending.decode("utf-8", "surrogateescape")
            at = 0
            with suppress(json_mapping.IncompleteError):
                while (at := json_mapping.skip_blanks(text, at)) < len(text):
                    message, at = json_mapping.decode_at(kind, text, at)
                    yield message.SerializeToString()
            pending = text[at:].encode("utf-8", "surrogateescape")
        if len(pending) > limits.HTTP_STREAM_BYTES_MAX:
            report_refused_call("a message in its JSON stream is too large")
            raise Refused(Grpc.RESOURCE_EXHAUSTED, "the message is too large")


async def stream_of_one(request: bytes) -> AsyncIterator[bytes]:
    yield request


def may_be_large(encoded: bytes) -> bool:
    """Return whether a Range may return many keys and uses only options that RangeStream has."""
    request = rpcpb.RangeRequest.FromString(encoded)
    is_small = not request.range_end or request.count_only or 0 < request.limit <= SMALL_LIMIT
    sorts = request.sort_order or request.sort_target
    return not (is_small or sorts or is_filtered(encoded))


class JsonGateway:
    """The ASGI application for the paths under /v3/."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.bytes_max = body_bytes_max(site.config)
        self.encoding_lock = asyncio.Lock()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        rpc = RPCS.get(PATHS.get(scope["path"], ""))
        try:
            if rpc is None:
                raise Refused(Grpc.NOT_FOUND, "Not Found")
            if scope["type"] == "http" and scope["method"] != "POST":
                raise Refused(Grpc.UNIMPLEMENTED, "Method Not Allowed")
            call = JsonCall(self.site, rpc, scope, receive, send, self.encoding_lock)
            if scope["type"] == "websocket":
                await call.serve_websocket()
            elif rpc.server_streams:
                await call.serve_stream()
            else:
                await self.read_and_serve(call)
        except Refused as refused:
            headers = [JSON]
            if refused.status == Grpc.UNAUTHENTICATED:
                text = re.sub(r"[\x00-\x1f\x7f]", " ", refused.text).strip()
                headers.append((b"www-authenticate", text.encode("latin-1", "replace")))
            body = refusal_json(refused).encode()
            await HttpResponse(HTTP_STATUS[refused.status], body, headers)(scope, receive, send)
        except BodyError as error:
            await error.response(scope, receive, send)
        except DisconnectedError:
            pass

    async def read_and_serve(self, call: JsonCall) -> None:
        """Read a unary call's body within the size and time limits, then serve the call."""
        holder = call.holder
        body = bytearray()
        size = 0
        try:
            async with asyncio.timeout(limits.HTTP_BODY_SECONDS) as timeout:
                async for chunk in asgi.body_chunks(call.receive):
                    body += chunk
                    size += len(chunk)
                    holder.add(len(chunk))
                    if size > self.bytes_max:
                        raise refuse_large_body(self.bytes_max)
                    if size > limits.HTTP_AHEAD_BYTES_MAX:
                        await wait_for_memory(holder, timeout)
        except TimeoutError:
            report_refused_call("its body did not arrive in time")
            raise BodyError(408, "the body did not arrive in time") from None
        else:
            request = await parse(call.rpc.request, body, holder, self.site.config)
            body.clear()
            await call.serve_unary(request)
        finally:
            holder.add(-size)
            holder.message_done()


class JsonCall:
    """One HTTP request or WebSocket. Its methods raise Refused only before a response starts."""

    def __init__(
        self,
        site: Site,
        rpc: Rpc,
        scope: Scope,
        receive: Receive,
        send: Send,
        encoding_lock: asyncio.Lock,
    ) -> None:
        self.encoding_lock = encoding_lock
        self.site = site
        self.rpc = rpc
        self.scope = scope
        self.holder: AccountHolder = scope["holder"]
        self.receive = receive
        self.send = send
        self.metadata, self.timeout = metadata_of(scope)
        self.started = False
        self.line_bytes_left = 0
        """The unsent bytes of a stream's current line."""

    async def start(self, status: int, headers: asgi.Headers) -> None:
        """Start a chunked response, unless it has already started."""
        if not self.started:
            self.started = True
            await self.send({"type": "http.response.start", "status": status, "headers": headers})

    async def write(self, text: str, more: bool = True) -> None:
        await self.start(200, _HEADERS)
        body = text.encode()
        bytes_left = max(self.line_bytes_left - len(body), 0)
        event = {"type": "http.response.body", "body": body, "more_body": more}
        await self.send(event | {"chunk_bytes_left": bytes_left})
        self.line_bytes_left = bytes_left

    def is_gone(self) -> bool:
        return self.holder.evict is None

    async def wait_turn(self) -> None:
        """Let other clients be served. Of all long responses, one is encoded in each turn."""
        async with self.encoding_lock:
            await asyncio.sleep(0)
        if self.is_gone():
            raise DisconnectedError

    async def decode(self, raw: bytes) -> Any:
        if len(raw) > SHORT_BYTES:
            await self.wait_turn()
        return self.rpc.response.FromString(raw)

    async def write_all_but_last(self, chunks: Iterator[str], prefix: str = "") -> str:
        """Write `prefix` and the chunks, and return the last chunk for the caller to finish."""
        text = prefix + next(chunks)
        for chunk in chunks:
            await self.write(text)
            await self.wait_turn()
            text = chunk
        return text

    async def measure(self, message: Message) -> tuple[int, Iterator[str]]:
        """Return the size of a message's JSON in bytes, and its text as from `encode_chunks`.

        A long message is encoded twice, because keeping its text could take five times its size.
        """
        chunks = json_mapping.encode_chunks(message)
        first = next(chunks)
        rest_bytes = 0
        for chunk in chunks:
            rest_bytes += len(chunk.encode())
            await self.wait_turn()
        size = len(first.encode()) + rest_bytes
        return size, json_mapping.encode_chunks(message) if rest_bytes else iter([first])

    async def respond(self, response: Message) -> None:
        """Send a unary response: with a Content-Length, or chunked if it is large."""
        last = await self.write_all_but_last(json_mapping.encode_chunks(response))
        if self.started:
            await self.write(last, more=False)
        else:
            await HttpResponse(200, last.encode(), _HEADERS)(self.scope, self.receive, self.send)

    async def invoke(self, request: bytes) -> bytes:
        """Return the response of a unary call. Raises Refused or DisconnectedError."""
        if self.rpc.name not in BLOCKING_RPCS:
            return await invoke(
                self.site,
                self.rpc.path,
                request,
                self.metadata,
                self.timeout,
                peer=self.scope["client"],
                author=self.holder.author,
                is_gone=self.is_gone,
            )
        responses: asyncio.Queue[bytes] = asyncio.Queue()
        await self.relay(stream_of_one(request), responses.put)
        if responses.empty():
            raise DisconnectedError
        return responses.get_nowait()

    async def serve_unary(self, request: bytes) -> None:
        if self.rpc.name == "Range" and may_be_large(request):
            await self.serve_large_range(request)
            return
        raw = await self.invoke(request)
        with charged_to(self.holder, 2 * len(raw)):
            await self.respond(await self.decode(raw))

    async def serve_large_range(self, request: bytes) -> None:
        """Merge the messages of a RangeStream into one RangeResponse. Only the last message has a
        header and the other fields, and only the last may have no keys."""
        wants_stamps = rpcpb.RangeRequest.FromString(request).stamps
        stamped = RevisionSet()

        async def on_response(raw: bytes) -> None:
            part = (await self.decode(raw)).range_response
            last = part.HasField("header")
            if last and not self.started:
                await self.respond(part)
                self.started = True
                return
            if wants_stamps:
                self.drop_repeated_stamps(part, stamped)
            for chunk in json_mapping.encode_items(part.kvs):
                await self.write(("," if self.started else '{"kvs":[') + chunk)
                await self.wait_turn()
            if last:
                del part.kvs[:]
                other_fields = json_mapping.encode(part).removeprefix("{")
                await self.write("]," + other_fields, more=False)

        self.rpc = RPCS["/etcdserverpb.KV/RangeStream"]
        try:
            await self.relay(stream_of_one(request), on_response)
        except Refused as refused:
            if not self.started:
                raise
            # It is too late for a status, so the client sees a truncated response.
            log.warning("a range over HTTP was interrupted: %s", refused.text)
        finally:
            self.holder.add(-stamped.memory_bytes)

    def drop_repeated_stamps(self, part: rpcpb.RangeResponse, stamped: RevisionSet) -> None:
        """Remove the stamps that an earlier part had. The growth of `stamped` is charged."""
        charged = stamped.memory_bytes
        for kv in part.kvs:
            if kv.HasField("stamp") and not stamped.add(kv.mod_revision):
                kv.ClearField("stamp")
        self.holder.add(stamped.memory_bytes - charged)

    async def serve_stream(self) -> None:
        """Send one line per response. As in etcd, the headers are sent with the first line."""

        async def on_response(raw: bytes) -> None:
            prefix, suffix = '{"result":', "}\n"
            size, chunks = await self.measure(await self.decode(raw))
            self.line_bytes_left = len(prefix) + size + len(suffix)
            last = await self.write_all_but_last(chunks, prefix)
            await self.write(last + suffix)

        try:
            await self.relay(parse_stream(self.rpc.request, self.receive), on_response)
        except Refused as refused:
            if self.line_bytes_left:
                return  # The deadline has passed within a line, so the response is truncated.
            await self.start(HTTP_STATUS[refused.status], [JSON])
            await self.write(f'{{"error":{refusal_json(refused)}}}\n')
        await self.start(200, [])
        await self.write("", more=False)

    async def serve_websocket(self) -> None:
        """Send one message per response. A unary call reads a single message."""
        rpc = self.rpc

        async def emit(key: str, text: str) -> None:
            wrapped = f'{{"{key}":{text}}}' if rpc.server_streams else text
            await self.send({"type": "websocket.send", "text": wrapped})

        async def on_response(raw: bytes) -> None:
            chunks: list[str] = []
            for chunk in json_mapping.encode_chunks(await self.decode(raw)):
                if chunks:
                    await self.wait_turn()
                chunks.append(chunk)
            await emit("result", "".join(chunks))

        bytes_max = (
            limits.HTTP_STREAM_BYTES_MAX if rpc.server_streams else body_bytes_max(self.site.config)
        )
        chosen = _TOKEN_SUBPROTOCOL if subprotocol_token(self.scope) else None
        await self.send({"type": "websocket.accept", "bytes_max": bytes_max, "subprotocol": chosen})
        try:
            if rpc.server_streams:
                await self.relay(parse_stream(rpc.request, self.receive), on_response)
            else:
                body = await anext(asgi.body_chunks(self.receive))
                with charged_to(self.holder, len(body)):
                    request = await parse(rpc.request, body, self.holder, self.site.config)
                raw = await self.invoke(request)
                # The response is a single message, and sending it makes six copies.
                if len(raw) > self.holder.accounts.budget.websocket_response:
                    report_refused_call("its JSON response is too large: raise --max-client-bytes")
                    raise Refused(
                        Grpc.RESOURCE_EXHAUSTED,
                        "the response is too large for a WebSocket: use POST, or set a limit",
                    )
                await on_response(raw)
        except Refused as refused:
            await emit("error", refusal_json(refused))
        await self.send({"type": "websocket.close", "code": _NORMAL_CLOSURE})

    async def relay(
        self, requests: AsyncIterator[bytes], on_response: Callable[[bytes], Awaitable[None]]
    ) -> None:
        """Run a streaming call until it ends or the client disconnects. Raises Refused."""
        call = AsyncCall(
            self.site,
            self.rpc.path,
            self.metadata,
            queue_bytes_max=limits.HTTP_QUEUE_BYTES,
            peer=self.scope["client"],
            author=self.holder.author,
        )
        reader = asyncio.create_task(self.forward(requests, call))
        reader.add_done_callback(lambda _: call.interrupt())
        try:
            with closing(call):
                async with asyncio.timeout(self.timeout):
                    while (raw := await call.receive()) is not None:
                        with charged_to(self.holder, 2 * len(raw) + call.queued_bytes):
                            await on_response(raw)
            if reader.done():
                reader.result()
        except TimeoutError:
            raise Refused(Grpc.DEADLINE_EXCEEDED, DEADLINE_TEXT) from None
        finally:
            reader.cancel()
            await asyncio.gather(reader, return_exceptions=True)

    async def forward(self, requests: AsyncIterator[bytes], call: AsyncCall) -> None:
        """Pass the requests to the call, then wait until the client disconnects."""
        with suppress(DisconnectedError):
            with suppress(Refused):  # etcd half-closes at the first value that it can't parse
                async for request in in_steps(requests):
                    call.send(request)
                    if not self.rpc.client_streams:
                        break
            call.half_close()
            while not (await self.receive())["type"].endswith(".disconnect"):
                pass
