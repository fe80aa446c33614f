"""Plain HTTP/2 requests, which Http2 passes to an ASGI application. No sockets are used."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import h2.errors
import pytest

from kvnode._core.http2.web_calls import WebCalls
from kvnode.api.http import http2
from kvnode.api.http.asgi import App, Receive, Scope, Send
from tests.support.clients.h2_client import Answer, Pair, Server, message

Case = Callable[["Site"], Awaitable[None]]


class Site:
    """An Http2 that serves `/t.T/...` as gRPC and passes other requests to an application."""

    def __init__(self, app: App) -> None:
        self.server = Server()
        self.tasks: list[asyncio.Task[None]] = []
        WebCalls(
            self.server.http2,
            lambda call: self.tasks.append(
                asyncio.ensure_future(http2.serve(call, app, self.server.http2.accounts))
            ),
        )

    def connect(self, **options: Any) -> Pair:
        return Pair(self.server.http2, **{"web": True, **options})

    async def until(self, pair: Pair, done: Callable[[], object]) -> None:
        """Exchanges bytes and runs the application until `done()` is true."""
        async with asyncio.timeout(20):
            while not done():
                pair.run()
                await asyncio.sleep(0)

    async def request(
        self, pair: Pair, method: str, target: str, body: bytes = b"", *more: tuple[str, str]
    ) -> Answer:
        stream = pair.open(target, *more, end=not body, method=method, content_type="", te="")
        pair.send(stream, body, end=bool(body))
        answer = pair.answers[stream]
        await self.until(pair, lambda: answer.ended or answer.reset is not None)
        return answer


def serve(app: App, case: Case) -> None:
    async def run() -> None:
        site = Site(app)
        await case(site)
        await asyncio.wait_for(asyncio.gather(*site.tasks), 20)
        assert site.server.http2.open_streams == 0
        assert site.server.http2.accounts.in_bytes == site.server.http2.accounts.out_bytes == 0

    asyncio.run(run())


async def read(receive: Receive) -> bytes:
    body = b""
    while (part := await receive())["type"] == "http.request":
        body += part["body"]
        if not part["more_body"]:
            return body
    raise AssertionError("the client disconnected")


async def echo(scope: Scope, receive: Receive, send: Send) -> None:
    """Responds with the request body."""
    body = await read(receive)
    await send(
        {
            "type": "http.response.start",
            "status": 203,
            "headers": [
                (b"content-length", b"%d" % len(body)),
                (b"Connection", b"close"),
                (b"x-y", b""),
            ],
        }
    )
    await send({"type": "http.response.body", "body": body})
    scopes.append(scope)


scopes: list[Scope] = []


def test_a_request_and_its_response() -> None:
    async def case(site: Site) -> None:
        pair = site.connect()
        body = bytes(range(256)) * 10_000
        answer = await site.request(
            pair,
            "PUT",
            "/a%20b?c=d%20e",
            body,
            ("grpc-timeout", "1S"),
            ("hasleader", "true"),
            ("x-empty", ""),
        )
        assert answer.headers == {":status": "203", "content-length": str(len(body)), "x-y": ""}
        assert (answer.data, answer.trailers, answer.reset) == (body, {}, None)
        scope = scopes.pop()
        assert (scope["method"], scope["path"], scope["query_string"]) == (
            "PUT",
            "/a b",
            b"c=d%20e",
        )
        assert scope["headers"] == [
            (b"grpc-timeout", b"1S"),
            (b"hasleader", b"true"),
            (b"x-empty", b""),
        ]
        assert (await site.request(pair, "POST", "/")).headers[":status"] == "203"
        assert scopes.pop()["method"] == "POST"

    serve(echo, case)


def test_calls_and_requests_share_a_connection() -> None:
    async def case(site: Site) -> None:
        pair = site.connect()
        stream = pair.open("/t.T/Chat")
        pair.send(stream, message(b"1"))
        assert (await site.request(pair, "POST", "/x", b"body")).data == b"body"
        assert pair.call("/t.T/Echo", message(b"2")).messages == [b"2"]
        pair.send(stream, message(b"3"), end=True)
        pair.run()
        assert pair.answers[stream].messages == [b"1", b"3"]
        assert pair.call("/t.T/None", message(b"")).status == 12

    serve(echo, case)


def test_without_web_only_grpc_calls_are_served() -> None:
    async def case(site: Site) -> None:
        answer = await site.request(site.connect(web=False), "POST", "/x", b"body")
        assert (answer.headers[":status"], answer.status) == ("415", 3)
        assert not site.tasks

    serve(echo, case)


def test_a_reset_closes_the_holder() -> None:
    """That is how a JSON call learns that its client is gone."""
    holders = []
    done = asyncio.Event()

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        holders.append(scope["holder"])
        await done.wait()

    async def case(site: Site) -> None:
        pair = site.connect()
        stream = pair.open("/", end=True, content_type="")
        await site.until(pair, lambda: holders)
        assert holders[0].evict is not None
        pair.client.reset_stream(stream)
        pair.run()
        await asyncio.sleep(0)
        assert holders[0].evict is None
        done.set()

    serve(app, case)


def test_head_has_no_body() -> None:
    async def case(site: Site) -> None:
        answer = await site.request(site.connect(), "HEAD", "/")
        assert answer.headers["content-length"] == "5"
        assert (answer.data, answer.ended, answer.reset) == (b"", True, None)

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        await send(
            {"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"5")]}
        )
        await send({"type": "http.response.body", "body": b"hello"})

    serve(app, case)


def test_a_response_before_the_end_of_the_body_stops_the_client() -> None:
    async def case(site: Site) -> None:
        pair = site.connect()
        stream = pair.open("/", content_type="")
        pair.send(stream, b"x" * 10)
        answer = pair.answers[stream]
        await site.until(pair, lambda: answer.reset is not None)
        assert (answer.data, answer.ended) == (b"no", True)
        assert answer.reset == h2.errors.ErrorCodes.NO_ERROR

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 413, "headers": []})
        await send({"type": "http.response.body", "body": b"no"})

    serve(app, case)


def test_an_application_waits_for_a_client_that_reads_slowly() -> None:
    sent = 0

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        nonlocal sent
        await send({"type": "http.response.start", "status": 200, "headers": []})
        for _ in range(200):
            await send({"type": "http.response.body", "body": b"x" * 100_000, "more_body": True})
            sent += 100_000
        await send({"type": "http.response.body", "body": b""})

    async def case(site: Site) -> None:
        pair = site.connect(ack_data=False)
        stream = pair.open("/", end=True, content_type="")
        answer = pair.answers[stream]
        await site.until(pair, lambda: len(answer.data) == 65535)
        for _ in range(100):
            pair.run()
            await asyncio.sleep(0)
        assert sent <= 700_000
        pair.ack_data = True
        pair.client.acknowledge_received_data(65535, stream)
        await site.until(pair, lambda: answer.ended)
        assert answer.data == b"x" * 20_000_000

    serve(app, case)


def test_a_client_that_reads_nothing_is_reset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http2, "HTTP_STALL_SECONDS", 0.05)

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        for _ in range(20):
            await send({"type": "http.response.body", "body": b"x" * 100_000, "more_body": True})

    async def case(site: Site) -> None:
        pair = site.connect(ack_data=False)
        answer = pair.answers[pair.open("/", end=True, content_type="")]
        await site.until(pair, lambda: answer.reset is not None)
        assert answer.reset == h2.errors.ErrorCodes.INTERNAL_ERROR

    serve(app, case)


@pytest.mark.parametrize("lost", [False, True])
def test_an_application_is_notified_of_a_disconnect(lost: bool) -> None:
    notified = asyncio.Event()

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        assert await read(receive) == b"x"
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"first", "more_body": True})
        assert (await receive())["type"] == "http.disconnect"
        await send({"type": "http.response.body", "body": b"late"})
        notified.set()

    async def case(site: Site) -> None:
        pair = site.connect()
        stream = pair.open("/", content_type="")
        pair.send(stream, b"x", end=True)
        await site.until(pair, lambda: pair.answers[stream].data == b"first")
        if lost:
            pair.connection.connection_lost(None)
        else:
            pair.client.reset_stream(stream)
            pair.run()
        await asyncio.wait_for(notified.wait(), 20)

    serve(app, case)


def test_an_application_that_fails() -> None:
    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"] == "/late":
            await send({"type": "http.response.start", "status": 200, "headers": []})
            await send({"type": "http.response.body", "body": b"part", "more_body": True})
        raise ValueError

    async def case(site: Site) -> None:
        pair = site.connect()
        answer = await site.request(pair, "GET", "/early")
        assert (answer.headers[":status"], answer.data) == ("500", b"Internal Server Error\n")
        answer = await site.request(pair, "GET", "/late")
        assert answer.reset == h2.errors.ErrorCodes.INTERNAL_ERROR and not answer.ended

    serve(app, case)


@pytest.mark.full
def test_an_unread_body_is_bounded() -> None:
    taken = asyncio.Event()

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        await taken.wait()
        assert (await receive())["type"] == "http.disconnect"

    async def case(site: Site) -> None:
        pair = site.connect()
        stream = pair.open("/", content_type="")
        answer = pair.answers[stream]
        while answer.reset is None:
            pair.send(stream, b"x" * (1 << 20))
            pair.run()
        assert site.server.http2.accounts.in_bytes == 0
        taken.set()

    serve(app, case)
