"""No request takes much more CPU time than it is charged for."""

from __future__ import annotations

import pytest

from bench import costs


@pytest.mark.slow(seconds=40)
def test_no_case_is_undercharged(capsys: pytest.CaptureFixture[str]) -> None:
    assert costs.main(["--keys", "100000"]) == 0, capsys.readouterr().out
