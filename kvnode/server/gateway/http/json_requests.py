"""Reads the request of a JSON call: its metadata, and the messages in its body.

The headers `Authorization` and `Grpc-Metadata-NAME` become metadata, and `Grpc-Timeout` sets the
deadline.

Invariants:
  1. An oversized body is refused by its Content-Length, or as soon as it exceeds the limit. In a
     stream, each message has a limit of its own.
  2. Streams are parsed in steps, and large bodies in a thread, so neither blocks the loop.
  3. A small body is charged to the client. A large one waits for its reservation.
"""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from enum import Enum, auto
from itertools import pairwise

from kvnode._core.shared.refusals import report_refused_call
from kvnode.base import limits
from kvnode.base.codes import Grpc
from kvnode.config.node_config import Config
from kvnode.server.gateway.handlers.errors import Refused
from kvnode.server.gateway.http import json_decoder
from kvnode.server.gateway.http.exchange import (
    DELAY_SECONDS_MIN,
    JSON,
    LARGE_BYTES,
    Exchange,
    HttpResponse,
    Request,
    Steps,
)
from kvnode.server.gateway.http.json_scanner import JsonError, JsonSplitter, ValueTooLargeError
from kvnode.server.gateway.http.json_schema import MessageTable

THREAD_BYTES = 64 * limits.KIB
THREAD_VALUES = 1000
"""A body with more bytes or more values is parsed in a thread."""

TOKEN_SUBPROTOCOL = "Bearer"

_PARSER = ThreadPoolExecutor(1, "json")
"""One thread, because a body takes many times its size while it is parsed."""

_TIMEOUT = re.compile(r"(\d{1,8})([HMSmun])")
_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_METADATA_PREFIX = b"grpc-metadata-"


class StreamGap(Enum):
    """Why `parse_stream` has no message yet."""

    MORE_INPUT = auto()
    NO_INPUT = auto()


class BodyError(Exception):
    """A body was refused before it was fully read, so `response` closes the connection."""

    def __init__(self, status: int, text: str, code: Grpc = Grpc.UNAVAILABLE) -> None:
        body = refusal_json(Refused(code, text))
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


def refusal_json(refused: Refused) -> bytes:
    fields = {"code": int(refused.status), "message": refused.text}
    present = {name: value for name, value in fields.items() if value}
    return json.dumps(present, separators=(",", ":"), ensure_ascii=False).encode()


def subprotocol_token(request: Request) -> str:
    """Return the token in a WebSocket's subprotocols "Bearer, TOKEN", or "".

    A browser can't give a WebSocket the header Authorization.
    """
    offered = map(str.strip, request.header(b"sec-websocket-protocol").split(","))
    return next((token for name, token in pairwise(offered) if name == TOKEN_SUBPROTOCOL), "")


def metadata_of(request: Request) -> tuple[dict[str, str], float | None]:
    """Return a request's gRPC metadata and its timeout in seconds. Raises Refused."""
    metadata = {"user-agent": request.header(b"user-agent")}
    timeout = None
    for name, value in request.headers.items():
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
    if request.is_websocket and (token := subprotocol_token(request)):
        metadata["authorization"] = token
    return metadata, timeout


def read_body(exchange: Exchange, bytes_max: int) -> Steps[bytes]:
    """Return the whole body of a unary call. Raises BodyError."""
    body = bytearray()
    seconds_left = limits.HTTP_BODY_SECONDS  # waiting for memory does not count
    length = exchange.request.headers.get(b"content-length", b"")
    announced_bytes = int(length) if length.isdigit() else 0
    if announced_bytes > bytes_max:
        raise refuse_large_body(bytes_max)
    if announced_bytes > LARGE_BYTES:
        # This comes before a `take` lets the connection read more.
        yield from _wait_for_memory(exchange, announced_bytes)
    while not exchange.is_body_taken:
        if chunk := exchange.take():
            body += chunk
            if len(body) > bytes_max:
                raise refuse_large_body(bytes_max)
            if exchange.body_memory is None:
                exchange.charge(len(chunk))
                if len(body) > LARGE_BYTES:  # a chunked body may have any size
                    yield from _wait_for_memory(exchange, bytes_max)
        elif not exchange.is_body_taken:
            if seconds_left <= 0:
                report_refused_call("its body did not arrive in time")
                raise BodyError(408, "the body did not arrive in time")
            started = time.monotonic()
            yield from exchange.wait_at_most(seconds_left)
            seconds_left -= time.monotonic() - started
    if exchange.body_memory is not None:
        exchange.body_memory.set_awaited(False)
    return bytes(body)


def _wait_for_memory(exchange: Exchange, size: int) -> Steps[None]:
    started = time.monotonic()
    while not exchange.reserve_body(size, exchange.wake):
        yield
    seconds = time.monotonic() - started
    if seconds >= DELAY_SECONDS_MIN:
        exchange.delay_seconds += seconds


def parse(exchange: Exchange, table: MessageTable, body: bytes, config: Config) -> Steps[bytes]:
    """Convert a JSON body to an encoded message. Raises Refused."""
    # Each value follows a comma or an opening bracket, so they can be counted without parsing.
    values = body.count(b",") + body.count(b"[") + body.count(b"{")
    try:
        if len(body) <= THREAD_BYTES and values <= THREAD_VALUES:
            return json_decoder.decode(table, body)
        if values > body_values_max(config):
            report_refused_call("its body has too many values: raise --max-txn-ops")
            raise Refused(Grpc.RESOURCE_EXHAUSTED, "the body has too many values")
        parsed = asyncio.wrap_future(_PARSER.submit(json_decoder.decode, table, body))
        try:
            return (yield from exchange.wait_for(parsed))
        finally:
            parsed.cancel()  # if the client is gone, its body leaves the thread's queue
    except JsonError as error:
        raise Refused(Grpc.INVALID_ARGUMENT, str(error)) from None


def parse_stream(
    exchange: Exchange, table: MessageTable, has_several: bool
) -> Iterator[bytes | StreamGap]:
    """Yield the messages of a body as they arrive, and a gap after each piece of input.

    As in etcd, a later value that can't be parsed only ends them. Without `has_several`, only the
    first is read, and an empty body is an empty message. Raises Refused if the first value is
    invalid, and for a message above HTTP_STREAM_BYTES_MAX.
    """
    splitter = JsonSplitter(limits.HTTP_STREAM_BYTES_MAX)
    is_first = True
    while not exchange.is_body_taken:
        chunk = exchange.take()
        try:
            for text in splitter.split(chunk):
                yield json_decoder.decode(table, text)
                is_first = False
                if not has_several:
                    return
        except JsonError as error:
            if is_first:
                raise Refused(Grpc.INVALID_ARGUMENT, str(error)) from None
            return
        except ValueTooLargeError as error:
            report_refused_call("a message in its JSON stream is too large")
            raise Refused(Grpc.RESOURCE_EXHAUSTED, str(error)) from None
        if not exchange.is_body_taken:
            yield StreamGap.MORE_INPUT if chunk else StreamGap.NO_INPUT
    if is_first and splitter.is_inside_value:
        raise Refused(Grpc.INVALID_ARGUMENT, "unexpected EOF")
    if not has_several:
        yield b""
