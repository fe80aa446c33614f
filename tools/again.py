"""A pytest plugin for CI that retries each failed test once, on its own.

    make test ARGS="-p tools.again"

A test that passes on retry is reported as FLAKY and does not fail the run. The run fails if a retry
fails or if more than `FLAKY_MAX` tests need one. CI invokes pytest several times, so the flaky
tests of all invocations are recorded in the file named by FLAKY_TESTS.
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

FLAKY_MAX = 3

deadline = math.inf   # monotonic time at which a running retry is treated as failed

_failed: dict[str, None] = {}   # ordered set of test names


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Records the failed tests of all workers."""
    if report.failed:
        _failed[report.nodeid] = None


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> Iterator[None]:
    """Retries failed tests after pytest has printed its summary and all workers have exited."""
    yield
    if hasattr(session.config, "workerinput") or not _failed:
        return
    failed = session.exitstatus == pytest.ExitCode.TESTS_FAILED
    if failed and passes_again(list(_failed), session.config.rootpath):
        session.exitstatus = pytest.ExitCode.OK


def passes_again(names: list[str], folder: Path) -> bool:
    """Retries each test. Returns whether all passed without exceeding FLAKY_MAX."""
    counted = Path(os.environ.get("FLAKY_TESTS", os.devnull))
    flaky = counted.read_text().splitlines()
    if len(flaky) + len(names) > FLAKY_MAX:
        print(f"{len(flaky) + len(names)} tests failed so far; at most {FLAKY_MAX} are retried")
        return False
    for name in names:
        print(f"\nretrying on its own: {name}", flush=True)
        if not passes(name, folder):
            return False
        print(f"FLAKY {name}", flush=True)
        with counted.open("a") as file:
            file.write(f"{name}\n")
    return True


def passes(name: str, folder: Path) -> bool:
    """Runs one test in a separate process and returns whether it passed."""
    left = None if deadline == math.inf else deadline - time.monotonic()
    try:
        done = subprocess.run([sys.executable, "-m", "pytest", name], cwd=folder, timeout=left)
    except subprocess.TimeoutExpired:
        print(f"no time is left for {name}")
        return False
    return done.returncode == 0
