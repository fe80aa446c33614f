"""HTTP/1.1 with a fake site: pages, the JSON gateway, limits, streams and WebSocket."""

import asyncio
import dataclasses
import json
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import websockets

from kvnode.base import limits
from kvnode.base.codes import Code, Grpc
from kvnode.proto import kv_pb2
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.handlers.errors import Refused
from kvnode.server.gateway.handlers.rpc_table import RPCS
from kvnode.server.gateway.http.http1 import Http1Connection
from kvnode.server.gateway.http.json_gateway import PATHS
from kvnode.server.gateway.memory.pools import PoolNumber
from tests.support.waiting import async_wait_until
from tests.unit.server.gateway.http.http_site import (
    ALIVE,
    PUT,
    RANGE,
    WATCH,
    FakeSite,
    Served,
    parse_response,
    serve,
)
from tests.unit.server.gateway.memory.full_pool import fill_pool


def test_rpcs_have_http_paths_as_in_etcd() -> None:
    without = set(RPCS) - set(PATHS.values())
    assert {path for path in without if path.startswith(("/etcdserverpb", "/v3"))} == {
        "/etcdserverpb.KV/RangeStream"
    }
    assert set(PATHS.values()) <= set(RPCS)


def test_a_call_and_its_errors() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        got = await served.ask("POST", "/v3/kv/put", b'{"key":"Zm9v","lease":"7"}')
        assert got[0] == 200 and got[2] == b"{}"
        assert got[1]["content-type"] == "application/json"
        assert got[1]["grpc-metadata-content-type"] == "application/grpc"
        assert site.calls[0].got == [rpcpb.PutRequest(key=b"foo", lease=7)]
        assert (await served.ask("POST", "/v3beta/kv/put", b"{}"))[0] == 200
        refused = Refused(Grpc.NOT_FOUND, 'a "text"\n')

        def refuse(request: Any) -> Any:
            raise refused

        site.handlers[PUT] = refuse
        for status, http in ((5, 404), (16, 401), (8, 429), (14, 503), (11, 400), (12, 501)):
            refused = Refused(Grpc(status), 'a "text"\n')
            got = await served.ask("POST", "/v3/kv/put", b"{}")
            assert got[0] == http
            assert json.loads(got[2]) == {"code": status, "message": 'a "text"\n'}
        for method, path, body, answer in (
            ("GET", "/v3/kv/put", None, (501, b'{"code":12,"message":"Method Not Allowed"}')),
            ("POST", "/v3/kv/none", b"{}", (404, b'{"code":5,"message":"Not Found"}')),
            ("POST", "/v3/kv/put", b"x", (400, None)),
        ):
            got = await served.ask(method, path, body)
            assert (got[0], answer[1] and got[2]) == answer

    serve(case)


def test_metadata_and_deadlines() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        await served.ask(
            "POST",
            "/v3/kv/put",
            b"{}",
            authorization="token",
            grpc_metadata_hasleader="true",
            x_other="1",
        )
        assert site.metadata == [{"user-agent": "", "authorization": "token", "hasleader": "true"}]
        site.handlers[PUT] = lambda request: None
        got = await served.ask("POST", "/v3/kv/put", b"{}", grpc_timeout="10m")
        assert got[0] == 504
        assert got[2] == b'{"code":4,"message":"context deadline exceeded"}'
        assert site.calls[-1].cancelled and site.calls[-1].timeout == 0.01
        got = await served.ask("POST", "/v3/kv/put", b"{}", grpc_timeout="x")
        assert (got[0], got[2]) == (400, b'{"code":3,"message":"invalid grpc-timeout: x"}')

    serve(case)


def test_the_gateway_can_be_switched_off() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        got = await served.ask("POST", "/v3/kv/put", b"{}")
        assert (got[0], got[2]) == (404, b"404 page not found\n")
        assert (await served.ask("GET", "/version"))[0] == 200

    serve(case, FakeSite(enable_grpc_gateway=False))


# --- limits -----------------------------------------------------------------------------


def cap() -> int:
    return 2 * (limits.REQUEST_BYTES_DEFAULT + limits.GRPC_OVERHEAD_BYTES)


def test_a_body_above_the_cap_is_refused_before_it_is_read() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        head = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n"
        raw = await served.raw((head % (256 << 20)).encode())
        status, headers, body = parse_response(raw)
        assert status == 413 and headers["connection"] == "close"
        assert json.loads(body)["code"] == 8
        assert not site.calls
        assert (await served.ask("POST", "/v3/kv/put", b" " * cap()))[0] == 200

    serve(case)


def test_a_chunked_body_is_refused_at_the_cap() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        reader, writer = await served.open()
        writer.write(b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        chunk = b"10000\r\n" + b" " * 65536 + b"\r\n"
        sent = 0
        try:
            for _ in range(4096):
                writer.write(chunk)
                sent += 65536
                await writer.drain()
                if reader.at_eof() or sent > 2 * cap():
                    break
        except ConnectionError:
            pass
        raw = await reader.read(1 << 16)
        assert b" 413 " in raw.split(b"\r\n")[0]
        writer.close()
        assert not site.calls

    serve(case)


def test_a_large_body_waits_while_memory_is_short() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        site.handlers[PUT] = lambda request: rpcpb.PutResponse()
        other = fill_pool(site.accounts, PoolNumber.REQUESTS)
        large = asyncio.create_task(
            served.ask("POST", "/v3/kv/put", b'{"key":"%s"}' % (b"A" * 1_000_000))
        )
        for _ in range(20):
            assert (await served.ask("POST", "/v3/kv/put", b"{}"))[0] == 200
        assert len(site.calls) == 20
        other.close()
        site.accounts.pools.grant_waiting()
        assert (await large)[0] == 200

    serve(case)


def test_expect_100_continue_gets_a_response_before_the_body() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        head = (
            "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\n"
            "Content-Length: %d\r\n\r\n"
        )
        reader, writer = await served.open()
        writer.write((head % (cap() + 1)).encode())
        assert b" 413 " in (await reader.readline())
        writer.close()
        reader, writer = await served.open()
        writer.write((head % 2).encode())
        assert b" 100 " in (await reader.readline())
        writer.close()

    serve(case)


@pytest.mark.parametrize("apart", [False, True])
def test_an_offer_of_http2_does_not_end_the_request(apart: bool) -> None:
    """curl --http2 and Java's HttpClient offer this upgrade."""

    async def case(site: FakeSite, served: Served) -> None:
        reader, writer = await served.open()
        writer.write(
            b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nConnection: Upgrade, HTTP2-Settings\r\n"
            b"Upgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\nContent-Length: 14\r\n\r\n"
        )
        while apart and not served.http.busy():
            await asyncio.sleep(0)
        writer.write(b'{"key":"Zm9v"}')
        writer.write(b"GET /nope HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        raw = await reader.read(-1)
        assert [part[:3] for part in raw.split(b"HTTP/1.1 ")[1:]] == [b"200", b"404"]
        assert site.calls[0].got == [rpcpb.PutRequest(key=b"foo")]
        writer.close()

    serve(case)


@pytest.mark.parametrize(
    ("raw", "status"),
    [
        (b"GARBAGE\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: x\r\nX: " + b"a" * 70_000 + b"\r\n\r\n", 431),
        (b"GET / HTTP/1.1\r\nHost: x\r\nX: " + b"a" * 700_000, 431),
        (b"GET /" + b"a" * 70_000 + b" HTTP/1.1\r\nHost: x\r\n\r\n", 431),
        (b"GET / HTTP/1.1\r\nHost: x\r\n" + b"a: b\r\n" * 20_000 + b"\r\n", 431),
        (b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: -5\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: " + b"9" * 40 + b"\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n", 400),
        (b"POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: gzip, chunked\r\n\r\n", 501),
        (b"GET / HTTP/2.0\r\nHost: x\r\n\r\n", 505),
    ],
)
def test_malformed_requests_are_refused(raw: bytes, status: int) -> None:
    async def case(site: FakeSite, served: Served) -> None:
        answer = await served.raw(raw)
        assert answer.startswith(b"HTTP/1.1 %d " % status), answer[:200]

    serve(case)


def test_slow_headers_and_bodies_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_HEADER_SECONDS", 0.05)
    monkeypatch.setattr("kvnode.base.limits.HTTP_BODY_SECONDS", 0.05)

    async def case(site: FakeSite, served: Served) -> None:
        assert b" 408 " in await served.raw(b"GET / HTTP/1.1\r\nHost:")
        raw = await served.raw(b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{")
        assert b" 408 " in raw

    serve(case)


@pytest.mark.parametrize("unread", [b"", b"body"])
def test_an_idle_connection_has_no_deadline(unread: bytes) -> None:
    async def case(site: FakeSite, served: Served) -> None:
        reader, writer = await served.open()
        writer.write(
            b"GET /version HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(unread)
        )
        await reader.readuntil(b"}")
        (connection,) = served.http.connections
        assert (connection.timer is not None) == bool(unread)
        writer.write(unread)
        await async_wait_until(lambda: connection.timer is None)
        writer.close()

    serve(case)


def test_pipelined_requests_keep_their_order() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        known = b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n"
        unknown = b"GET /nope HTTP/1.1\r\nHost: x\r\n\r\n"
        raw = await served.raw(
            known + unknown + known.replace(b"Host", b"Connection: close\r\nHost")
        )
        assert [line[9:12] for line in raw.split(b"HTTP/1.1")[1:]] != []
        statuses = [part.split()[0] for part in raw.split(b"HTTP/1.1 ")[1:]]
        assert statuses == [b"200", b"404", b"200"]

    serve(case)


def test_a_client_that_reads_slowly_is_not_cut_off() -> None:
    """The test plays the timer, and the transport's buffer shrinks between its calls."""
    sizes, aborted, timers = iter([900, 600, 300, 300]), [], []
    connection: Any = Http1Connection.__new__(Http1Connection)
    connection.peer = None
    connection.loop = SimpleNamespace(call_later=lambda _, *call: timers.append(partial(*call)))
    connection.transport = SimpleNamespace(
        get_write_buffer_size=lambda: next(sizes), abort=lambda: aborted.append(len(timers))
    )
    connection._check_stall()
    for timer in timers:
        timer()
    assert aborted == [3]


def test_a_client_that_does_not_read_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_STALL_SECONDS", 0.2)

    async def case(site: FakeSite, served: Served) -> None:
        kvs = [kv_pb2.KeyValue(key=b"%06d" % n, value=b"x" * 8000) for n in range(3000)]
        whole = rpcpb.RangeResponse(kvs=kvs)
        site.handlers[RANGE] = lambda request: whole
        _, writer = await served.open()
        writer.transport.pause_reading()
        body = b'{"key":"AA=="}'
        writer.write(
            b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(body)
            + body
        )
        await async_wait_until(lambda: served.http.connections)
        (connection,) = served.http.connections
        peak = 0
        while served.http.connections:
            peak = max(peak, connection.transport.get_write_buffer_size())
            await asyncio.sleep(0.01)
        assert peak < 2 << 20
        writer.close()

    serve(case)


# --- pages -----------------------------------------------------------------------------


def test_health_and_its_alarms(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.config.node_config.Config.request_seconds", 0.1)

    async def case(site: FakeSite, served: Served) -> None:
        got = await served.ask("GET", "/health")
        assert (got[0], got[2]) == (200, b'{"health":"true","reason":""}')
        assert got[1]["content-type"] == "text/plain; charset=utf-8"
        assert not site.reads[-1].serializable
        await served.ask("GET", "/health?serializable=true")
        assert site.reads[-1].serializable
        site.alarm(rpcpb.NOSPACE)
        got = await served.ask("GET", "/health")
        assert (got[0], got[2]) == (503, b'{"health":"false","reason":"ALARM NOSPACE"}\n')
        assert (await served.ask("GET", "/health?exclude=NOSPACE"))[0] == 200
        assert (await served.ask("GET", "/readyz"))[0] == 200
        site.alarm(rpcpb.CORRUPT)
        got = await served.ask("GET", "/health")
        assert (got[0], got[2]) == (503, b'{"health":"false","reason":"ALARM CORRUPT"}\n')
        got = await served.ask("GET", "/readyz")
        assert got[0] == 503
        assert got[2].startswith(b"[-]data_corruption failed: alarm activated: CORRUPT\n[+]ser")
        assert (await served.ask("GET", "/readyz?exclude=data_corruption"))[0] == 200
        site.alarm()
        site.read_code = Code.TIMEOUT
        got = await served.ask("GET", "/health")
        assert (got[0], got[2]) == (
            503,
            b'{"health":"false","reason":"RANGE ERROR:etcdserver: request timed out"}\n',
        )
        got = await served.ask("GET", "/livez")
        assert (got[0], got[2]) == (
            503,
            b"[-]serializable_read failed: etcdserver: request timed out\n\n",
        )
        assert ("livez", "serializable_read", False) in site.probes
        site.read_code = None
        assert (await served.ask("GET", "/readyz/linearizable_read"))[2] == (
            b"[-]linearizable_read failed: etcdserver: request timed out\n\n"
        )

    serve(case)


def test_a_learner_is_healthy_and_not_ready() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        assert (await served.ask("GET", "/readyz/non_learner"))[0] == 200
        site.state = dataclasses.replace(site.state, learner=True)
        got = await served.ask("GET", "/readyz/non_learner")
        assert (got[0], got[2]) == (503, b"[-]non_learner failed: not supported for learner\n\n")
        assert (await served.ask("GET", "/readyz"))[0] == 503
        assert (await served.ask("GET", "/health"))[0] == 200

    serve(case)


def test_origin_and_host_checks() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        got = await served.ask("GET", "/version", host="good:2379", origin="http://a")
        assert got[1]["access-control-allow-origin"] == "http://a"
        got = await served.ask("GET", "/version", host="good", origin="http://b")
        assert got[0] == 200 and "access-control-allow-origin" not in got[1]
        got = await served.ask("GET", "/version", host="evil:2379")
        assert got[0] == 421
        assert b'etcd --host-whitelist "evil"' in got[2]
        got = await served.ask("OPTIONS", "/v3/kv/put", host="good", origin="http://a")
        assert (got[0], got[2]) == (200, b"")

    serve(case, FakeSite(cors=("http://a",), host_whitelist=("good",)))


def test_metrics_listeners_serve_no_client_requests() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        assert (await served.ask("GET", "/metrics"))[2] == b"# HELP up x\n"
        assert (await served.ask("GET", "/readyz"))[0] == 200
        assert (await served.ask("POST", "/v3/kv/put", b"{}"))[0] == 404
        assert (await served.ask("GET", "/debug/vars"))[0] == 404

    serve(case, metrics_only=True)


# --- streams -----------------------------------------------------------------------------


def echo(call: Any, request: rpcpb.LeaseKeepAliveRequest) -> None:
    call.reply(rpcpb.LeaseKeepAliveResponse(ID=request.ID).SerializeToString())
    if request.ID == 99:
        call.end(0, "")
    if request.ID == 98:
        call.end(int(Grpc.UNAVAILABLE), "etcdserver: no leader")


def test_a_bidirectional_stream() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        site.handlers[ALIVE] = echo
        got = await served.ask("POST", "/v3/lease/keepalive", b'{"ID":1} {"ID":"2"}\n{"ID":99}x')
        assert got[0] == 200
        assert got[2].splitlines() == [
            b'{"result":{"ID":"1"}}',
            b'{"result":{"ID":"2"}}',
            b'{"result":{"ID":"99"}}',
        ]
        got = await served.ask("POST", "/v3/lease/keepalive", b'{"ID":98}')
        assert got[2].splitlines()[1] == b'{"error":{"code":14,"message":"etcdserver: no leader"}}'
        reader, writer = await served.open()
        writer.write(
            b"POST /v3/lease/keepalive HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        for number in range(5):
            text = b'{"ID":%d}' % number
            writer.write(b"%x\r\n%s\r\n" % (len(text[:4]), text[:4]))
            await asyncio.sleep(0)
            writer.write(b"%x\r\n%s\r\n" % (len(text[4:]), text[4:]))
            line = b""
            while b"result" not in line:
                line = await reader.readline()
            assert line.startswith(b'{"result":{' + (b'"ID":"%d"' % number if number else b""))
        writer.close()
        await async_wait_until(lambda: site.calls[-1].cancelled)

    serve(case)


def test_a_stream_that_fails_before_its_first_message() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        site.handlers[WATCH] = lambda call, request: call.end(14, "etcdserver: no leader")
        got = await served.ask("POST", "/v3/watch", b'{"create_request":{}}')
        assert got[0] == 503
        assert got[2] == b'{"error":{"code":14,"message":"etcdserver: no leader"}}\n'
        site.handlers[WATCH] = lambda call, request: None
        got = await served.ask("POST", "/v3/watch", b"{}", grpc_timeout="10m")
        assert got[0] == 504

    serve(case)


def test_a_stream_to_a_slow_client_pauses_its_call() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        event = kv_pb2.Event(kv=kv_pb2.KeyValue(key=b"k", value=b"v" * 20_000))
        message = rpcpb.WatchResponse(events=[event]).SerializeToString()
        site.handlers[WATCH] = lambda call, request: None
        _, writer = await served.open()
        writer.transport.pause_reading()
        body = b'{"create_request":{}}'
        writer.write(
            b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(body) + body
        )
        await async_wait_until(lambda: site.calls)
        call = site.calls[0]
        sent = 0
        while not call.paused and sent < 4000:
            call.reply(message)
            sent += 1
            await asyncio.sleep(0)
        assert call.paused, "the call was never paused"
        writer.transport.resume_reading()
        await async_wait_until(lambda: not call.paused)
        writer.close()

    serve(case)


def test_over_a_websocket() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        site.handlers[ALIVE] = echo
        url = f"ws://127.0.0.1:{served.port}"
        async with websockets.connect(f"{url}/v3/lease/keepalive") as socket:
            await socket.send('{"ID":1}')
            assert await socket.recv() == '{"result":{"ID":"1"}}'
            await socket.send(b'{"ID":2}')
            assert await socket.recv() == '{"result":{"ID":"2"}}'
            await socket.send('{"ID":98}')
            await socket.recv()
            assert json.loads(await socket.recv())["error"]["code"] == 14
            with pytest.raises(websockets.ConnectionClosedOK):
                await socket.recv()
        async with websockets.connect(f"{url}/v3/kv/put") as socket:
            await socket.send('{"key":"Zm9v"}')
            assert await socket.recv() == "{}"
        async with websockets.connect(f"{url}/v3/lease/keepalive") as socket:
            await socket.send('{"ID":3}')
            await socket.recv()
        await async_wait_until(lambda: site.calls[-1].cancelled)
        for path in ("/v3/nope", "/health"):
            with pytest.raises(websockets.InvalidStatus):
                async with websockets.connect(f"{url}{path}"):
                    pass

    serve(case)


def test_draining_closes_idle_connections_and_finishes_responses() -> None:
    async def case(site: FakeSite, served: Served) -> None:
        site.handlers[PUT] = lambda request: None
        reader, writer = await served.open()
        writer.write(b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}")
        idle, idle_writer = await served.open()
        idle_writer.write(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
        await idle.readline()
        await async_wait_until(lambda: site.calls)
        assert served.http.busy()
        served.http.drain()
        await idle.read(-1)
        site.calls[0].reply(b"")
        site.calls[0].end(0, "")
        assert b" 200 " in await reader.read(-1)
        assert not served.http.busy()
        for stream in (writer, idle_writer):
            stream.close()

    serve(case)
