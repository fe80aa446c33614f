"""Servers for the console's tests. A test with `store` runs on kvnode's two ports, and on etcd."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvnode import Client
from tests.support.servers.console import WAIT_SECONDS, Console
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node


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
