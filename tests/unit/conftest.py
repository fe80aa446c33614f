"""Keeps servers out of the unit tests, so that `make check` stays quick."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from tests.support.servers.process import Server


@pytest.fixture(scope="module", autouse=True)
def no_servers() -> Iterator[None]:
    refusal = AssertionError("a test that starts a server belongs in tests/integration")
    with patch.object(Server, "begin", side_effect=refusal):
        yield
