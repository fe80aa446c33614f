"""The JSON gateway, which serves etcd's RPCs at `POST /v3/...`.

It decodes the body (`json_requests`), calls the RPC inside the process, and encodes the response
(`json_call`).

A unary call has one JSON object in each direction. For a stream (watch, keep-alive, observe,
snapshot) the body is a sequence of objects that are handled as they arrive. The response is
chunked, with one line `{"result": ...}` per message and a final `{"error": ...}` on failure. A
WebSocket works the same way, with one message per line.

An error has the HTTP status of its gRPC code and the body `{"code": ..., "message": ...}`. An
unknown path gets 404 with code 5, a method other than POST 501 with code 12, invalid JSON 400 with
code 3, and an oversized body 413.

Invariants:
  1. A Range over many keys runs as a RangeStream, so its response is never in memory as a whole.
  2. A stream, and a call of BLOCKING_RPCS, is cancelled even if its client only half-closes.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from kvnode._core.mvcc.range_reader import is_filtered
from kvnode._core.mvcc.revision_set import RevisionSet
from kvnode._core.shared.connection_errors import log
from kvnode._core.shared.refusals import report_refused_call
from kvnode._core.web import json_encoder
from kvnode._core.web.json_encoder import JsonEncoder, nested_message
from kvnode._core.web.json_schema import MessageTable, table_of
from kvnode.api.errors import Refused
from kvnode.api.http.exchange import JSON, Exchange, HttpResponse, Steps
from kvnode.api.http.json_call import COPIES, SHORT_BYTES, JsonCall
from kvnode.api.http.json_requests import (
    TOKEN_SUBPROTOCOL,
    BodyError,
    body_bytes_max,
    parse,
    parse_stream,
    read_body,
    refusal_json,
    subprotocol_token,
)
from kvnode.api.http.site import Site
from kvnode.api.rpc_table import RPCS, SERVICES, Rpc
from kvnode.base import limits
from kvnode.base.codes import Grpc
from kvnode.proto import rpc_pb2 as rpcpb

SMALL_LIMIT = 10
"""A Range that is limited to this many keys is not streamed."""

BLOCKING_RPCS = ("Lock", "Campaign", "Authenticate", "Hash", "HashKV")
"""The unary calls that may wait for ever."""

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

_RANGE_RESPONSE_FIELD = rpcpb.RangeStreamResponse.DESCRIPTOR.fields_by_name["range_response"].number
_HEADER_FIELD = rpcpb.RangeResponse.DESCRIPTOR.fields_by_name["header"].number


class Route(NamedTuple):
    rpc: Rpc
    request: MessageTable
    response: MessageTable


ROUTES = {
    path: Route(rpc, table_of(rpc.request.DESCRIPTOR), table_of(rpc.response.DESCRIPTOR))
    for path, rpc in zip(PATHS, map(RPCS.__getitem__, PATHS.values()), strict=True)
}


def may_be_large(encoded: bytes) -> bool:
    """Return whether a Range may return many keys and uses only options that RangeStream has."""
    request = rpcpb.RangeRequest.FromString(encoded)
    is_small = not request.range_end or request.count_only or 0 < request.limit <= SMALL_LIMIT
    sorts = request.sort_order or request.sort_target
    return not (is_small or sorts or is_filtered(encoded))


def _refusal_response(refused: Refused) -> HttpResponse:
    headers = [JSON]
    if refused.status == Grpc.UNAUTHENTICATED:
        text = re.sub(r"[\x00-\x1f\x7f]", " ", refused.text).strip()
        headers.append((b"www-authenticate", text.encode("latin-1", "replace")))
    return HttpResponse(HTTP_STATUS[refused.status], refusal_json(refused), headers)


class JsonGateway:
    """Serves the paths under /v3/. The methods raise Refused only before a response starts."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.bytes_max = body_bytes_max(site.config)

    def serve(self, exchange: Exchange) -> Steps[None]:
        request = exchange.request
        route = ROUTES.get(request.path)
        try:
            if route is None:
                raise Refused(Grpc.NOT_FOUND, "Not Found")
            if request.method != "POST" and not request.is_websocket:
                raise Refused(Grpc.UNIMPLEMENTED, "Method Not Allowed")
            call = JsonCall(self.site, exchange)
            try:
                if request.is_websocket:
                    yield from self._serve_websocket(route, call)
                elif route.rpc.server_streams:
                    yield from self._serve_stream(route, call, line_end=b"\n")
                else:
                    yield from self._serve_unary(route, call)
            finally:
                call.close()
        except Refused as refused:
            exchange.respond(_refusal_response(refused))
        except BodyError as error:
            exchange.respond(error.response)

    def _serve_unary(self, route: Route, call: JsonCall) -> Steps[None]:
        body = yield from read_body(call.exchange, self.bytes_max)
        request = yield from parse(call.exchange, route.request, body, self.site.config)
        del body
        call.exchange.holder.message_done()  # a large response needs a turn of its own
        if route.rpc.name == "Range" and may_be_large(request):
            yield from self._serve_large_range(route, call, request)
            return
        call.open_with(route.rpc.path, request)
        del request
        response = yield from call.receive(may_block=route.rpc.name in BLOCKING_RPCS)
        if response is not None:
            yield from call.respond(route.response, response)

    def _serve_large_range(self, route: Route, call: JsonCall, request: bytes) -> Steps[None]:
        """Merge the messages of a RangeStream into one RangeResponse. Only the last message has a
        header and the other fields, and only the last may have no keys.

        The first messages have few keys, so they are collected up to SHORT_BYTES.
        """
        exchange = call.exchange
        stamped = RevisionSet() if rpcpb.RangeRequest.FromString(request).stamps else None
        call.open_with("/etcdserverpb.KV/RangeStream", request)
        collected = b""
        try:
            while (message := (yield from call.receive(may_block=True))) is not None:
                part = nested_message(message, _RANGE_RESPONSE_FIELD) or b""
                del message
                is_last = nested_message(part, _HEADER_FIELD) is not None
                if stamped is not None:
                    part = _without_repeated_stamps(part, stamped, exchange)
                if not is_last and len(collected) + len(part) <= SHORT_BYTES:
                    collected += part
                    exchange.charge(COPIES * len(part))
                    continue
                part = collected + part  # this merges two encoded messages
                if not is_last:
                    yield from _write_keys(route.response, call, part)
                elif call.has_started:
                    yield from _write_last_part(route.response, call, part)
                else:
                    yield from call.respond(route.response, part)
                exchange.charge(-COPIES * len(collected))
                collected = part = b""
        except Refused as refused:
            if not call.has_started:
                raise
            # It is too late for a status, so the client sees a truncated response.
            log.warning("a range over HTTP was interrupted: %s", refused.text)

    def _serve_stream(self, route: Route, call: JsonCall, line_end: bytes) -> Steps[None]:
        """Send one line per response. As in etcd, the headers are sent with the first line."""
        exchange = call.exchange
        suffix = b"}" + line_end
        try:
            call.open(route.rpc.path)
            call.forward(parse_stream(exchange, route.request, route.rpc.client_streams))
            while (message := (yield from call.receive(may_block=True))) is not None:
                yield from call.write_line(route.response, message, b'{"result":', suffix)
                del message  # the stream may be idle for long, and this is no longer charged
        except Refused as refused:
            if not call.has_started:
                exchange.start(HTTP_STATUS[refused.status], [JSON])
            exchange.write(b'{"error":' + refusal_json(refused) + suffix)
        if not call.has_started:
            exchange.start(200, [])
        exchange.end()

    def _serve_websocket(self, route: Route, call: JsonCall) -> Steps[None]:
        """Send one message per response. A unary call reads a single message."""
        exchange = call.exchange
        subprotocol = TOKEN_SUBPROTOCOL if subprotocol_token(exchange.request) else None
        if route.rpc.server_streams:
            exchange.accept(limits.HTTP_STREAM_BYTES_MAX, subprotocol)
            yield from self._serve_stream(route, call, line_end=b"")
            return
        exchange.accept(self.bytes_max, subprotocol)
        while not (body := exchange.take()):
            yield
        exchange.charge(len(body))
        try:
            request = yield from parse(exchange, route.request, body, self.site.config)
            call.open_with(route.rpc.path, request)
            response = (yield from call.receive(may_block=False)) or b""
            # The response is a single message, and sending it makes six copies.
            if len(response) > exchange.holder.accounts.budget.websocket_response:
                report_refused_call("its JSON response is too large: raise --max-client-bytes")
                raise Refused(
                    Grpc.RESOURCE_EXHAUSTED,
                    "the response is too large for a WebSocket: use POST, or set a limit",
                )
            yield from call.write_line(route.response, response, prefix=b"", suffix=b"")
        except Refused as refused:
            exchange.write(refusal_json(refused))
        exchange.end()


def _write_keys(table: MessageTable, call: JsonCall, keys: bytes) -> Steps[None]:
    """Add a RangeResponse that has only keys to the response, and leave their list open."""
    if keys:
        encoder = JsonEncoder(table, keys)
        first = next(encoder)
        if call.has_started:
            first = b"," + first.removeprefix(b'{"kvs":[')
        last = yield from call.write_all_but_last(encoder, first)
        call.write(last.removesuffix(b"]}"))


def _write_last_part(table: MessageTable, call: JsonCall, part: bytes) -> Steps[None]:
    """Add its keys, close their list, and add the other fields."""
    response = rpcpb.RangeResponse.FromString(part)
    keys = rpcpb.RangeResponse(kvs=response.kvs).SerializeToString()
    del response.kvs[:]
    other_fields = json_encoder.encode(table, response.SerializeToString()).removeprefix(b"{")
    del response
    yield from _write_keys(table, call, keys)
    call.write(b"]," + other_fields)
    call.exchange.end()


def _without_repeated_stamps(part: bytes, stamped: RevisionSet, exchange: Exchange) -> bytes:
    """Remove the stamps that an earlier part had. The growth of `stamped` is charged."""
    charged = stamped.memory_bytes
    response = rpcpb.RangeResponse.FromString(part)
    for kv in response.kvs:
        if kv.HasField("stamp") and not stamped.add(kv.mod_revision):
            kv.ClearField("stamp")
    exchange.charge(stamped.memory_bytes - charged)
    return response.SerializeToString()
