"""Compares HTTP/2 over TLS with etcd 3.7. gRPC and plain HTTP share the client port.

Responses are compared as in test_http_etcd. Both servers must also work behind Go's reverse proxy.
"""

import json
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import h2.errors
import pytest

from kvnode.proto import rpc_pb2 as pb
from tests.node.protocols.http_comparison import HEADERS, body_of, plain, wait_for_version
from tests.support.clients.h2_client import Answer, Client, message
from tests.support.plugins.skips import need_programs
from tests.support.servers import etcd
from tests.support.servers.authority import client_context
from tests.support.servers.etcd import Etcd
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports

BIG = 5


class Servers(NamedTuple):
    """The ports of kvnode and etcd, and the certificate that they share."""

    ports: list[int]
    cert: Path
    key: Path

    def clients(self) -> Iterator[Client]:
        """Yields a new connection to each server."""
        for port in self.ports:
            yield Client(port, self.cert)


def enable_tls(server: Node | Etcd, cert: Path, key: Path) -> None:
    """Enables TLS on the server's client port."""
    plain_url = f"http://127.0.0.1:{server.port}"
    server.argv[:] = [word.replace(plain_url, f"https://127.0.0.1:{server.port}")
                      for word in server.argv]  # fmt: skip
    server.argv += ["--cert-file", str(cert), "--key-file", str(key)]


def certificate(folder: Path) -> tuple[Path, Path]:
    """Creates a self-signed certificate for localhost and returns it with its key."""
    need_programs("openssl")
    cert, key = folder / "cert.pem", folder / "key.pem"
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1",
         "-nodes", "-days", "2", "-subj", "/CN=localhost", "-addext",
         "subjectAltName=DNS:localhost,IP:127.0.0.1", "-keyout", key, "-out", cert],
        check=True, capture_output=True,
    )  # fmt: skip
    return cert, key


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    """kvnode and, if there is one, etcd. They start empty, and the module's tests share them."""
    folder = tmp_path_factory.mktemp("http2")
    cert, key = certificate(folder)
    started = [kind(folder / kind.name) for kind in etcd.server_kinds()]
    with ExitStack() as stack:
        for server in started:
            enable_tls(server, cert, key)
            stack.enter_context(server)
        client = Client(started[-1].port, cert)
        wait_for_version(lambda: bytes(client.ask("GET", "/version").data))
        yield Servers([server.port for server in started], cert, key)
    started[0].fsck()


def comparable(answer: Answer) -> tuple[int, dict[str, str], Any]:
    """Returns the parts of a response that must be equal on both servers."""
    assert answer.reset in (None, h2.errors.ErrorCodes.NO_ERROR) and answer.trailers == {}
    # With TLS, etcd's gateway forwards headers from the HTTP server that handles its own calls.
    names = set(HEADERS) - {"grpc-metadata-content-type"}
    headers = {name: value for name in names if (value := answer.headers.get(name)) is not None}
    status = int(answer.headers[":status"])
    return status, headers, body_of((status, headers, bytes(answer.data)))


def same(
    servers: Servers, method: str, target: str, body: str | None = None, **headers: str
) -> tuple[int, dict[str, str], Any]:
    """Asserts that both servers give the same response, and returns it."""
    etcd.require("etcd")
    ours, theirs = (
        comparable(client.ask(method, target, None if body is None else body.encode(), **headers))
        for client in servers.clients()
    )
    assert ours == theirs, f"{method} {target} {body}\n{ours}\n{theirs}"
    return ours


@pytest.mark.parametrize("method", ["GET", "POST", "HEAD", "OPTIONS"])
def test_pages(servers: Servers, method: str) -> None:
    for target in (
        "/health",
        "/version",
        "/livez",
        "/readyz?exclude=nope",
        "/nope",
        "/v3/nope",
        "//health?a=b",
        "/v3/kv/range",
    ):
        same(servers, method, target)


def test_json_calls(servers: Servers) -> None:
    for path, body in (
        ("kv/put", '{"key":"Zm9v","value":"YmFy"}'),
        ("kv/txn", '{"success":[{"request_put":{"key":"YQ==","value":"YQ=="}}]}'),
        ("kv/range", '{"key":"AA==","range_end":"AA=="}'),
        ("kv/range", ""),
        ("kv/range", "x"),
        ("kv/range", '{"key":"Zm9v","revision":"100"}'),
        ("lease/keepalive", '{"ID":"500"}{"ID":501}'),
    ):
        same(servers, "POST", f"/v3/{path}", body, content_type="application/json")
    same(servers, "POST", "/v3/kv/range", '{"key":"Zm9v"}', grpc_timeout="1n")
    same(servers, "POST", "/v3/kv/put", json.dumps({"key": "eA==", "value": "YWFh" * 700_000}))


def test_a_body_that_is_much_too_large(servers: Servers) -> None:
    for client in servers.clients():
        answer = client.ask("POST", "/v3/kv/put", b'{"key":"' + b"A" * (16 << 20) + b'"}')
        assert answer.headers[":status"] in ("413", "429")
        assert json.loads(answer.data)["code"] == 8
        assert client.ask("GET", "/version").headers[":status"] == "200"


@pytest.mark.parametrize("path", ["/v3/kv/range", "/v3/lease/keepalive"])
def test_expect_100_continue(servers: Servers, path: str) -> None:
    for client in servers.clients():
        stream = client.open(path, ("expect", "100-continue"), content_type="application/json")
        answer = client.answers[stream]
        client.until(lambda answer: answer.interim_statuses, answer)
        client.send(stream, b'{"key":"AA==","ID":"1"}', end=True)
        client.until(lambda answer: answer.ended, answer)
        assert (answer.interim_statuses, answer.headers[":status"]) == (["100"], "200")
        assert b'"header"' in answer.data


@pytest.mark.parametrize(("size", "is_wanted"), [(4 << 20, True), ((4 << 20) + 1, False)])
def test_a_body_above_the_limit_is_not_asked_for(
    servers: Servers, size: int, is_wanted: bool
) -> None:
    client = next(servers.clients())
    headers = ("expect", "100-continue"), ("content-length", str(size))
    answer = client.answers[client.open("/v3/kv/put", *headers, content_type="application/json")]
    client.until(lambda answer: answer.interim_statuses or answer.headers, answer)
    expected = (["100"], None) if is_wanted else ([], "413")
    assert (answer.interim_statuses, answer.headers.get(":status")) == expected


def test_grpc_and_json_share_a_connection(servers: Servers) -> None:
    put = pb.PutRequest(key=b"shared", value=b"v" * 1000)
    for client in servers.clients():
        call = client.open("/etcdserverpb.KV/Put")
        client.send(call, message(put.SerializeToString()), end=True)
        answer = client.answers[call]
        client.until(lambda answer: answer.ended, answer)
        assert (answer.headers[":status"], answer.status) == ("200", 0)
        revision = pb.PutResponse.FromString(answer.messages[0]).header.revision
        got = json.loads(client.ask("POST", "/v3/kv/range", b'{"key":"c2hhcmVk"}').data)
        assert int(got["kvs"][0]["mod_revision"]) == revision
        bad = client.ask("POST", "/etcdserverpb.KV/Put", b"", content_type="application/grpc-web")
        assert bad.headers[":status"] == "415"


def watchers(client: Client) -> float:
    """Returns the number of watchers on the server."""
    text = client.ask("GET", "/metrics").data.decode()
    return float(text.partition("\netcd_debugging_mvcc_watcher_total ")[2].partition("\n")[0])


def test_watch_streams_until_it_is_cancelled(servers: Servers) -> None:
    received = []
    for client in servers.clients():
        watch = client.open("/v3/watch", content_type="", te="")
        client.send(watch, b'{"create_request":{"key":"dw=="}}')
        answer = client.answers[watch]
        client.until(lambda answer: answer.data.count(b"\n") == 1, answer)
        for value in ("YQ==", "Yg=="):
            client.ask("POST", "/v3/kv/put", json.dumps({"key": "dw==", "value": value}).encode())
        client.until(lambda answer: answer.data.count(b"\n") == 3, answer)
        assert watchers(client) == 1 and not answer.ended
        received.append([plain(json.loads(line)) for line in answer.data.splitlines()])
        client.client.reset_stream(watch)
        while watchers(client):
            pass
    assert [line["result"].get("events") for line in received[0]] == [
        line["result"].get("events") for line in received[-1]
    ]


def test_large_response_to_a_slow_reader(servers: Servers) -> None:
    values = []
    for client in servers.clients():
        for n in range(BIG):
            key = b64encode(b"big0%02d" % n).decode()
            body = json.dumps({"key": key, "value": "YWFh" * 300_000})
            assert client.ask("POST", "/v3/kv/put", body.encode()).headers[":status"] == "200"
        client.ack_data = False
        stream = client.open("/v3/kv/range", content_type="", te="")
        client.send(stream, b'{"key":"YmlnMA==","range_end":"YmlnMQ=="}', end=True)
        answer = client.answers[stream]
        client.until(lambda answer: len(answer.data) > 50_000, answer)
        other = Client(client.sock.getpeername()[1], servers.cert)
        assert other.ask("GET", "/version").ended
        client.ack_data = True
        client.client.acknowledge_received_data(len(answer.data), stream)
        client.until(lambda answer: answer.ended, answer)
        values.append([kv["value"] for kv in json.loads(answer.data)["kvs"]])
    assert values[0] == values[-1] and len(values[0]) == BIG


@pytest.mark.slow(seconds=20)
def test_behind_a_go_reverse_proxy(servers: Servers) -> None:
    program = etcd.require("reverseproxy")
    for port in servers.ports:
        with subprocess.Popen(
            [program, "-to", f"https://127.0.0.1:{port}", "-cert", servers.cert, "-key",
             servers.key], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        ) as proxy:  # fmt: skip
            assert proxy.stdout is not None and proxy.stdin is not None
            front = int(proxy.stdout.readline())
            check_proxy(front, servers.cert)
            proxy.stdin.close()


def check_proxy(port: int, cert: Path) -> None:
    """Checks unary calls, a watch stream and HTTP pages through a proxy."""
    credentials = grpc.ssl_channel_credentials(cert.read_bytes())
    with grpc.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
        put = channel.unary_unary("/etcdserverpb.KV/Put", pb.PutRequest.SerializeToString,
                                  pb.PutResponse.FromString)  # fmt: skip
        watch = channel.stream_stream("/etcdserverpb.Watch/Watch",
                                      pb.WatchRequest.SerializeToString,
                                      pb.WatchResponse.FromString)  # fmt: skip
        create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"proxied"))
        events = watch(iter([create]), timeout=20)
        assert next(events).created
        revision = put(pb.PutRequest(key=b"proxied", value=b"1"), timeout=20).header.revision
        assert next(events).events[0].kv.mod_revision == revision
        events.cancel()
        with pytest.raises(grpc.RpcError) as caught:
            put(pb.PutRequest(key=b""), timeout=20)
        assert caught.value.details() == "etcdserver: key is not provided"
    client = Client(port, cert)
    assert b"etcdserver" in client.ask("GET", "/version").data
    got = json.loads(client.ask("POST", "/v3/kv/range", b'{"key":"cHJveGllZA=="}').data)
    assert int(got["kvs"][0]["mod_revision"]) == revision


@pytest.mark.slow(seconds=20)
def test_separate_urls_for_http_and_metrics(tmp_path: Path) -> None:
    """The separate listeners use TLS, and the client port then serves only gRPC."""
    if etcd.find("etcd") is None:
        pytest.skip(etcd.why_missing())
    cert, key = certificate(tmp_path)
    trust = client_context(cert)
    for make in (Node, Etcd):
        http, metrics = free_ports(2)
        server = make(
            tmp_path / make.name,
            f"--listen-client-http-urls=https://127.0.0.1:{http}",
            f"--listen-metrics-urls=https://127.0.0.1:{metrics}",
        )
        enable_tls(server, cert, key)
        with server:
            for port, path, wanted in (
                (http, "/health", 200),
                (http, "/v3/kv/range", 501),
                (metrics, "/metrics", 200),
                (metrics, "/v3/kv/range", 404),
            ):
                connection = HTTPSConnection("localhost", port, timeout=20, context=trust)
                connection.request("GET", path)
                assert connection.getresponse().status == wanted, (make.name, port, path)
                connection.close()
            client = Client(server.port, cert)
            answer = client.ask("GET", "/health")
            assert answer.headers.get(":status") != "200", make.name
