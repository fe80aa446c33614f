"""Plain HTTP/2 requests, which Http2 passes to an application. No sockets are used."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import h2.errors
import pytest

from kvnode.server.gateway.grpc.web_calls import WebCall, WebCalls
from kvnode.server.gateway.http import http2
from kvnode.server.gateway.http.exchange import App, Exchange, HttpResponse, Request, Steps
from tests.support.clients.h2_client import Answer, Pair, Server, message
from tests.support.waiting import async_wait_until

Case = Callable[["Site"], Awaitable[None]]


class Site:
    """An Http2 that serves `/t.T/...` as gRPC and passes other requests to an application."""

    def __init__(self, app: App) -> None:
        self.server = Server()
        self.app = app
        self.started = 0
        WebCalls(self.server.http2, self.on_call)

    def on_call(self, call: WebCall) -> None:
        self.started += 1
        accounts = self.server.http2.accounts
        asyncio.get_running_loop().call_soon(http2.serve, call, self.app, accounts)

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
        answer = pair.answers[stream]
        window = partial(pair.client.local_flow_control_window, stream)
        while body and not answer.over:
            part, body = body[: window()], body[window() :]
            pair.send(stream, part, end=not body)
            await self.until(pair, lambda rest=body: not rest or answer.over or window())
        await self.until(pair, lambda: answer.ended or answer.reset is not None)
        return answer


def serve(app: App, case: Case) -> None:
    async def run() -> None:
        site = Site(app)
        await case(site)
        await async_wait_until(lambda: site.server.http2.accounts.in_bytes == 0)
        assert site.server.http2.open_streams == 0
        assert site.server.http2.accounts.in_bytes == site.server.http2.accounts.out_bytes == 0

    asyncio.run(run())


def read(exchange: Exchange) -> Steps[bytes]:
    body = exchange.take()
    while not exchange.is_body_taken:
        yield
        body += exchange.take()
    return body


def echo(exchange: Exchange) -> Steps[None]:
    """Responds with the request body."""
    body = yield from read(exchange)
    requests.append(exchange.request)
    exchange.respond(HttpResponse(203, body, [(b"Connection", b"close"), (b"x-y", b"")]))


def wait_forever(exchange: Exchange) -> Steps[None]:
    while True:
        yield


def write_pieces(exchange: Exchange, count: int, written: list[int]) -> Steps[None]:
    exchange.start(200, [])
    for _ in range(count):
        while not exchange.is_writable():
            yield
        exchange.write(b"x" * 100_000)
        written.append(100_000)
    exchange.end()


requests: list[Request] = []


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
        assert answer.headers.pop("date")
        assert answer.headers == {":status": "203", "content-length": str(len(body)), "x-y": ""}
        assert (answer.data, answer.trailers, answer.reset) == (body, {}, None)
        request = requests.pop()
        assert (request.method, request.path, request.query) == ("PUT", "/a b", b"c=d%20e")
        assert request.headers == {b"grpc-timeout": b"1S", b"hasleader": b"true", b"x-empty": b""}
        assert (await site.request(pair, "POST", "/")).headers[":status"] == "203"
        assert requests.pop().method == "POST"

    serve(echo, case)


@pytest.mark.parametrize("expectation", ["100-continue", "100-Continue"])
def test_a_client_that_waits_for_100_continue_gets_it_once(expectation: str) -> None:
    async def case(site: Site) -> None:
        pair = site.connect()
        stream = pair.open("/", ("expect", expectation), content_type="")
        answer = pair.answers[stream]
        await site.until(pair, lambda: answer.interim_statuses)
        assert not answer.headers
        pair.send(stream, b"body", end=True)
        await site.until(pair, lambda: answer.ended)
        assert answer.interim_statuses == ["100"]
        assert (answer.headers[":status"], answer.data) == ("203", b"body")

    serve(echo, case)


def test_no_100_continue_unless_it_is_expected_and_the_body_is_wanted() -> None:
    async def case(site: Site) -> None:
        pair = site.connect()
        expect = ("expect", "100-continue")
        refused = pair.answers[pair.open("/refused", expect, content_type="")]
        await site.until(pair, lambda: refused.reset is not None)
        unasked = await site.request(pair, "POST", "/", b"body")
        empty = await site.request(pair, "POST", "/", b"", expect)
        for answer, status in (refused, "404"), (unasked, "203"), (empty, "203"):
            assert (answer.interim_statuses, answer.headers[":status"]) == ([], status)

    def app(exchange: Exchange) -> Steps[None]:
        if exchange.request.path == "/refused":
            exchange.respond(HttpResponse(404))
        else:
            yield from echo(exchange)

    serve(app, case)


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
        assert not site.started

    serve(echo, case)


def test_head_has_no_body() -> None:
    async def case(site: Site) -> None:
        answer = await site.request(site.connect(), "HEAD", "/")
        assert answer.headers["content-length"] == "5"
        assert (answer.data, answer.ended, answer.reset) == (b"", True, None)

    def app(exchange: Exchange) -> Steps[None]:
        yield from read(exchange)
        exchange.respond(HttpResponse(200, b"hello"))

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

    def app(exchange: Exchange) -> Steps[None]:
        while not exchange.take():
            yield
        exchange.respond(HttpResponse(413, b"no"))

    serve(app, case)


def test_an_application_waits_for_a_client_that_reads_slowly() -> None:
    written: list[int] = []

    async def case(site: Site) -> None:
        pair = site.connect(ack_data=False)
        stream = pair.open("/", end=True, content_type="")
        answer = pair.answers[stream]
        await site.until(pair, lambda: len(answer.data) == 65535)
        for _ in range(100):
            pair.run()
            await asyncio.sleep(0)
        assert sum(written) <= 700_000
        pair.ack_data = True
        pair.client.acknowledge_received_data(65535, stream)
        await site.until(pair, lambda: answer.ended)
        assert answer.data == b"x" * 20_000_000

    serve(lambda exchange: write_pieces(exchange, 200, written), case)


def test_a_client_that_reads_nothing_is_reset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http2, "HTTP_STALL_SECONDS", 0.05)

    async def case(site: Site) -> None:
        pair = site.connect(ack_data=False)
        answer = pair.answers[pair.open("/", end=True, content_type="")]
        await site.until(pair, lambda: answer.reset is not None)
        assert answer.reset == h2.errors.ErrorCodes.INTERNAL_ERROR

    serve(lambda exchange: write_pieces(exchange, 20, []), case)


@pytest.mark.parametrize("lost", [False, True])
def test_a_disconnect_ends_the_application_and_closes_its_holder(lost: bool) -> None:
    holders = []

    def app(exchange: Exchange) -> Steps[None]:
        holders.append(exchange.holder)
        assert (yield from read(exchange)) == b"x"
        exchange.start(200, [])
        exchange.write(b"first")
        yield from wait_forever(exchange)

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
        await async_wait_until(lambda: holders[0].evict is None)

    serve(app, case)


def test_an_application_that_fails() -> None:
    def app(exchange: Exchange) -> Steps[None]:
        yield from read(exchange)
        if exchange.request.path == "/late":
            exchange.start(200, [])
            exchange.write(b"part")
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
    async def case(site: Site) -> None:
        pair = site.connect()
        stream = pair.open("/", content_type="")
        while window := pair.client.local_flow_control_window(stream):
            pair.send(stream, b"x" * window)
            pair.run()
        assert site.server.http2.accounts.in_bytes < 200_000
        pair.connection.connection_lost(None)

    serve(wait_forever, case)
