"""`client.register` and `kvnode register`. tests/ecosystem has the programs that read the entry."""

import asyncio
import json
import os
import re
import signal
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from kvnode import Client
from kvnode.client.recipes.health_checks import HealthCheck
from kvnode.client.recipes.lease import AsyncLease
from tests.integration.pipeline.store import StoreUnderTest
from tests.support.clients.commands import in_background
from tests.support.clients.styles import Target
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

ADDRESS = "10.0.0.1:80"
KEY = f"web/{ADDRESS}"


def lease_of(store: StoreUnderTest) -> int:
    found = store.client.get(KEY)
    return found.lease if found else 0


def test_the_entry_exists_while_the_check_passes(store: StoreUnderTest) -> None:
    healthy = threading.Event()
    with store.client.register(
        "web", "[fd00::1]:80", check=healthy.is_set, interval=0.02, ttl=600, dns="web.example"
    ) as entry:
        assert not entry.registered and not store.raw()
        healthy.set()
        wait_until(lambda: entry.registered, "it is registered")
        assert list(store.contents()) == ["/skydns/example/web/fd00--1--80", "web/[fd00::1]:80"]
        assert json.loads(store.contents()[entry.key]) == {
            "Op": 0,
            "Addr": "[fd00::1]:80",
            "host": "fd00::1",
            "port": 80,
            "ttl": 600,
        }
        healthy.clear()
        wait_until(lambda: not store.raw(), "it is removed")
        healthy.set()
        wait_until(store.raw, "it is back")
    assert not entry.registered and not store.raw()


@pytest.mark.smoke
def test_the_entry_returns_but_a_lock_does_not(store: StoreUnderTest) -> None:
    lock = store.client.lock("job", ttl=600)
    lock.acquire()
    with store.client.register("web", ADDRESS, interval=0.02, ttl=600):
        store.client.revoke(store.client.get(lock.key).lease)
        for remove in (store.client.revoke, lambda _: store.client.delete(KEY)):
            remove(lease_of(store))
            wait_until(lambda: lease_of(store), "it is back")
        assert list(store.contents()) == [KEY]
    lock.close()


def test_a_key_without_a_lease_is_no_successor(store: StoreUnderTest) -> None:
    with store.client.register("web", ADDRESS, interval=0.02, ttl=600):
        store.client.put(KEY, store.contents()[KEY])  # as an import of an export does
        wait_until(lambda: lease_of(store), "it has a lease again")
    assert not store.raw()


def test_its_own_earlier_lease_is_no_successor(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    healthy = [True]
    with store.client.register(
        "web", ADDRESS, check=lambda: healthy[0], interval=0.02, ttl=600
    ) as entry:
        first = lease_of(store)
        monkeypatch.setattr(AsyncLease, "_revoke", AsyncMock())  # as in an outage
        healthy[0] = False
        wait_until(lambda: not entry.registered, "the check has failed")
        healthy[0] = True
        wait_until(lambda: entry.registered, "it is back")
        assert lease_of(store) not in (0, first)


def test_an_old_instance_leaves_its_successor_alone(store: StoreUnderTest) -> None:
    def check() -> bool:
        checks.append(healthy)
        return healthy

    checks, healthy = [], True
    register = partial(store.client.register, "web", ADDRESS, ttl=600, dns="web.example")
    with register(check=check, interval=0.02) as old, register(interval=600):
        before = store.client.range("", prefix=True).kvs
        wait_until(lambda: not old.registered, "the old one notices")
        for healthy in (False, True):  # noqa: B007
            checks.clear()
            wait_until(lambda: len(checks) > 2, "the old one has acted on its check")
        old.close()
        assert store.client.range("", prefix=True).kvs == before != []


@pytest.mark.parametrize(
    "words",
    [
        "web 10.0.0.1",
        "web ::1:80",
        "web 0.0.0.0:80",
        "web [::]:80",
        "web a:65536",
        "web a/b:1",
        "/ a:1",
        "web a:1 --dns a/b",
        "web a:1 --check ''",
        "web a:1 --every 0s",
    ],
)
def test_bad_arguments(store: StoreUnderTest, words: str) -> None:
    store.refused(f"register {words}", 128)


@pytest.mark.smoke
def test_the_kinds_of_checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def failure(check: object, seconds: float = 60) -> str:
        return asyncio.run(HealthCheck(check, seconds).run())

    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    handler = partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    with HTTPServer(("127.0.0.1", 0), handler) as site:
        url = f"http://127.0.0.1:{site.server_port}/"
        (tmp_path / "moved").mkdir()
        for path, expected in (
            ("", ""),
            ("missing", "the check failed: HTTP Error 404"),
            ("moved", "the check failed: HTTP Error 301: Moved Permanently"),
        ):
            threading.Thread(target=site.handle_request).start()
            assert failure(url + path).partition(": File")[0] == expected
        assert re.search("did not end|timed out", failure(url, 0.02))
    assert "refused" in failure(url)
    assert failure("true") == failure(partial(asyncio.sleep, 0, True)) == ""
    assert failure("echo ill; false") == "the check exited with status 1: ill"
    assert "did not end" in failure("sleep 600", 0.02)
    assert failure(lambda: asyncio.sleep(0, False)) == "the check returned False"
    assert failure(lambda: 1 / 0) == "the check failed: division by zero"


def test_a_hanging_function_fails_and_is_not_called_again() -> None:
    async def run() -> None:
        check = HealthCheck(lambda: calls.append(1) or release.wait(), 0.01)
        for _ in range(3):
            assert "did not end" in await check.run()

    calls, release = [], threading.Event()
    asyncio.run(run())
    release.set()
    assert len(calls) <= 1


@pytest.mark.slow(seconds=20)
def test_the_entry_returns_after_an_outage(store: StoreUnderTest, target: Target) -> None:
    (port,) = free_ports(1)
    with (
        Client(f"{target.scheme}://127.0.0.1:{port}", timeout=2) as client,
        client.register("web", ADDRESS, ttl=2, interval=0.1) as entry,
    ):
        assert not entry.registered
        for _ in range(2):
            with TcpProxy(target.port, port=port):
                wait_until(lambda: entry.registered and lease_of(store), "it is registered")
            wait_until(lambda: not lease_of(store), "the lease has expired")
            wait_until(lambda: not entry.registered, "it knows")


@pytest.mark.slow(seconds=10)
def test_closing_does_not_wait_out_a_long_outage(store: StoreUnderTest, target: Target) -> None:
    (port,) = free_ports(1)
    with Client(f"{target.scheme}://127.0.0.1:{port}", timeout=3600) as client:
        with TcpProxy(target.port, port=port):
            entry = client.register("web", ADDRESS, ttl=2, interval=3600)
        wait_until(lambda: not entry.registered, "it knows")
        entry.close()


@pytest.mark.slow(seconds=10)
def test_sigterm_removes_the_entry_during_a_check(store: StoreUnderTest) -> None:
    check = "if test -e hang; then touch hanging; sleep 600; fi"
    with in_background(
        store.url, f"register web {ADDRESS} --ttl 600 --every 50ms --timeout 10m --check '{check}'"
    ) as command:
        command.wait_line("is registered")
        os.kill(command.pid, signal.SIGHUP)  # it goes on
        Path("hang").touch()
        wait_until(Path("hanging").exists, "the check hangs")
        assert lease_of(store)
    assert not lease_of(store)
