"""The CI tools: a failed test is retried once, and a slice of slow tests meets its deadline."""

from __future__ import annotations

import math
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.paths import ROOT
from tools import slow_slice

FLAKY = '''
import pathlib, pytest

@pytest.mark.parametrize("name", ["a", "b"])
def test(name):
    seen = pathlib.Path(name)
    first = not seen.exists()
    seen.touch()
    assert not first
'''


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


def test_a_test_that_passes_on_retry_is_flaky_and_fails_the_run(tmp_path: Path) -> None:
    done = run(tmp_path, FLAKY, "-p", "tools.again", "-n", "1")
    assert done.returncode == 1, done.stdout
    named = ["test_it.py::test[a]", "test_it.py::test[b]"]
    assert [f"FLAKY {name}" for name in named] == [
        line for line in done.stdout.splitlines() if line.startswith("FLAKY")]


def test_a_test_that_fails_twice_fails_the_run(tmp_path: Path) -> None:
    done = run(tmp_path, "def test(): assert False", "-p", "tools.again")
    assert done.returncode == 1 and done.stdout.count("1 failed in") == 2, done.stdout
    assert "FLAKY" not in done.stdout


def test_a_slice_ends_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """A test starts only if there is time for it to fail and be retried."""
    now, started = 0.0, []
    monkeypatch.setattr(slow_slice, "time", SimpleNamespace(monotonic=lambda: now))
    session = SimpleNamespace(testsfailed=0)

    class LongTest:
        """The part of a pytest item that the slice uses."""

        def __init__(self, stated: float, takes: float = 0.0) -> None:
            self.stated, self.takes, self.limit, self.nodeid = stated, takes, 0.0, f"test_{stated}"
            self.config = SimpleNamespace(hook=self)

        def get_closest_marker(self, name: str) -> pytest.Mark:
            return pytest.mark.slow(seconds=self.stated).mark

        def add_marker(self, mark: pytest.MarkDecorator, append: bool) -> None:
            self.limit = mark.args[0]

        def pytest_runtest_protocol(self, item: LongTest, nextitem: None) -> None:
            nonlocal now
            started.append((self.stated, self.limit))
            now += min(self.takes, self.limit)
            session.testsfailed += self.takes > self.limit

    session.items = [
        LongTest(51), LongTest(10, takes=20),
        LongTest(21),   # would take 42 s at the pace of the previous test
        LongTest(10, takes=math.inf), LongTest(1),
    ]
    one = slow_slice.Slice("12345678", deadline=100)
    one.pytest_runtestloop(session)
    assert started == [(10, 90), (10, 60)] and one.left_out == 3
    assert now == 80, "20 seconds must remain to retry the failed test"
