"""How the tests share the machine's cores, and what a failed one says of its servers.

Role: `make test` runs five workers of pytest-xdist on two cores. The tests of real processes often
wait: three workers run most of them, each one after another. The others compute in what those
leave, at a lower priority, heavy tests first. A report of a failure ends with the last lines of
each server. Long tests say how long they take.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Generator

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadScopeScheduling

from tests.support.node import Node
from tests.support.process import last_words

Node.quick = True
# A background job inherits an ignored SIGINT, and would pass that on to the commands under test.
signal.signal(signal.SIGINT, signal.default_int_handler)

PROCESSES = {"cluster": "clusters", "node": "nodes", "faults": "faults"}   # folder: unit of work
BUILDS_ETCD = "tests/differential/test_differential.py"   # if it is not there yet
HEAVY = frozenset({"tests/unit/test_lint.py", "tests/sim/test_simulation.py"})
NICE = 10
LONG_SECONDS = 60     # what a long test takes at most, unless its mark says otherwise
PATIENCE = 10         # it fails when it takes so many times longer


def scope(nodeid: str) -> str:
    """The unit of work that a test belongs to."""
    file = nodeid.partition("::")[0]
    if file in HEAVY:
        return nodeid
    return PROCESSES.get(file.split("/")[1], file)


def rank(unit: str) -> int:
    """What takes long begins early, or one worker would go on alone at the end."""
    if unit in PROCESSES.values():
        return 0
    return 1 if unit == BUILDS_ETCD else 2 if "::" in unit else 3


class Rooms(LoadScopeScheduling):
    """Units of work: the tests of real processes, each heavy test, and each other file."""

    def _split_scope(self, nodeid: str) -> str:
        return scope(nodeid)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> Rooms:
    """The scheduler that xdist asks for. It keeps the order of the tests."""
    config.option.loadscopereorder = False
    return Rooms(config, log)


def seconds_of(item: pytest.Item) -> float:
    """How long a long test takes on a quiet machine, 0 for the others: what its mark says, as in
    `@pytest.mark.slow(seconds=200)`."""
    mark = item.get_closest_marker("slow") or item.get_closest_marker("clients")
    return float(mark.kwargs.get("seconds", LONG_SECONDS)) if mark else 0.0


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The order of units, and the time limits of long tests."""
    items.sort(key=lambda item: rank(scope(item.nodeid)))
    for item in items:
        if (seconds := seconds_of(item)) and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(PATIENCE * seconds))


def pytest_runtest_logstart(nodeid: str) -> None:
    """A worker that computes stands back; it gets no tests of processes later."""
    if "PYTEST_XDIST_WORKER" in os.environ and scope(nodeid) not in PROCESSES.values():
        os.setpriority(os.PRIO_PROCESS, 0, NICE)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds what the servers said last."""
    report = yield
    if report.failed:
        report.sections += last_words()
    return report
