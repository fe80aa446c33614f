"""The CI tools: a failed test is retried once, and a slice of slow tests meets its deadline."""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.conftest import DECLARED_SECONDS, PROCESSES, Scheduler
from tests.support.paths import ROOT
from tools import slow_slice

FLAKY = """
import pathlib, pytest

@pytest.mark.parametrize("name", ["a", "b"])
def test(name):
    seen = pathlib.Path(name)
    first = not seen.exists()
    seen.touch()
    assert not first
"""


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    # Plugins take half of the startup time.
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "xdist.plugin")


def run(folder: Path, tests: str, *words: str) -> subprocess.CompletedProcess[str]:
    """Runs pytest on a project whose only test file contains `tests`."""
    (folder / "test_it.py").write_text(tests)
    command = [sys.executable, "-m", "pytest", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


@pytest.mark.slow(seconds=20)
def test_a_test_that_passes_on_retry_is_flaky_and_fails_the_run(tmp_path: Path) -> None:
    done = run(tmp_path, FLAKY, "-p", "tools.again", "-n", "1")
    assert done.returncode == 1, done.stdout
    named = ["test_it.py::test[a]", "test_it.py::test[b]"]
    assert [f"FLAKY {name}" for name in named] == [
        line for line in done.stdout.splitlines() if line.startswith("FLAKY")
    ]


def test_a_test_that_fails_twice_fails_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVNODE_SEED", "7")
    done = run(tmp_path, "def test(): assert False", "-p", "tools.again")
    assert done.returncode == 1 and done.stdout.count("1 failed in") == 2, done.stdout
    assert "FLAKY" not in done.stdout
    assert "KVNODE_SEED=7 .venv/bin/python -m pytest test_it.py::test\n" in done.stdout


def test_every_slow_test_fits_into_a_slice(pytestconfig: pytest.Config) -> None:
    """It sees all tests that were collected, also those that this run leaves out."""
    assert 2 * slow_slice.SECONDS_MAX < 60 * slow_slice.MINUTES
    declared = pytestconfig.stash[DECLARED_SECONDS]
    too_long = [name for name, seconds in declared.items() if seconds > slow_slice.SECONDS_MAX]
    # This one has to idle for ten minutes, so only the nightly run has time for it.
    idling = "tests/ecosystem/test_long_lived.py::test_idle_time_a_renewal_and_a_rolling_restart"
    assert set(too_long) <= {idling}, "no slice would ever run these tests: split them"


@pytest.mark.parametrize(
    "expected",
    [
        pytest.param(900, marks=pytest.mark.slow(seconds=1)),
        pytest.param(1000, marks=pytest.mark.slow(seconds=100)),
    ],
)
def test_a_slow_test_has_at_least_the_usual_timeout(
    request: pytest.FixtureRequest, expected: int
) -> None:
    assert request.node.get_closest_marker("timeout").args == (expected,)


class Worker:
    """The part of an xdist worker that a scheduler uses."""

    shutting_down = False

    def __init__(self, number: int) -> None:
        self.gateway = SimpleNamespace(id=f"gw{number}")
        self.given: list[int] = []
        self.done = 0

    def send_runtest_some(self, indexes: list[int]) -> None:
        assert not self.shutting_down
        self.given += indexes

    def shutdown(self) -> None:
        self.shutting_down = True


@pytest.mark.parametrize(("nodes", "others"), [(20, 3), (3, 20), (20, 0), (0, 20), (1, 1)])
def test_no_worker_starts_processes_at_a_low_priority(nodes: int, others: int) -> None:
    files = [f"node/{n}.py" for n in range(nodes)] + [f"core/{n}.py" for n in range(others)]
    names = [f"tests/{file}::test_{number}" for file in files for number in range(4)]
    config: Any = SimpleNamespace(
        getvalue=lambda _: ["5*popen"], option=SimpleNamespace(loadscopereorder=False)
    )
    scheduler = Scheduler(config, None)
    workers: list[Any] = [Worker(number) for number in range(5)]
    for worker in workers:
        scheduler.add_node(worker)
        scheduler.add_node_collection(worker, names)
    scheduler.schedule()
    # A worker runs its last test only when it knows that no other will follow.
    while busy := [w for w in workers if w.done < len(w.given) - (not w.shutting_down)]:
        for worker in busy:
            worker.done += 1
            scheduler.mark_test_complete(worker, worker.given[worker.done - 1])
    ran = [[names[index] for index in worker.given[: worker.done]] for worker in workers]
    assert sorted(name for shard_names in ran for name in shard_names) == sorted(names)
    assert sum(map(bool, ran)) >= min(len(files), 3)
    for shard_names in ran:
        with_processes = [name.startswith(PROCESSES) for name in shard_names]
        assert with_processes == sorted(with_processes, reverse=True)


def test_the_shards_contain_every_test_once() -> None:
    names, found = [f"test_{number}" for number in range(50)], []
    for shard in range(12):
        items = [SimpleNamespace(nodeid=name) for name in names]
        slow_slice.Slice("12345678", 0, shard, 12).pytest_collection_modifyitems(items)
        found += [item.nodeid for item in items]
    assert sorted(found) == sorted(names)


def test_a_slice_ends_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """A test starts only if there is time for it to fail and be retried."""
    now, started = 0.0, []
    monkeypatch.setattr(slow_slice, "time", SimpleNamespace(monotonic=lambda: now))
    session = SimpleNamespace(testsfailed=0)

    class LongTest:
        """The part of a pytest item that the slice uses."""

        def __init__(self, stated: float, takes: float = 0.0, fails: bool = False) -> None:
            self.stated, self.takes, self.fails = stated, takes, fails
            self.nodeid = f"test_{stated}"
            self.config = SimpleNamespace(hook=self)

        def iter_markers(self, name: str) -> list[pytest.Mark]:
            return [pytest.mark.slow(seconds=seconds).mark for seconds in (1, self.stated)]

        def pytest_runtest_protocol(self, item: LongTest, nextitem: None) -> None:
            nonlocal now
            started.append(self.stated)
            now += self.takes
            session.testsfailed += self.fails

    session.items = [
        LongTest(51),
        LongTest(10, takes=20),
        LongTest(21),  # would take 42 s at the pace of the previous test
        LongTest(10, takes=60, fails=True),
        LongTest(1),  # the last 20 s are for the retry
    ]
    plugin = slow_slice.Slice("12345678", deadline=100)
    plugin.pytest_runtestloop(session)
    assert started == [10, 10] and plugin.left_out == 3
    session.testsfailed = 0
    with pytest.raises(pytest.exit.Exception, match="no slow test fits"):
        slow_slice.Slice("12345678", deadline=now).pytest_runtestloop(session)
