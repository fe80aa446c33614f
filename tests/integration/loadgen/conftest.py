"""One node for each test module, and `kvnode bench` as a function."""

import shlex
from collections.abc import Callable, Iterator

import pytest

from kvnode import Client
from kvnode.cli.main import run
from tests.support.servers.node import Node


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("node")) as node:
        yield node
    node.fsck()


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(f"http://{node.address}", timeout=60) as client:
        yield client


@pytest.fixture
def bench(capfd: pytest.CaptureFixture[str]) -> Callable[..., str]:
    """Runs a command line, checks its exit status, and returns all that it printed."""

    def bench(line: str, status: int = 0) -> str:
        found = run(["bench", *shlex.split(line)])
        printed = "".join(capfd.readouterr())
        assert found == status, printed
        return printed

    return bench
