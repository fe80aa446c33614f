"""A pytest plugin that ends a run with what was skipped, and how to get it."""

from __future__ import annotations

import shutil
from collections import Counter

import pytest


def need_programs(*names: str) -> None:
    """Skips the test unless these programs are on PATH."""
    if missing := [name for name in names if not shutil.which(name)]:
        pytest.skip(f"needs {', '.join(missing)}")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped)
    if reasons:
        terminalreporter.section("skipped tests")
        for reason, count in reasons.most_common():
            terminalreporter.line(f"{count:5}  {reason}")
        terminalreporter.line(
            "`sudo sh tools/test_packages.sh` installs the programs that Debian "
            "has. ARGS=-rs lists the tests."
        )
