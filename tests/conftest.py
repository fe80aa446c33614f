"""Schedules tests across cores, sets timeouts for long tests, and adds server logs to failures.

`make test` runs five pytest-xdist workers on two cores. Tests with real processes mostly wait, so
three workers run most of them, one folder each. The other workers run the CPU-bound tests at a
lower priority, heaviest first.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Generator

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadScopeScheduling

from kvnode._core.shared.connection_errors import rate_limit
from tests.support.node import Node
from tests.support.process import recent_output

Node.quick = True
# A background job inherits an ignored SIGINT, and would pass that on to the commands under test.
signal.signal(signal.SIGINT, signal.default_int_handler)

PROCESSES = {      # folder: unit of work
    "cluster": "clusters", "node": "nodes", "faults": "faults", "client": "faults"}
HEAVY = frozenset({"tests/tools/test_lint.py", "tests/sim/test_simulation.py"})
BUILDS_ETCD = "tests/differential/test_differential.py"   # unless it is already built
NICE = 10
LONG_SECONDS = 60     # expected duration of a long test, unless its mark gives one
TIMEOUT_FACTOR = 10         # a test times out after this multiple of its duration


@pytest.fixture(autouse=True)
def fresh_log_limit() -> None:
    """Keeps the errors of earlier tests from hiding this test's log lines."""
    rate_limit.counts.clear()


def scope(nodeid: str) -> str:
    """Returns the unit of work that a test belongs to."""
    file = nodeid.partition("::")[0]
    if file in HEAVY:
        return nodeid
    return PROCESSES.get(file.split("/")[1], file)


def rank(unit: str) -> int:
    """Sorts long units first, so that no worker is left running alone at the end."""
    if unit in PROCESSES.values():
        return 0
    return 1 if unit == BUILDS_ETCD else 2 if "::" in unit else 3


class Scheduler(LoadScopeScheduling):
    """Schedules each folder of process tests, each heavy test and each other file as one unit."""

    def _split_scope(self, nodeid: str) -> str:
        return scope(nodeid)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> Scheduler:
    """Returns a scheduler that preserves the order of the tests."""
    config.option.loadscopereorder = False
    return Scheduler(config, log)


def seconds_of(item: pytest.Item) -> float:
    """Returns a long test's expected duration on an idle machine, or 0 for other tests.

    The duration comes from its mark, such as `@pytest.mark.slow(seconds=200)`.
    """
    mark = item.get_closest_marker("slow") or item.get_closest_marker("clients")
    return float(mark.kwargs.get("seconds", LONG_SECONDS)) if mark else 0.0


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Orders the units of work and sets the timeouts of long tests."""
    items.sort(key=lambda item: rank(scope(item.nodeid)))
    for item in items:
        if (seconds := seconds_of(item)) and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(TIMEOUT_FACTOR * seconds))


def pytest_runtest_logstart(nodeid: str) -> None:
    """Lowers the priority of a worker that runs CPU-bound tests. It gets no process tests later."""
    if "PYTEST_XDIST_WORKER" in os.environ and scope(nodeid) not in PROCESSES.values():
        os.setpriority(os.PRIO_PROCESS, 0, NICE)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the last lines of each server's log to a failure report."""
    report = yield
    if report.failed:
        report.sections += recent_output()
    return report
