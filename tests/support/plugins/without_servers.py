"""The pytest plugin of `make check`. It leaves out each test that needs a server.

A test is left out at the moment when it, or one of its fixtures, starts a `Server`. So only a test
that starts a node in another way needs the mark `starts_server`.
"""

from __future__ import annotations

import pytest

from tests.support.servers.process import Server

REASON = "needs a server"


def pytest_configure() -> None:
    Server.begin = lambda _: pytest.skip(REASON)


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("starts_server"):
        item.add_marker(pytest.mark.skip(REASON))


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    """Counts these tests apart from those that are skipped because a program is missing."""
    if report.skipped and REASON in str(report.longrepr):
        return "left to make test", "", REASON
    return None
