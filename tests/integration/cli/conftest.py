"""A node for the tests of commands."""

from collections.abc import Iterator

import pytest

from tests.support.servers.node import Node
from tests.unit.cli.conftest import bare  # noqa: F401 (a fixture)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("node")) as started:
        yield started
