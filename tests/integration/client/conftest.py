"""One node for the tests of the Python client. Each test starts with an empty store."""

from collections.abc import Iterator

import pytest

from kvnode import Client
from tests.support.servers.node import Node


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("node"), "--bcrypt-cost=4") as started:
        yield started


@pytest.fixture(params=["http", "tcp"])
def url(request: pytest.FixtureRequest, node: Node) -> str:
    return node.endpoint if request.param == "tcp" else f"http://{node.address}"


@pytest.fixture
def client(url: str) -> Iterator[Client]:
    with Client(url, timeout=60) as connected:
        connected.delete("", prefix=True)
        yield connected
