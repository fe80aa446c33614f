"""Checks that CoreDNS's etcd plugin resolves names from kvnode as it does from etcd."""

import json
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.proto import rpc_pb2 as pb
from tests.ecosystem import programs
from tests.ecosystem.suite import Result, add_result, need
from tests.ecosystem.targets import Target
from tests.support.clients.commands import in_background
from tests.support.clients.dns_client import NXDOMAIN, SRV, TXT, A, ask
from tests.support.clients.watch_stream import Kv, dial
from tests.support.servers.process import free_ports

ANSWER_SECONDS_MAX = 30.0
RECORDS = {
    "/skydns/test/node/web/x1": {"host": "10.0.0.1", "port": 8080, "ttl": 60},
    "/skydns/test/node/web/x2": {"host": "10.0.0.2", "port": 8081, "ttl": 60},
    "/skydns/test/node/note": {"text": "first", "ttl": 60},
}


@pytest.fixture
def dns(server: Target, tmp_path: Path) -> Iterator[int]:
    """Starts CoreDNS with the server as its backend and yields its port."""
    program = need(programs.go, "coredns", ".")
    (port,) = free_ports(1)
    (tmp_path / "Corefile").write_text(
        f".:{port} {{\n bind 127.0.0.1\n etcd test {{\n  path /skydns\n"
        f"  endpoint {server.urls.replace(',', ' ')}\n }}\n errors\n}}\n"
    )
    process = subprocess.Popen(
        [str(program), "-conf", str(tmp_path / "Corefile")],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        yield port
    finally:
        process.kill()
        process.wait()


def expect_answer(dns: int, name: str, kind: int, expected: tuple[int, list[str]]) -> None:
    found, deadline = None, time.monotonic() + ANSWER_SECONDS_MAX
    while time.monotonic() < deadline:
        try:
            found = ask(dns, name, kind)
        except OSError as error:
            found = error  # it isn't up yet
        if found == expected:
            return
        time.sleep(0.05)
    raise AssertionError(f"{name} of type {kind}: {found}, expected {expected}")


def test_names(server: Target, dns: int) -> None:
    begun, kv = time.monotonic(), Kv(channel := dial(server.members[0].address))
    for key, record in RECORDS.items():
        kv.put(key.encode(), json.dumps(record).encode())

    expect = partial(expect_answer, dns)
    expect("x1.web.node.test", A, (0, ["10.0.0.1"]))
    expect("web.node.test", A, (0, ["10.0.0.1", "10.0.0.2"]))
    expect("web.node.test", SRV, (0, ["x1.web.node.test:8080", "x2.web.node.test:8081"]))
    expect("note.node.test", TXT, (0, ["first"]))
    expect("nobody.node.test", A, (NXDOMAIN, []))
    assert kv.delete_call(pb.DeleteRangeRequest(key=b"/skydns/test/node/web/x2")).deleted == 1
    expect("web.node.test", A, (0, ["10.0.0.1"]))
    expect("x2.web.node.test", A, (NXDOMAIN, []))
    channel.close()
    add_result(Result("coredns 1.15.0", server.name, ok=7, seconds=time.monotonic() - begun))


def test_registered_services(server: Target, dns: int) -> None:
    expect = partial(expect_answer, dns, "api.shop.test")
    with Client(server.urls, timeout=60) as client:
        with (
            client.register("api", "10.0.0.1:80", dns="API.shop.test."),
            in_background(server.urls, "register api 10.0.0.2:81 --dns api.shop.test") as command,
        ):
            expect(A, (0, ["10.0.0.1", "10.0.0.2"]))
            expect(SRV, (0, ["10-0-0-1-80.api.shop.test:80", "10-0-0-2-81.api.shop.test:81"]))
            command.stop()
            expect(A, (0, ["10.0.0.1"]))
        expect(A, (NXDOMAIN, []))
