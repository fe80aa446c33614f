"""Follows docs/guides/service-discovery.md. The real programs validate the keys."""

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.ecosystem import programs
from tests.ecosystem.suite import need
from tests.integration.pipeline.store import StoreUnderTest
from tests.support.clients.dns_client import SRV, A, ask
from tests.support.servers.node import ROOT
from tests.support.servers.process import free_ports
from tests.support.servers.programs import program
from tests.support.waiting import wait_until

WAIT_SECONDS = 60
pytestmark = pytest.mark.parametrize("store", ["grpc", "etcd"], indirect=True)


@contextmanager
def running(*words: object) -> Iterator[None]:
    with subprocess.Popen([*map(str, words)]) as process:
        try:
            yield
        finally:
            process.kill()


def edit(path: str, old: str, new: str) -> None:
    Path(path).write_text(Path(path).read_text().replace(old, new))


@pytest.mark.slow(seconds=30)
def test_traefik(store: StoreUnderTest) -> None:
    """One Traefik reads both the files and the store, and must get the same from them."""

    def seen(provider: str) -> dict:
        with urlopen(f"http://127.0.0.1:{api}/api/rawdata", timeout=WAIT_SECONDS) as response:
            data = json.loads(response.read().replace(f"@{provider}".encode(), b"@"))
        return {
            kind: {
                name: settings for name, settings in data.get(kind, {}).items() if name[-1] == "@"
            }
            for kind in ("routers", "services", "middlewares")
        }

    def expect(port: int) -> None:
        wait_until(lambda: f":{port}" in str(seen("file")), retry_on=OSError)
        files = seen("file")
        assert files["routers"]["shop@"]["status"] == "enabled" and len(files["middlewares"]) == 14
        assert "tls" in files["routers"]["shop@"]
        wait_until(lambda: seen("etcd") == files, retry_on=OSError)

    shutil.copytree(ROOT / "examples/traefik", "traefik")
    many = {"service": "shop", "rule": "Host(`a`)", "middlewares": [*"abcdefghijkl"]}
    Path("traefik/order.yml").write_text(
        json.dumps(
            {
                "http": {
                    "routers": {"many": many},
                    "middlewares": {name: {"compress": {}} for name in many["middlewares"]},
                }
            }
        )
    )
    shutil.copytree("traefik", "files", ignore=shutil.ignore_patterns(".kvnode.yml"))
    command = "import traefik --prefix traefik/ --prune"
    store.run(command)
    api, web = free_ports(2)
    with running(
        program("traefik"),
        "--api.insecure",
        f"--entrypoints.traefik.address=127.0.0.1:{api}",
        f"--entrypoints.web.address=127.0.0.1:{web}",
        "--global.checknewversion=false",
        "--providers.providersthrottleduration=10ms",
        "--providers.file.directory=files",
        f"--providers.etcd.endpoints={store.url.removeprefix('http://')}",
    ):
        expect(8082)
        edit("traefik/shop.yml", "8082", "8083")
        printed = store.run(command)
        edit("files/shop.yml", "8082", "8083")
        expect(8083)
        store.undo(printed)
        edit("files/shop.yml", "8083", "8082")
        expect(8082)


@pytest.mark.slow(seconds=120)
def test_coredns(store: StoreUnderTest) -> None:
    def expect(name: str, kind: int, *answers: str) -> None:
        wait_until(lambda: ask(port, name, kind) == (0, list(answers)), retry_on=OSError)

    coredns = need(programs.go, "coredns", ".")
    shutil.copytree(ROOT / "examples/dns", "dns")
    command = "import dns --prefix /skydns/ --prune"
    store.run(command)
    (port,) = free_ports(1)
    Path("Corefile").write_text(
        f".:{port} {{\n bind 127.0.0.1\n etcd example.com {{\n  endpoint {store.url}\n }}\n}}\n"
    )
    with running(coredns):
        expect("www.example.com", A, "10.0.0.1")
        expect("api.example.com", SRV, "x1.api.example.com:8080", "x2.api.example.com:8080")
        edit("dns/com/example.yml", "10.0.0.1", "10.0.0.9")
        printed = store.run(command)
        expect("www.example.com", A, "10.0.0.9")
        store.undo(printed)
        expect("www.example.com", A, "10.0.0.1")
