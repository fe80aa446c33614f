"""A pytest plugin that retries each failed test once, on its own, and prints how to repeat it.

    make test-full ARGS="-p tools.again"

The run fails either way. The retry shows what kind of bug it is: a test that now passes is reported
as FLAKY, so it depends on chance, timing or other tests.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

RETRIES_MAX = 3
SETTINGS = ("KVNODE_SEED", "KVNODE_TEST_GATEWAYS")

_failed: dict[str, None] = {}  # ordered set of test names


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Records the failed tests of all workers."""
    if report.failed:
        _failed[report.nodeid] = None


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> Iterator[None]:
    """Retries failed tests after pytest has printed its summary and all workers have exited."""
    yield
    if hasattr(session.config, "workerinput"):
        return
    for name in list(_failed)[:RETRIES_MAX]:
        print(f"\nretrying on its own: {name}", flush=True)
        if passes(name, session.config.rootpath):
            print(f"FLAKY {name}", flush=True)
    env = "".join(f"{name}={os.environ[name]} " for name in SETTINGS if name in os.environ)
    for name in _failed:
        print(f"Repeat it with: {env}.venv/bin/python -m pytest {shlex.quote(name)}", flush=True)


def passes(name: str, folder: Path) -> bool:
    """Runs one test in a separate process and returns whether it passed."""
    return subprocess.run([sys.executable, "-m", "pytest", name], cwd=folder).returncode == 0
