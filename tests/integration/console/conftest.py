"""Servers for the console's tests. A test with `store` runs on kvnode's two ports, and on etcd."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from kvnode import Client
from tests.support.servers.console import WAIT_SECONDS, Console, chromium
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node

if TYPE_CHECKING:  # `make test` does not install it
    from playwright.sync_api import Browser, Page


@pytest.fixture(
    scope="module",
    params=["grpc", "etcd", pytest.param("native", marks=pytest.mark.slow(seconds=15))],
)
def url(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    if request.param == "etcd" and find("etcd") is None:
        pytest.skip(why_missing())
    kind = Etcd if request.param == "etcd" else Node
    server = kind(tmp_path_factory.mktemp("store") / "data", "--bcrypt-cost=4")
    with server:
        yield server.endpoint if request.param == "native" else f"http://{server.address}"
    if isinstance(server, Node):
        server.fsck()


@pytest.fixture(scope="module")
def console(url: str) -> Iterator[Console]:
    with Console(url) as console:
        yield console


@pytest.fixture
def store(url: str) -> Iterator[Client]:
    """A client of a store without keys."""
    with Client(url, WAIT_SECONDS) as client:
        client.delete("", prefix=True)
        yield client


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """A page on which a script error, a broken policy or an alert() fails the test."""
    faults: list[object] = []
    with browser.new_context(viewport={"width": 1280, "height": 760}) as context:
        context.set_default_timeout(1000 * WAIT_SECONDS)
        page = context.new_page()
        page.on("pageerror", lambda error: faults.append(error.stack))
        page.on(
            "console",
            lambda line: (
                line.type != "error"
                or line.text.startswith("Failed to load resource")
                or faults.append(line.text)
            ),
        )
        page.on(
            "dialog",
            lambda dialog: (
                dialog.type == "alert" and faults.append(dialog.message),
                dialog.dismiss(),
            ),
        )
        yield page
    assert not faults
