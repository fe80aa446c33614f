"""Provides the servers for the client tests and prints a table of results after the run.

Each test module gets fresh servers, and every case runs on all of them. See targets.py.
"""

from collections.abc import Iterator

import pytest

from tests.ecosystem.suite import RESULTS
from tests.ecosystem.targets import TARGETS, Target, serve


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.nodeid.startswith("tests/ecosystem/"):
            item.add_marker(pytest.mark.clients)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if RESULTS:
        terminalreporter.section("clients")
        for result in RESULTS:
            terminalreporter.write_line(result.line())


@pytest.fixture(scope="module", params=TARGETS)
def server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Target]:
    """Each target in turn, started for one module of tests."""
    with serve(request.param, tmp_path_factory.mktemp(request.param)) as target:
        yield target
