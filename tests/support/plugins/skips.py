"""A pytest plugin that ends a run with what was skipped, and how to get it.

With --no-skips, a skipped test fails. CI uses that for the tests that it picks by name.
"""

import shutil
from collections import Counter
from collections.abc import Generator

import pytest


def need_programs(*names: str) -> None:
    """Skips the test unless these programs are on PATH."""
    if missing := [name for name in names if not shutil.which(name)]:
        pytest.skip(f"needs {', '.join(missing)}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail each test that is skipped")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    is_expected_failure = hasattr(report, "wasxfail")
    if report.skipped and not is_expected_failure and item.config.getoption("no_skips"):
        report.outcome = "failed"
        report.longrepr = f"--no-skips does not allow skipping this test: {_reason(report)}"
    return report


def _reason(report: pytest.TestReport) -> str:
    _file, _line, message = report.longrepr
    return message.removeprefix("Skipped: ")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = Counter(_reason(report) for report in skipped)
    if reasons:
        terminalreporter.section("skipped tests")
        for reason, count in reasons.most_common():
            terminalreporter.line(f"{count:5}  {reason}")
        terminalreporter.line(
            "`sudo sh tools/test_packages.sh` installs the programs that Debian "
            "has. ARGS=-rs lists the tests."
        )
