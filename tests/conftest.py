"""Schedules tests across cores, sets timeouts for long tests, and adds server logs to failures.

`-n auto` runs five pytest-xdist workers for every two cores, and gives them one file at a time.
Tests with real processes mostly wait, so three of five workers begin with those. The others run the
CPU-bound tests at a lower priority, where they don't delay the processes.
"""

import contextlib
import gc
import importlib
import os
import signal
from collections import Counter
from collections.abc import Generator

import hypothesis
import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadScopeScheduling
from xdist.workermanage import WorkerController

from kvnode._core.shared.connection_errors import rate_limit
from tests.support.paths import ROOT
from tests.support.servers.node import Node
from tests.support.servers.process import recent_output

pytest_plugins = [
    "tests.support.plugins.environment",
    "tests.support.plugins.from_source",
    "tests.support.plugins.invariants",
    "tests.support.plugins.reaper",
    "tests.support.plugins.skips",
    "tests.support.plugins.smoke",
]

Node.quick = True
# A background job inherits an ignored SIGINT, and would pass that on to the commands under test.
signal.signal(signal.SIGINT, signal.default_int_handler)

PROCESSES = tuple(
    f"tests/{folder}/" for folder in ("cluster", "faults", "integration", "leaks", "node", "soak")
)
WORKERS_MAX = 15  # each reserves one of the 25 blocks of ports in support/servers/process
# Each test of these files is a unit of work.
HEAVY = frozenset({"tests/sim/test_simulation.py", "tests/cluster/recovery/test_corrupt_member.py"})
BUILDS_ETCD = "tests/differential/test_differential.py"  # unless it is already built
NICE = 10
LONG_SECONDS = 60  # expected duration of a long test, unless its mark gives one
TIMEOUT_FACTOR = 10  # a long test gets this multiple of its duration, or the usual timeout if more
CASE_SECONDS = 10  # expected duration of a case that `quick_cases` makes slow
CASES_SEEN = pytest.StashKey[Counter[str]]()
DECLARED_SECONDS = pytest.StashKey[dict[str, float]]()


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Makes hypothesis try the same examples in every run, unless KVNODE_SEED selects others."""
    seed = os.environ.get("KVNODE_SEED")
    config.option.hypothesis_seed = seed
    hypothesis.settings.register_profile(
        "kvnode",
        derandomize=seed is None,
        database=None,
        deadline=None,
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
    )
    hypothesis.settings.load_profile("kvnode")


@pytest.fixture(autouse=True)
def fresh_log_limit() -> None:
    """Keeps the errors of earlier tests from hiding this test's log lines."""
    rate_limit.counts.clear()


def scope(nodeid: str) -> str:
    """Returns the unit of work that a test belongs to."""
    file = nodeid.partition("::")[0]
    return nodeid if file in HEAVY else file


class Scheduler(LoadScopeScheduling):
    """Gives each worker its kind of unit first. One that has lowered its priority keeps to it."""

    def __init__(self, config: pytest.Config, log: Producer) -> None:
        super().__init__(config, log)
        self.lowered: set[WorkerController] = set()

    def _split_scope(self, nodeid: str) -> str:
        return scope(nodeid)

    def _assign_work_unit(self, node: WorkerController) -> None:
        lowered = node in self.lowered
        with_processes = not lowered and int(node.gateway.id.removeprefix("gw")) % 5 < 3
        fitting = [unit for unit in self.workqueue if unit.startswith(PROCESSES) == with_processes]
        if lowered and not fitting:
            node.shutdown()
            return
        unit = next(iter(fitting or self.workqueue))
        if not unit.startswith(PROCESSES):
            self.lowered.add(node)
        self.workqueue.move_to_end(unit, last=False)
        super()._assign_work_unit(node)


def pytest_xdist_auto_num_workers() -> int:
    return min(WORKERS_MAX, (5 * len(os.sched_getaffinity(0)) + 1) // 2)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> Scheduler:
    """Returns a scheduler that preserves the order of the tests."""
    config.option.loadscopereorder = False
    return Scheduler(config, log)


def seconds_of(item: pytest.Item) -> float:
    """Returns a long test's expected duration on an idle machine, or 0 for other tests.

    The duration comes from its mark, such as `@pytest.mark.slow(seconds=200)`. If it has several,
    from its parameters for example, the longest counts.
    """
    marks = [*item.iter_markers("slow")] or [*item.iter_markers("clients")]
    return max((float(mark.kwargs.get("seconds", LONG_SECONDS)) for mark in marks), default=0.0)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Applies the mark `quick_cases`, and records the duration of what `make explore` may draw."""
    if quick_cases := item.get_closest_marker("quick_cases"):
        seen = item.parent.stash.setdefault(CASES_SEEN, Counter())
        seen[item.originalname] += 1
        if seen[item.originalname] > quick_cases.args[0]:
            item.add_marker(pytest.mark.slow(seconds=CASE_SECONDS))
    if not item.get_closest_marker("deploy"):
        item.config.stash.setdefault(DECLARED_SECONDS, {})[item.nodeid] = seconds_of(item)


def import_own_share(config: pytest.Config) -> None:
    """Imports a different part of the test files in each worker, which caches their bytecode.

    Otherwise all workers would compile each file at the same moment, in a fresh checkout.
    """
    worker = getattr(config, "workerinput", None)
    if worker and config.args == config.getini("testpaths"):
        pattern = f"{config.args[0]}/**/test_*.py"
        files = sorted(
            path.relative_to(ROOT)
            for path in ROOT.glob(pattern)
            if not config.hook.pytest_ignore_collect(collection_path=path, config=config)
        )
        for file in files[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
            with contextlib.suppress(Exception, pytest.skip.Exception):  # collection reports it
                importlib.import_module(".".join(file.with_suffix("").parts))


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Generator[None, object, object]:
    """Keeps the garbage collector away from the modules and the tests, which stay to the end."""
    gc.disable()
    try:
        import_own_share(session.config)
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def order(items: list[pytest.Item]) -> None:
    """Sorts the heavy units first, so that no worker is left running alone at the end.

    The folders take turns, so that the workers don't all run clusters at the same time.
    """
    ranks: dict[str, int] = {}
    seen: Counter[str] = Counter()
    for unit in dict.fromkeys(scope(item.nodeid) for item in items):
        folder = os.path.dirname(unit.partition("::")[0])
        seen[folder] += 1
        ranks[unit] = -1 if unit == BUILDS_ETCD else 0 if "::" in unit else seen[folder]
    items.sort(key=lambda item: ranks[scope(item.nodeid)])


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Orders the units of work and sets the timeouts of long tests."""
    if "PYTEST_XDIST_WORKER" in os.environ:
        order(items)
    for item in items:
        if (seconds := seconds_of(item)) and not item.get_closest_marker("timeout"):
            usual = float(item.config.getini("timeout"))
            item.add_marker(pytest.mark.timeout(max(usual, TIMEOUT_FACTOR * seconds)))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Lowers the priority of a worker that runs CPU-bound tests. It gets no process tests later."""
    if item.config.getoption("smoke"):
        return  # those tests are short, and the user's other programs would starve them
    if "PYTEST_XDIST_WORKER" in os.environ and not item.nodeid.startswith(PROCESSES):
        os.setpriority(os.PRIO_PROCESS, 0, max(NICE, os.nice(0)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the last lines of each server's log to a failure report."""
    report = yield
    if report.failed:
        report.sections += recent_output()
    return report
