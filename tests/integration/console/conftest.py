"""Servers for the console's tests. A test with `store` runs on kvnode's two ports and on etcd."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from kvnode import Client
from tests.support.servers.console import WAIT_SECONDS, Console, chromium
from tests.support.servers.etcd import Etcd, require
from tests.support.servers.node import Node

if TYPE_CHECKING:  # `make test` does not install it
    from playwright.sync_api import Browser, Page

SLOW_STORES = "native", "etcd@3.5", "etcd@3.6"


@pytest.fixture(
    scope="module",
    params=[
        "grpc",
        "etcd",
        *(pytest.param(name, marks=pytest.mark.slow(seconds=200)) for name in SLOW_STORES),
    ],
)
def url(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    arguments = tmp_path_factory.mktemp("store") / "data", "--bcrypt-cost=4"
    if request.param.startswith("etcd"):
        require(request.param)
        server = Etcd(*arguments, release=request.param)
    else:
        server = Node(*arguments)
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


@pytest.fixture
def on_etcd(request: pytest.FixtureRequest) -> bool:
    return request.node.callspec.params["url"].startswith("etcd")


@pytest.fixture(scope="package")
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
