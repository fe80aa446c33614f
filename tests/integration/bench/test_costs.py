"""No request takes much more CPU time than it is charged for."""

import pytest

from bench.costs import units
from bench.costs.__main__ import main as search


@pytest.mark.slow(seconds=40)
def test_no_case_is_undercharged(capsys: pytest.CaptureFixture[str]) -> None:
    assert units.main(["--keys", "100000"]) == 0, capsys.readouterr().out


@pytest.mark.slow(seconds=15)
def test_the_search_passes_and_can_fail(capsys: pytest.CaptureFixture[str]) -> None:
    small = [
        "--scale",
        "0.1",
        "--shapes",
        "large_lease",
        "--kinds",
        "LEASE_KEEP_ALIVE",
        "LEASE_TIME_TO_LIVE",
    ]
    assert search(small) == 0, capsys.readouterr().out
    assert search([*small, "--turn-ms", "1", "--memory-mib", "0"]) == 1
    assert "TOO LONG, TOO LARGE" in capsys.readouterr().out
