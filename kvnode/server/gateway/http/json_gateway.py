"""The JSON gateway, which serves etcd's RPCs at `POST /v3/...`.

It decodes the body (`json_requests`), calls the RPC inside the process, and encodes the response
(`json_call`). A Range over many keys goes through `json_lists`.

A unary call has one JSON object in each direction. For a stream (watch, keep-alive, observe,
snapshot) the body is a sequence of objects that are handled as they arrive. The response is
chunked, with one line `{"result": ...}` per message and a final `{"error": ...}` on failure. A
WebSocket works the same way, with one message per line.

An error has the HTTP status of its gRPC code and the body `{"code": ..., "message": ...}`. An
unknown path gets 404 with code 5, a method other than POST 501 with code 12, invalid JSON 400 with
code 3, and an oversized body 413.

A call of BLOCKING_RPCS is cancelled with code 1, even if its client only half-closes.
"""

import re
from typing import NamedTuple

from kvnode._core.shared.refusals import report_refused_call
from kvnode.base import limits
from kvnode.base.codes import Grpc
from kvnode.server.gateway.context.deadlines import wait_seconds_max
from kvnode.server.gateway.handlers.errors import Refused
from kvnode.server.gateway.handlers.rpc_table import RPCS, SERVICES, Rpc
from kvnode.server.gateway.http.exchange import JSON, Exchange, HttpResponse, Steps
from kvnode.server.gateway.http.json_call import JsonCall
from kvnode.server.gateway.http.json_lists import may_be_large, serve_list
from kvnode.server.gateway.http.json_requests import (
    TOKEN_SUBPROTOCOL,
    BodyError,
    body_bytes_max,
    parse,
    parse_stream,
    read_body,
    refusal_json,
    subprotocol_token,
)
from kvnode.server.gateway.http.json_schema import MessageTable, table_of
from kvnode.server.gateway.http.site import HttpSite

BLOCKING_RPCS = (
    "Lock",
    "Campaign",
    "Authenticate",
    "Hash",
    "HashKV",
    "Watch",
    "Observe",
    "Snapshot",
)
"""The calls that may wait for ever after their last request."""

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


class Route(NamedTuple):
    rpc: Rpc
    request: MessageTable
    response: MessageTable


ROUTES = {
    path: Route(rpc, table_of(rpc.request.DESCRIPTOR), table_of(rpc.response.DESCRIPTOR))
    for path, rpc in zip(PATHS, map(RPCS.__getitem__, PATHS.values()), strict=True)
}


def _refusal_response(refused: Refused) -> HttpResponse:
    headers = [JSON]
    if refused.status == Grpc.UNAUTHENTICATED:
        text = re.sub(r"[\x00-\x1f\x7f]", " ", refused.text).strip()
        headers.append((b"www-authenticate", text.encode("latin-1", "replace")))
    return HttpResponse(HTTP_STATUS[refused.status], refusal_json(refused), headers)


class JsonGateway:
    """Serves the paths under /v3/. The methods raise Refused only before a response starts."""

    def __init__(self, site: HttpSite) -> None:
        self.site = site
        self.bytes_max = body_bytes_max(site.config)
        self.delay_max = wait_seconds_max(site.config.request_seconds)

    def serve(self, exchange: Exchange) -> Steps[None]:
        request = exchange.request
        route = ROUTES.get(request.path)
        try:
            if route is None:
                raise Refused(Grpc.NOT_FOUND, "Not Found")
            if request.method != "POST" and not request.is_websocket:
                raise Refused(Grpc.UNIMPLEMENTED, "Method Not Allowed")
            call = JsonCall(self.site, exchange, self.delay_max)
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
        call.exchange.end_body()  # the call charges the request from here on
        if route.rpc.name == "Range" and may_be_large(request):
            yield from serve_list(call, request)
            return
        call.open_with(route.rpc.path, request)
        del request
        response = yield from call.receive(may_block=route.rpc.name in BLOCKING_RPCS)
        yield from call.respond(route.response, response or b"")

    def _serve_stream(self, route: Route, call: JsonCall, line_end: bytes) -> Steps[None]:
        """Send one line per response. As in etcd, the headers are sent with the first line."""
        exchange = call.exchange
        suffix = b"}" + line_end
        may_block = route.rpc.name in BLOCKING_RPCS
        try:
            call.open(route.rpc.path)
            call.forward(parse_stream(exchange, route.request, route.rpc.client_streams))
            while (message := (yield from call.receive(may_block))) is not None:
                yield from call.write_message(route.response, message, b'{"result":', suffix)
                del message  # the stream may be idle for long, and this is no longer charged
        except Refused as refused:
            if not call.has_started:
                if refused.status is Grpc.INVALID_ARGUMENT and not call.has_forwarded:
                    raise  # as in etcd, an invalid body gets a unary call's error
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
        if exchange.body_memory is None:
            exchange.charge(len(body))
        try:
            request = yield from parse(exchange, route.request, body, self.site.config)
            del body
            exchange.end_body()
            call.open_with(route.rpc.path, request)
            del request
            response = (yield from call.receive(may_block=False)) or b""
            # The response is a single message, and sending it makes six copies.
            if len(response) > exchange.holder.accounts.budget.websocket_response:
                report_refused_call("its JSON response is too large: raise --max-client-bytes")
                raise Refused(
                    Grpc.RESOURCE_EXHAUSTED,
                    "the response is too large for a WebSocket: use POST, or set a limit",
                )
            yield from call.write_message(route.response, response)
            yield from call.wait_until_sent()
        except Refused as refused:
            exchange.write(refusal_json(refused))
        exchange.end()
