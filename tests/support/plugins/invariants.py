"""A pytest plugin that fails a test if it, or a node, violates a checked invariant."""

import os
import tempfile
from collections.abc import Iterator
from typing import IO

import pytest

from tests.support.checkers import invariants


@pytest.fixture(scope="session")
def violations_file() -> Iterator[IO[str]]:
    with tempfile.NamedTemporaryFile("r") as file:
        os.environ[invariants.FILE_VARIABLE] = file.name
        invariants.enable_under_pytest()
        yield file
        assert not file.read(), "a fixture has violated invariants after the last test"


@pytest.fixture(autouse=True)
def no_violations(violations_file: IO[str]) -> Iterator[None]:
    yield
    if violations := violations_file.read().splitlines():
        pytest.fail(invariants.describe(violations), pytrace=False)
