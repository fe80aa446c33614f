"""The application for everything on the client port that is not gRPC.

| path | response |
|---|---|
| `POST /v3/...`, `/v3beta/...` | the JSON gateway, unless --enable-grpc-gateway=false |
| `GET /health`, `/livez`, `/readyz` | see `probes` |
| `GET /version` | `{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}` |
| `/metrics`, with any method | see `metrics` |
| `GET /members` | the members, in the format of etcd's peer port; authorized as MemberList |
| `GET /debug/vars` | the command line, descriptor limit, memory and Raft state |

--listen-metrics-urls serve the same, except for the JSON gateway and /debug/vars.

As in etcd, these rules apply before routing:
  - Without TLS, a Host that is not in --host-whitelist gets 421, to prevent DNS rebinding.
  - While authentication is enabled, a JSON request whose certificate names a user gets 400, because
    JSON clients authenticate only by token.
  - The --cors headers are added, and OPTIONS gets an empty response.
  - A path with `//` or `..` is redirected to its clean form.

Unlike in etcd, a web page that `origins` does not trust gets 403 from the JSON gateway. It can read
only the health checks and /version.
"""

from __future__ import annotations

import json
import posixpath
import resource
from contextlib import closing, suppress
from urllib.parse import quote

from kvnode.base.limits import KIB
from kvnode.base.versions import ETCD_CLUSTER_VERSION, ETCD_STORAGE_VERSION, ETCD_VERSION
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.handlers.calls import spawn
from kvnode.server.gateway.handlers.errors import Refused
from kvnode.server.gateway.http.exchange import (
    JSON,
    Exchange,
    HttpResponse,
    PageHandler,
    Request,
    Steps,
    text_response,
)
from kvnode.server.gateway.http.json_call import JsonCall
from kvnode.server.gateway.http.json_gateway import HTTP_STATUS, PATHS, JsonGateway
from kvnode.server.gateway.http.origins import OriginPolicy
from kvnode.server.gateway.http.probes import probe_pages
from kvnode.server.gateway.http.site import HttpSite

_METRICS = (b"content-type", b"text/plain; version=0.0.4; charset=utf-8; escaping=underscores")
_REBINDING = """
etcd received your request, but the Host header was unrecognized.

To fix this, choose one of the following options:
- Enable TLS, then any HTTPS request will be allowed.
- Add the hostname you want to use to the whitelist in settings.
  - e.g. etcd --host-whitelist %s

This requirement has been added to help prevent "DNS Rebinding" attacks (CVE-2018-5702).
"""
_COMMON_NAME = (
    "CommonName of client sending a request against gateway will be ignored "
    "and not used as expected"
)
_FOREIGN_ORIGIN = "kvnode: requests from this Origin are refused: to allow them, add it to --cors"
_json = json.JSONEncoder(separators=(",", ":")).encode


class Application:
    def __init__(self, site: HttpSite, metrics_only: bool = False) -> None:
        self.site = site
        self.hosts = site.config.host_whitelist or ("*",)
        self.origins = OriginPolicy(site.config)
        self.public_pages = probe_pages(site) | {"/version": self.version}
        self.pages = self.public_pages | {"/metrics": self.metrics, "/members": self.members}
        if not metrics_only:
            self.pages["/debug/vars"] = self.variables
        has_json = site.config.enable_grpc_gateway and not metrics_only
        self.json_gateway = JsonGateway(site) if has_json else None

    def start(self, exchange: Exchange) -> Steps[None]:
        """Return the handler generator that serves an exchange."""
        request = exchange.request
        if request.path.startswith("/v3beta/"):
            request.path = request.path.replace("/v3beta/", "/v3/", 1)
        exchange.add_headers(self.origins.cors_headers(request, request.path in self.public_pages))
        if user_agent := request.headers.get(b"user-agent"):
            exchange.holder.set_name(user_agent)
        target = self.route(request)
        if isinstance(target, JsonGateway):
            return target.serve(exchange)
        return _serve_page(exchange, target)

    def route(self, request: Request) -> HttpResponse | PageHandler | JsonGateway:
        """Return the response to a request, or what is to produce it."""
        path = request.path
        json_gateway = self.json_gateway if path.startswith("/v3/") else None
        if json_gateway and not self.origins.allows(request):
            return text_response(403, _FOREIGN_ORIGIN)
        names_user = json_gateway and request.common_name and self.site.auth_enabled()
        if request.is_websocket:
            if names_user:
                return HttpResponse(400, _COMMON_NAME.encode())
            if json_gateway and self._host_allowed(request):
                return json_gateway
            return HttpResponse(403)
        if not self._host_allowed(request):
            return text_response(421, _REBINDING % json.dumps(_host(request)))
        if names_user:
            return text_response(400, _COMMON_NAME)
        if request.method == "OPTIONS":
            return HttpResponse(200)
        is_known = path in self.pages or path in PATHS
        if not is_known and (clean := _clean(path)) != path:
            return _redirect(request, clean)
        if path not in self.pages:
            return json_gateway or text_response(404, "404 page not found")
        if request.method != "GET" and path != "/metrics":  # etcd refuses HEAD, too
            return text_response(405, "Method Not Allowed", (b"allow", b"GET"))
        return self.pages[path]

    def _host_allowed(self, request: Request) -> bool:
        return "*" in self.hosts or request.scheme == "https" or _host(request) in self.hosts

    def version(self, exchange: Exchange) -> HttpResponse:
        downgrade = self.site.downgrade()
        cluster, storage = downgrade or ETCD_CLUSTER_VERSION, downgrade or ETCD_STORAGE_VERSION
        text = f'{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{cluster}","storage":"{storage}"}}'
        return HttpResponse(200, text.encode(), [JSON])

    def metrics(self, exchange: Exchange) -> Steps[HttpResponse]:
        body = yield from exchange.wait_for(spawn(self.site.metrics()))
        return HttpResponse(200, body, [_METRICS])

    def members(self, exchange: Exchange) -> Steps[HttpResponse]:
        cluster = (b"x-etcd-cluster-id", b"%x" % self.site.cluster_id)
        if why := self.site.why_not_ready():
            return text_response(503, why, cluster)
        try:
            with closing(JsonCall(self.site, exchange)) as call:
                call.open_with("/etcdserverpb.Cluster/MemberList", b"")
                raw = (yield from call.receive(may_block=False)) or b""
        except Refused as refused:
            return text_response(HTTP_STATUS[refused.status], refused.text, cluster)
        members = []
        for member in rpcpb.MemberListResponse.FromString(raw).members:
            optional = {key: getattr(member, key) for key in ("isLearner", "name", "clientURLs")}
            present = {key: value for key, value in optional.items() if value}
            members.append({"id": member.ID, "peerURLs": member.peerURLs, **present})
        text = json.dumps(members, separators=(",", ":"), ensure_ascii=False, default=list) + "\n"
        return HttpResponse(200, text.encode(), [JSON, cluster])

    def variables(self, exchange: Exchange) -> HttpResponse:
        """Serve /debug/vars in the format of Go's expvar."""
        status = self.site.status(is_brief=True)
        member = self.site.member_id
        peak = 0
        with suppress(OSError):  # a sandbox may forbid it
            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * KIB
        with open("/proc/self/statm", "rb", buffering=0) as file:
            _, resident_pages, *_ = file.read(KIB).split()
        resident = int(resident_pages) * resource.getpagesize()
        descriptors_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        values = {
            "cmdline": self.site.command,
            "file_descriptor_limit": descriptors_max,
            "memstats": {"Sys": peak, "Alloc": resident},
            "raft.status": {
                "id": f"{member:x}",
                "term": status.term,
                "vote": f"{status.leader:x}",
                "commit": status.committed_index,
                "lead": f"{status.leader:x}",
                "raftState": "StateLeader" if status.leader == member else "StateFollower",
                "applied": status.applied_index,
                "progress": {},
                "leadtransferee": "0",
            },
        }
        lines = ",\n".join(f'"{name}": {_json(value)}' for name, value in values.items())
        content_type = (b"content-type", b"application/json; charset=utf-8")
        return HttpResponse(200, f"{{\n{lines}\n}}\n".encode(), [content_type])


def _serve_page(exchange: Exchange, target: HttpResponse | PageHandler) -> Steps[None]:
    result = target if isinstance(target, HttpResponse) else target(exchange)
    response = result if isinstance(result, HttpResponse) else (yield from result)
    # The JSON gateway's calls are counted as RPCs instead.
    exchange.holder.count_read(response_bytes=len(response.body), failed=response.status >= 400)
    exchange.respond(response)


def _redirect(request: Request, path: str) -> HttpResponse:
    target = quote(path, safe="/~!$&'()*+,;=:@")
    if request.query:
        target += "?" + request.query.decode("latin-1")
    location = (b"location", target.encode("latin-1"))
    if request.method not in ("GET", "HEAD"):
        return HttpResponse(307, b"", [location])
    escaped = target.replace("&", "&amp;").replace("<", "&lt;").replace('"', "&#34;")
    text = f'<a href="{escaped}">Temporary Redirect</a>.\n\n'
    return HttpResponse(
        307, text.encode(), [(b"content-type", b"text/html; charset=utf-8"), location]
    )


def _host(request: Request) -> str:
    host = request.header(b"host")
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.rpartition(":")[0] if ":" in host else host


def _clean(path: str) -> str:
    """Remove `//`, `.` and `..` but keep a trailing slash, as Go's ServeMux does."""
    if path == "/v3":
        return "/v3/"
    clean = posixpath.normpath("/" + path.lstrip("/"))
    return clean + "/" if path.endswith("/") and clean != "/" else clean
