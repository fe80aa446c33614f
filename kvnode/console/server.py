"""The console's web server: its routes, and the checks that every request passes.

A route is a method with typed parameters. A GET takes them from its query, and a POST from its JSON
body. The method runs on a thread, and returns JSON or a file.

Invariants:
  1. The server listens on loopback. It refuses a Host that is not loopback, which DNS rebinding
     would send, and an Origin that is not its own.
  2. Only the static files, which hold no data, need no token. There is no cookie, because a browser
     would also send it to every other port of this machine.
  3. Only a POST writes, and a read-only console refuses every POST.
  4. The content security policy lets the page load only our files, and turn no text into HTML.
"""

import inspect
import os
import re
import secrets
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any, BinaryIO, Self

import anyio.from_thread
import msgspec
import uvicorn
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.datastructures import MutableHeaders
from starlette.requests import ClientDisconnect, Request
from starlette.responses import FileResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import BaseRoute, Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import Message, Receive, Scope, Send

from kvnode import __version__
from kvnode.base.errors import CallerError, KvnodeError, UnavailableError
from kvnode.base.limits import MIB
from kvnode.base.text.key_names import Key, key_of
from kvnode.client.client import Client
from kvnode.client.credentials import Credentials
from kvnode.console.access import Access, Json
from kvnode.console.attempts import Attempts
from kvnode.console.clients import ClientRoutes
from kvnode.console.cluster import ClusterRoutes
from kvnode.console.edits import EditRoutes
from kvnode.console.failures import explain_failure, find_cause
from kvnode.console.history import HistoryRoutes
from kvnode.console.keys import KeyBrowser
from kvnode.console.leases import LeaseRoutes
from kvnode.console.members import MemberFinder

STATIC = Path(__file__).with_name("static")
HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "strict-origin",  # with no-referrer, a POST may have the Origin null
    "X-Content-Type-Options": "nosniff",
}
_CLIENT_CLOSED_REQUEST = 499  # as in nginx
_Method = Callable[..., Json | BinaryIO]
_Number = Annotated[int, msgspec.Meta(ge=0, lt=(1 << 63) - 1)]
_LOOPBACK = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d+)?")  # any port, for ssh -L


def listen(port: int) -> socket.socket:
    """Returns a socket on loopback. The port 0 picks a free one. Errors: CallerError."""
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except OSError as error:
        raise CallerError(
            f"cannot listen on 127.0.0.1:{port}: {os.strerror(error.errno or 0)}; "
            "choose another --port"
        ) from None
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # connections inherit it
    return listener


class Console:
    """An ASGI application for one user of one cluster.

    connect: returns a client for the given URL, or for all endpoints if the URL is empty.
    user: the name under which that client acts, or "" if it is unknown.
    connect_anonymously: the same without a login. It is None unless there is a password.
    """

    def __init__(
        self,
        connect: Callable[[str], Client],
        credentials: Credentials,
        user: str,
        read_only: bool,
        connect_anonymously: Callable[[str], Client] | None,
    ) -> None:
        self._token = secrets.token_urlsafe(32)
        self._user = user
        self._read_only = read_only
        self._client = connect("")
        self._urls = [*dict.fromkeys(endpoint.url for endpoint in self._client.endpoints)]
        self._find_cause = partial(find_cause, connect_anonymously=connect_anonymously)
        self._access = Access(self._client, user, read_only)
        self._attempts = Attempts(self._client, user)
        self._members = MemberFinder(self._urls, connect, self._find_cause)
        self._cluster = ClusterRoutes(self._members, credentials)
        self._app = Starlette(routes=self._routes())

    def _routes(self) -> list[BaseRoute]:
        client = self._client
        keys = KeyBrowser(client, self._access)
        history = HistoryRoutes(client, self._access)
        leases = LeaseRoutes(client, self._access)
        edits = EditRoutes(client)
        one_member_reads: list[_Method] = [
            self.session,
            keys.folder,
            keys.key,
            keys.search,
            self._cluster.cluster,
            ClientRoutes(client).clients,
        ]
        quorum_reads: list[_Method] = [
            keys.types,
            history.revisions,
            history.deletions,
            history.revision_keys,
            history.diff,
            history.rollback_preview,
            history.revert_preview,
            history.delete_preview,
            history.export,
            history.usage,
            leases.leases,
            leases.locks,
            self._attempts.outcome,
        ]
        writes: list[_Method] = [edits.save, edits.delete_folder, history.rollback, history.revert]
        return [
            Route("/", lambda _: FileResponse(STATIC / "index.html")),
            Mount("/static", StaticFiles(directory=STATIC)),
            *(self._route("GET", method) for method in one_member_reads),
            *(self._route("GET", method, needs_quorum=True) for method in quorum_reads),
            self._route("POST", edits.check),
            *(self._route("POST", method, writes=True) for method in writes),
        ]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._members.close()
        self._client.close()

    def url(self, listener: socket.socket) -> str:
        """Returns the page's address, with the token."""
        return f"http://127.0.0.1:{listener.getsockname()[1]}/?token={self._token}"

    def serve(self, listener: socket.socket) -> None:
        """Serves until SIGINT or SIGTERM. It logs no requests, because they hold the token."""
        config = uvicorn.Config(
            self,
            log_level="error",
            access_log=False,
            lifespan="off",
            ws="none",
            proxy_headers=False,
            server_header=False,
        )
        uvicorn.Server(config).run([listener])

    def check(self) -> None:
        """Logs in, and looks up the user's permissions and the members. Errors: the client's."""
        try:
            self._access.spans(b"")
        except UnavailableError as error:
            raise self._find_cause(error, self._urls) from None
        # By the time that a page asks, the endpoints may be gone, or the quorum that a login needs.
        with suppress(KvnodeError):
            self._members.survey()

    def session(self) -> Json:
        """Describes the console to a page that has just loaded. This needs no cluster."""
        self._access.forget()  # so reloading the page shows what was granted meanwhile
        return {
            "endpoints": self._urls,
            "user": self._user,
            "read_only": self._read_only,
            "version": __version__,
        }

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(HEADERS)
            await send(message)

        app = self._maybe_refusal(Request(scope)) or self._app
        await app(scope, receive, send_with_headers)

    def _maybe_refusal(self, request: Request) -> Response | None:
        host = request.headers.get("host", "")
        token = request.query_params.get("token", "")
        if not _LOOPBACK.fullmatch(host):
            return PlainTextResponse("The console answers only at 127.0.0.1 and localhost.", 403)
        if request.headers.get("origin", f"http://{host}") != f"http://{host}":
            return PlainTextResponse("The console does not answer other sites.", 403)
        needs_token = not request.scope["path"].startswith("/static/")
        if needs_token and not secrets.compare_digest(token.encode(), self._token.encode()):
            return PlainTextResponse(
                "The token is missing or old. Open the address that kvnode ui printed.", 401
            )
        if self._read_only and request.method not in ("GET", "HEAD"):
            return PlainTextResponse("This console is read-only.", 403)
        return None

    def _route(
        self, verb: str, method: _Method, needs_quorum: bool = False, writes: bool = False
    ) -> Route:
        signature = inspect.signature(method, eval_str=True)

        async def endpoint(request: Request) -> Response:
            try:
                arguments = await _arguments(request, signature)
                if needs_quorum:
                    await run_in_threadpool(self._access.require_quorum)
                call: Callable[[], Any] = partial(method, **arguments)
                if writes:
                    attempt = request.query_params.get("attempt", "")
                    call = partial(self._attempts.run, attempt, arguments.get("message", ""), call)
                result = await run_in_threadpool(call)
            except ClientDisconnect:
                return Response(status_code=_CLIENT_CLOSED_REQUEST)
            except (KvnodeError, OSError) as error:
                cause = await run_in_threadpool(self._find_cause, error, self._urls)
                text, status = explain_failure(cause, method.__name__, writes, self._access)
                return PlainTextResponse(text, status)
            if isinstance(result, dict):
                return Response(msgspec.json.encode(result), media_type="application/json")
            return StreamingResponse(_chunks(result), media_type="application/octet-stream")

        return Route(f"/api/{method.__name__}", endpoint, methods=[verb])


async def _arguments(request: Request, signature: inspect.Signature) -> dict[str, Any]:
    """Converts a request's fields to the types of a method's parameters. Errors: CallerError."""

    # A long method calls this as it goes, and so ends when the browser has left.
    def progress(*_: object) -> None:
        if anyio.from_thread.run(request.is_disconnected):
            raise ClientDisconnect

    arguments: dict[str, Any] = {}
    is_post = request.method == "POST"
    try:
        fields = (
            msgspec.json.decode(await request.body(), type=dict)
            if is_post
            else request.query_params
        )
        for name, parameter in signature.parameters.items():
            if name == "progress":
                arguments[name] = progress
            elif name not in fields:
                continue
            elif parameter.annotation is Key:
                arguments[name] = key_of(msgspec.convert(fields[name], str))
            else:
                # A query has only text. In a body, the text "null" must stay a value.
                kind = _Number if parameter.annotation is int else parameter.annotation
                arguments[name] = msgspec.convert(fields[name], kind, strict=is_post)
        signature.bind(**arguments)
    except (msgspec.MsgspecError, TypeError, UnicodeError) as error:
        raise CallerError(f"the request is not valid: {error}") from None
    return arguments


def _chunks(file: BinaryIO) -> Iterator[bytes]:
    with file:
        while chunk := file.read(MIB):
            yield chunk
