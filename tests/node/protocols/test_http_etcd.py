"""Sends the same HTTP/1.1 requests to kvnode and etcd 3.7 and compares the responses.

The comparison covers the status, the headers in HEADERS and the body. JSON bodies are compared
without server-specific fields, and other bodies byte for byte. The last section sends raw bytes to
check that both servers agree on where a request ends.
"""

import base64
import http.client
import itertools
import json
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest

import kvnode
from kvnode.proto import rpc_pb2 as pb
from tests.node.protocols.http_comparison import HEADERS, Answer, body_of, plain, wait_for_version
from tests.support.clients.h2_client import Client
from tests.support.servers import etcd
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[int]]:
    """The ports of kvnode and, if there is one, etcd. The module's tests share the servers."""
    folder: Path = tmp_path_factory.mktemp("http")
    with ExitStack() as stack:
        started = [stack.enter_context(kind(folder / kind.name)) for kind in etcd.server_kinds()]
        wait_for_version(lambda: ask(started[-1].port, "GET", "/version")[2])
        yield [server.port for server in started]
    started[0].fsck()


def ask(
    port: int,
    method: str,
    target: str,
    body: bytes | None = None,
    headers: dict[str, str] | None = None,
) -> Answer:
    """Sends one request on a new connection."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    try:
        connection.request(method, target, body, headers or {})
        response = connection.getresponse()
        kept = {n: v for n in HEADERS if (v := response.headers.get(n)) is not None}
        return response.status, kept, response.read()
    finally:
        connection.close()


def same(
    servers: list[int], method: str, target: str, body: str | None = None, **headers: str
) -> None:
    """Asserts that both servers give the same response."""
    etcd.require("etcd")
    raw = None if body is None else body.encode()
    ours, theirs = (ask(port, method, target, raw, headers) for port in servers)
    details = f"{method} {target} {body}\n{ours}\n{theirs}"
    assert ours[0] == theirs[0], details
    assert ours[1] == theirs[1], details
    assert body_of(ours) == body_of(theirs), details


@pytest.mark.parametrize("method", ["GET", "POST", "HEAD", "PUT", "OPTIONS"])
@pytest.mark.parametrize(
    "target",
    [
        "/health", "/health?serializable=true", "/health?exclude=NOSPACE", "/version", "/livez",
        "/livez?verbose", "/livez/serializable_read", "/livez/serializable_read?verbose",
        "/livez/nope", "/livez/", "/readyz", "/readyz?exclude=nope", "/readyz/data_corruption",
        "/readyz/serializable_read", "/readyz/linearizable_read?verbose", "/readyz/non_learner",
        "/readyz?exclude=serializable_read&exclude=linearizable_read&exclude=non_learner&verbose",
        "/nope", "/", "/v2/keys", "/v3", "/v3/", "/v3/nope", "/v3/kv/put/", "//health", "/a/../b",
        "/v3//kv/put", "/health/", "/v3/kv/lease/grant", "/v3/kv/rangestream",
    ],
)  # fmt: skip
def test_pages(servers: list[int], method: str, target: str) -> None:
    same(servers, method, target)


def test_readyz_lists_the_same_checks(servers: list[int]) -> None:
    etcd.require("etcd")
    ours, theirs = (ask(port, "GET", "/readyz?verbose") for port in servers)
    assert ours[:2] == theirs[:2]
    # etcd iterates over a Go map, so its order varies.
    assert sorted(ours[2].splitlines()) == sorted(theirs[2].splitlines())


def test_json_api_matches_etcd(servers: list[int]) -> None:
    """Runs the same writes, reads, transactions, compactions and lease calls on both servers."""
    for path, body in (
        ("kv/put", '{"key":"Zm9v","value":"YmFy"}'),
        ("kv/put", '{"key":"Zm9v","value":"YmF6","prev_kv":true}'),
        ("kv/put", '{"key":"_-8","value":"/+8"}'),
        ("kv/put", '{"key":"Zg","unknown":[1,{"a":2}]} rest'),
        ("kv/put", '{"key":"Zm9v","lease":"123"}'),
        ("kv/put", '{"key":"Zm9v","lease":1e2}'),
        ("kv/put", '{"key":"Zm9v","ignore_value":true,"prevKv":true}'),
        ("kv/put", '{"key":"Zm9v","value":"YQ==","ignore_value":true}'),
        ("kv/range", '{"key":"Zm9v"}'),
        ("kv/range", '{"key":"AA==","range_end":"AA=="}'),
        ("kv/range", '{"key":"AA==","rangeEnd":"AA==","limit":"1","sort_order":"DESCEND"}'),
        ("kv/range", '{"key":"AA==","range_end":"AA==","sort_order":2,"sort_target":"VALUE"}'),
        ("kv/range", '{"key":"AA==","range_end":"AA==","sort_order":"nope"}'),
        ("kv/range", '{"key":"AA==","range_end":"AA==","sort_order":77}'),
        ("kv/range", '{"key":"AA==","range_end":"AA==","count_only":true}'),
        ("kv/range", '{"key":"AA==","range_end":"AA==","keys_only":true}'),
        ("kv/range", '{"key":"Zm9v","revision":"2"}'),
        ("kv/range", '{"key":"Zm9v","revision":"100"}'),
        ("kv/range", '{"key":"bm9uZQ=="}'),
        ("kv/range", "{}"),
        ("kv/range", ""),
        ("kv/txn", '{"compare":[{"result":"EQUAL","target":"VERSION","key":"Zm9v","version":"3"}],'
         '"success":[{"request_put":{"key":"YQ==","value":"YQ=="}},'
         '{"requestRange":{"key":"YQ=="}}],"failure":[{"request_range":{"key":"Zm9v"}},'
         '{"request_delete_range":{"key":"YQ=="}}]}'),
        ("kv/txn", '{"success":[{"request_put":{"key":"YQ==","value":"YQ==","prev_kv":true}},'
         '{"request_txn":{"success":[{"request_range":{"key":"YQ=="}}]}},'
         '{"request_delete_range":{"key":"Zg==","prev_kv":true}}]}'),
        ("kv/txn", '{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"YQ=="}}]}'),
        ("kv/txn", '{"success":[{"request_put":{},"requestRange":{}}]}'),
        ("kv/txn", "{}"),
        ("kv/deleterange", '{"key":"YQ==","prev_kv":true}'),
        ("kv/deleterange", '{"key":"YQ=="}'),
        ("kv/compaction", '{"revision":"3"}'),
        ("kv/compaction", '{"revision":"3"}'),
        ("kv/compaction", '{"revision":"300"}'),
        ("kv/compaction", '{"revision":"4","physical":true}'),
        ("kv/range", '{"key":"Zm9v","revision":2}'),
        ("lease/grant", '{"TTL":"100","ID":"77"}'),
        ("lease/grant", '{"TTL":100,"ID":77}'),
        ("lease/grant", '{"TTL":"9000000001","ID":"78"}'),
        ("lease/grant", '{"ttl":"100","ID":"79"}'),
        ("kv/put", '{"key":"bGVhc2Vk","value":"YQ==","lease":"77"}'),
        ("kv/range", '{"key":"bGVhc2Vk"}'),
        ("lease/revoke", '{"ID":"77"}'),
        ("kv/lease/revoke", '{"ID":"77"}'),
        ("kv/range", '{"key":"bGVhc2Vk"}'),
        ("maintenance/alarm", "{}"),
        ("maintenance/defragment", "{}"),
        ("auth/authenticate", '{"name":"a","password":"b"}'),
    ):  # fmt: skip
        same(servers, "POST", f"/v3/{path}", body)
        if path == "kv/range":
            same(servers, "POST", f"/v3beta/{path}", body)


@pytest.mark.parametrize(
    "body",
    [
        '{"key":"a"}', '{"key":"Zm9v!"}', '{"key":5}', '{"key":true}', '{"key":"Zg="}',
        '{"key":"Z g="}', '{"key":null}', '{"key":"Zm9v","prev_kv":"true"}', "[]", "x", '"a"',
        "null", '{"key":"Zm9v","key":"Zm9v"}', '{"lease":"x"}', '{"lease":1.5}', '{"lease":" 1"}',
        '{"lease":"99999999999999999999"}', '{key:"a"}', "{'key':'a'}", '{"key":"Zm9v",}',
        '{"a":NaN}', '{"key":"Zm9v"', " ", "5", '{"value":{}}', '{"key":[]}', '{"a":[1 2]}',
        '{"a" 1}', "{]", '{"prev_kv":1}', '{"lease":true}', '{"lease":{}}', '{"a":1.', '{"a":1.}',
        '{"a":1e+}', '{"a":-x}', '{"a":01}', '{"a":trux}', '{"a":tx', r'{"a":"\u00',
        '{"a":"\n"}', '{"a":"b" "c"}', '{"a":-Infinity}',
    ],
)  # fmt: skip
def test_invalid_put_bodies(servers: list[int], body: str) -> None:
    same(servers, "POST", "/v3/kv/put", body)


def test_methods_and_timeouts(servers: list[int]) -> None:
    for method in ("GET", "PUT", "DELETE", "HEAD", "OPTIONS"):
        same(servers, method, "/v3/kv/put", "{}" if method == "PUT" else None)
    same(servers, "POST", "/v3/kv/range", '{"key":"Zm9v"}', **{"Grpc-Timeout": "x"})
    same(servers, "POST", "/v3/kv/range", '{"key":"Zm9v"}', **{"Grpc-Timeout": "1n"})
    same(servers, "POST", "/v3/kv/range", '{"key":"Zm9v"}', Accept="text/html")
    same(servers, "GET", "/version", Origin="http://elsewhere")


def lines(port: int, target: str, body: str, count: int) -> tuple[int, dict[str, str], list[Any]]:
    """Returns the status, the headers and the first `count` lines of a streamed response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    try:
        connection.request("POST", target, body.encode())
        response = connection.getresponse()
        kept = {n: v for n in HEADERS if (v := response.headers.get(n)) is not None}
        assert response.headers.get("transfer-encoding") == "chunked"
        return response.status, kept, [plain(json.loads(response.readline())) for _ in range(count)]
    finally:
        connection.close()


def test_watches(servers: list[int]) -> None:
    for body in (
        '{"key":"dzE=","value":"YQ=="}',
        '{"key":"dzE=","value":"Yg=="}',
        '{"key":"dzI="}',
    ):
        same(servers, "POST", "/v3/kv/put", body)
    same(servers, "POST", "/v3/kv/deleterange", '{"key":"dzE="}')
    revision = json.loads(ask(servers[0], "POST", "/v3/kv/range", b'{"key":"dzI="}')[2])
    first = int(revision["kvs"][0]["mod_revision"]) - 2
    for body, count in (
        (f'{{"create_request":{{"key":"dzE=","start_revision":"{first}"}}}}', 2),
        (
            f'{{"create_request":{{"key":"dw==","range_end":"eA==","start_revision":{first},'
            '"prev_kv":true,"watch_id":"7"}}',
            2,
        ),
        (
            f'{{"create_request":{{"key":"dzE=","start_revision":"{first}","filters":["NOPUT"]}}}}',
            2,
        ),
        ('{"create_request":{"key":"dzE=","start_revision":"1"}}', 2),
        ('{"create_request":{"key":"dzE="}}{"create_request":{"key":"dzI=","watch_id":9}}', 2),
    ):
        ours, theirs = (lines(port, "/v3/watch", body, count) for port in servers)
        assert ours == theirs, body


def test_keep_alives_in_one_request(servers: list[int]) -> None:
    same(servers, "POST", "/v3/lease/grant", '{"TTL":"60","ID":"500"}')
    same(servers, "POST", "/v3/lease/keepalive", '{"ID":"500"}')
    same(servers, "POST", "/v3/lease/keepalive", '{"ID":"500"}{"ID":501}')
    same(servers, "POST", "/v3/lease/keepalive", '{"ID":"500"} x')
    same(servers, "POST", "/v3/lease/keepalive", "")


@pytest.mark.parametrize("body", ["{x", '{"ID":1', "[]", "x"])
def test_an_invalid_first_message_of_a_stream(servers: list[int], body: str) -> None:
    """For a keep-alive, etcd sends an empty 200, which looks like a renewal."""
    same(servers, "POST", "/v3/maintenance/snapshot", body)
    same(servers, "POST", "/v3/election/observe", body)
    for path in "/v3/lease/keepalive", "/v3/watch":
        assert ask(servers[0], "POST", path, body.encode(), {})[0] == 400


def test_http2_without_tls_has_only_grpc(servers: list[int]) -> None:
    """With TLS, HTTP/2 also serves plain HTTP requests. See test_http2_etcd."""
    for port in servers:
        client = Client(port)
        assert client.ask("GET", "/version").headers[":status"] == "415"
        body = b'{"key":"Zm9v"}'
        answer = client.ask("POST", "/v3/kv/range", body, content_type="application/json")
        assert answer.headers[":status"] == "415"


def test_separate_urls_for_http(tmp_path: Path) -> None:
    """With --listen-client-http-urls, the client ports serve only gRPC."""
    body = b'{"key":"Zm9v","value":"YmFy"}'
    for make in etcd.server_kinds():
        (port,) = free_ports(1)
        flag = f"--listen-client-http-urls=http://127.0.0.1:{port}"
        server = make(tmp_path / make.name, flag)
        with server:
            assert ask(port, "GET", "/health")[0] == ask(port, "GET", "/metrics")[0] == 200
            assert ask(port, "POST", "/v3/kv/put", body)[0] == 200
            for tried_port, served in ((server.port, True), (port, False)):
                with grpc.insecure_channel(f"127.0.0.1:{tried_port}") as channel:
                    read = channel.unary_unary("/etcdserverpb.KV/Range")
                    asked = pb.RangeRequest(key=b"foo").SerializeToString()
                    if served:
                        answer = read(asked, timeout=20, wait_for_ready=True)
                        assert pb.RangeResponse.FromString(answer).kvs[0].value == b"bar"
                    else:
                        with pytest.raises(grpc.RpcError):
                            read(asked, timeout=20)
            details = exchange(server.port, b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
            assert b" 200 " not in details


def test_members_page_has_the_format_of_etcds_peer_port(servers: list[int]) -> None:
    status, headers, raw = ask(servers[0], "GET", "/members")
    assert (status, headers["content-type"]) == (200, "application/json")
    (member,) = json.loads(raw)
    assert set(member) == {"id", "peerURLs", "name", "clientURLs"}
    assert ask(servers[0], "POST", "/members")[0] == 405


def test_members_page_needs_a_login_once_authentication_is_on(tmp_path: Path) -> None:
    with Node(tmp_path) as node, kvnode.Client(node.endpoint) as client:
        client.user_add("root", "a password")
        client.role_add("root")
        client.user_grant_role("root", "root")
        client.user_add("ann", "her password")
        _, _, members = ask(node.port, "GET", "/members")
        client.auth_enable()
        token = client.authenticate("ann", "her password").token
        answers = [
            ask(node.port, "GET", "/members", headers=headers)
            for headers in ({"Authorization": token}, {"Authorization": "wrong"}, {})
        ]
    assert [(status, body) for status, _, body in answers] == [
        (200, members),
        (401, b"etcdserver: invalid auth token\n"),
        (400, b"etcdserver: user name is empty\n"),
    ]


def test_debug_vars_have_the_same_names_as_in_etcd(servers: list[int]) -> None:
    etcd.require("etcd")
    ours, theirs = (ask(port, "GET", "/debug/vars") for port in servers)
    assert ours[:2] == theirs[:2]
    mine, other = json.loads(ours[2]), json.loads(theirs[2])
    assert set(mine) == set(other)
    assert set(mine["raft.status"]) == set(other["raft.status"])
    assert mine["raft.status"]["raftState"] == other["raft.status"]["raftState"]


# --- request framing ------------------------------------------------------------------------------

AFTER = (
    b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n"
    b"GET /version HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
)
"""Sent after each request. The number of responses shows whether the connection stayed open and
whether the server mistook a body for a request. The last request closes the connection."""
CHUNKED = "Transfer-Encoding: chunked"


def exchange(port: int, raw: bytes, single: bool = False, half_close: bool = False) -> bytes:
    """Sends `raw`, one byte at a time if `single`, and reads until the server closes."""
    with socket.create_connection(("127.0.0.1", port), timeout=20) as wire:
        wire.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        got = b""
        try:
            for part in (raw[i : i + 1] for i in range(len(raw))) if single else (raw,):
                wire.sendall(part)
            if half_close:
                wire.shutdown(socket.SHUT_WR)
        except ConnectionError:
            pass  # The server has closed, but its earlier responses can still be read.
        try:
            while part := wire.recv(1 << 16):
                got += part
        except ConnectionResetError:
            pass
        return got


def answers(raw: bytes) -> list[str]:
    """Returns the status and the Connection header of each response in `raw`."""
    found = []
    for head in re.split(rb"HTTP/1\.(?=[01] \d{3} )", raw)[1:]:
        status, *lines = head.partition(b"\r\n\r\n")[0].decode().lower().split("\r\n")
        named = [line for line in lines if line.startswith("connection:")]
        found.append(" ".join([status.split()[1], *named]))
    return found


def put_body(key: str) -> bytes:
    encoded = base64.b64encode(key.encode()).decode()
    return f'{{"key":"{encoded}","value":"{encoded}"}}'.encode()


def stored(port: int, prefix: str) -> set[str]:
    """Returns the keys under a prefix that ends with a slash."""
    first, end = (base64.b64encode(key.encode()).decode() for key in (prefix, prefix[:-1] + "0"))
    asked = json.dumps({"key": first, "range_end": end, "keys_only": True}).encode()
    kvs = json.loads(ask(port, "POST", "/v3/kv/range", asked)[2]).get("kvs", [])
    return {base64.b64decode(kv["key"]).decode() for kv in kvs}


def in_chunks(body: bytes) -> bytes:
    return b"%x\r\n%s\r\n%X\r\n%s\r\n0\r\n\r\n" % (5, body[:5], len(body) - 5, body[5:])


def framed(
    version: str, upgrade: str, connection: str, coding: str, length: str, prefix: str
) -> tuple[str, bytes]:
    """Builds a put with these headers. Returns its key, which lists them, and the raw request."""
    key = f"{prefix}{version} {upgrade} {connection} {coding} {length}"
    body = put_body(key)
    lengths = length.replace("N", str(len(body))).replace("M", str(len(body) - 3))
    lines = [f"POST /v3/kv/put HTTP/{version}", "Host: x", upgrade, connection]
    lines += [*coding.split("|"), *lengths.split("|")]
    head = "\r\n".join([*filter(None, lines), "", ""]).encode()
    return key, head + (in_chunks(body) if "chunked" in coding else body)


LENGTHS = (
    "",
    "Content-Length: N",
    "Content-Length: N|Content-Length: N",
    "Content-Length: N|Content-Length: M",
    "Content-Length: M",
    "Content-Length: +N",
    "Content-Length:",
)
CODINGS = ("", CHUNKED, f"{CHUNKED}|{CHUNKED}", "Transfer-Encoding: gzip, chunked")
CONNECTIONS = (
    "",
    "Connection: close",
    "Connection: keep-alive",
    "Connection: Upgrade, HTTP2-Settings",
    "Connection: close, keep-alive",
)
UPGRADES = ("", "Upgrade: h2c", "Upgrade: websocket")


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("single", [False, True], ids=["whole", "byte by byte"])
@pytest.mark.parametrize("version", ["1.0", "1.1"])
def test_framing_headers_match_etcd(servers: list[int], version: str, single: bool) -> None:
    """Tries every combination. Only the h2c upgrade requests are also sent byte by byte."""
    etcd.require("etcd")
    prefix = f"end{single:d}/"
    upgrades, connections = (UPGRADES[1:2], CONNECTIONS[3:4]) if single else (UPGRADES, CONNECTIONS)
    statuses: dict[str, list[list[str]]] = {}
    for parts in itertools.product(upgrades, connections, CODINGS, LENGTHS):
        key, raw = framed(version, *parts, prefix)
        statuses[key] = [answers(exchange(port, raw + AFTER, single)) for port in servers]
    ours, theirs = (stored(port, prefix) for port in servers)
    for key, (mine, other) in statuses.items():
        if version == "1.0" and "Transfer-Encoding" in key:
            # etcd ignores Transfer-Encoding in HTTP/1.0. That allows request smuggling behind a
            # proxy that honors it.
            assert mine[0][:3] in ("400", "501") and len(mine) == 1 and key not in ours, key
        else:
            assert mine == other and (key in ours) == (key in theirs), (key, mine, other)
    assert any(version in key for key in ours), "no request succeeded"


@pytest.mark.parametrize("single", [False, True], ids=["whole", "byte by byte"])
def test_chunked_encoding_and_expect_header(servers: list[int], single: bool) -> None:
    """Covers edge cases of both, and GET and HEAD requests with and without a body."""
    heads = {
        "expects": "Expect: 100-continue\r\nContent-Length: %d",
        "expects in 1.0": "Expect: 100-continue\r\nContent-Length: %d",
        "expects else": "Expect: miracles\r\nContent-Length: %d",
        "expects nothing": "Expect:\r\nContent-Length: %d",
        "folded": "Transfer-Encoding:\r\n chunked",
        "quoted": 'Transfer-Encoding: "chunked"',
        "space before the colon": "Transfer-Encoding : chunked",
        "control character": "Transfer-Encoding: \x0bchunked",
        "underscore": "Transfer_Encoding: chunked\r\nContent-Length: %d",
        "body of no length": "Accept: *",
    }
    chunks = {
        "extension": b"%x;a=b\r\n%s\r\n0;c\r\n\r\n",
        "hexadecimal": b"0x%x\r\n%s\r\n0\r\n\r\n",
        "sign": b"+%x\r\n%s\r\n0\r\n\r\n",
        "zeros": b"000%x\r\n%s\r\n000\r\n\r\n",
        "spaces": b"%x  \r\n%s\r\n0\r\n\r\n",
        "no return": b"%x\n%s\r\n0\r\n\r\n",
        "trailers": b"%x\r\n%s\r\n0\r\nContent-Length: 5\r\n\r\n",
    }
    prefix = f"more{single:d}/"
    cases: dict[str, bytes] = {}
    for name, head in heads.items():
        body = put_body(prefix + name)
        text = head % len(body) if "%d" in head else head
        version = "1.0" if "1.0" in name else "1.1"
        start = f"POST /v3/kv/put HTTP/{version}\r\nHost: x\r\n{text}\r\n\r\n".encode()
        cases[prefix + name] = start + (in_chunks(body) if "Length" not in head else body)
    for name, form in chunks.items():
        body = put_body(prefix + name)
        start = f"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\n{CHUNKED}\r\n\r\n".encode()
        cases[prefix + name] = start + form % (len(body), body)
    nothing = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\n\r\n"
    cases[nothing] = nothing.encode()
    for method, path in itertools.product(("GET", "HEAD"), ("version", "metrics", "nope", "v3/x")):
        for version, rest in itertools.product(("1.0", "1.1"), ("", "Content-Length: 3\r\n")):
            body = "abc" if rest else ""
            text = f"{method} /{path} HTTP/{version}\r\nHost: x\r\n{rest}\r\n{body}"
            cases[text] = text.encode()
    statuses = {
        name: [answers(exchange(port, raw + AFTER, single)) for port in servers]
        for name, raw in cases.items()
    }
    if etcd.find("etcd"):
        ours, theirs = (stored(port, prefix) for port in servers)
        for name, (mine, other) in statuses.items():
            assert mine == other and (name in ours) == (name in theirs), (name, mine, other)
    assert statuses[f"{prefix}expects"][0] == ["100", "200", "200", "200 connection: close"]


def test_truncated_body_is_an_error(servers: list[int]) -> None:
    body = put_body("never")
    for announced in (
        "Content-Length: 2\r\n\r\n",
        f"Content-Length: {len(body)}\r\n\r\n" + body[:-1].decode(),
        f"{CHUNKED}\r\n\r\n",
        f"{CHUNKED}\r\n\r\n2\r\n{{}}"[:-1],
        "Connection: Upgrade\r\nUpgrade: h2c\r\nContent-Length: 2\r\n\r\n",
    ):
        for path in ("kv/put", "kv/txn", "kv/range", "maintenance/status"):
            raw = f"POST /v3/{path} HTTP/1.1\r\nHost: x\r\n{announced}".encode()
            for port in servers:
                (status,) = answers(exchange(port, raw, half_close=True))
                assert status.startswith("400"), (raw, port, status)


def post_and_half_close(port: int, path: str, body: str) -> bytes:
    head = f"POST /v3/{path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
    return exchange(port, (head + body).encode(), half_close=True)


def test_keep_alives_are_answered_after_a_half_close(servers: list[int]) -> None:
    """etcd either answers them, or cancels them with an error."""
    lease = json.loads(ask(servers[0], "POST", "/v3/lease/grant", b'{"TTL": 60}')[2])["ID"]
    raw = post_and_half_close(servers[0], "lease/keepalive", json.dumps({"ID": lease}) * 3)
    assert answers(raw) == ["200"]
    assert raw.count(b'"TTL":"60"') == 3


def test_a_stream_that_a_half_close_cancels_ends_with_an_error(servers: list[int]) -> None:
    for port in servers:
        raw = post_and_half_close(port, "watch", '{"create_request": {"key": "YQ=="}}')
        assert b'{"error":{"code":1,' in raw.replace(b" ", b""), (port, raw)
    raw = post_and_half_close(servers[0], "maintenance/snapshot", "{}")
    assert b'{"error":{"code":1,"message":"context canceled"}}' in raw
