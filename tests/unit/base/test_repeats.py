"""A lasting fault is logged once a minute."""

import pytest

from kvnode.base.system import repeats
from kvnode.base.system.repeats import REPEAT_US, WARNINGS_MAX, Repeats


def test_a_warning_returns_after_a_minute_even_after_a_flood(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 5
    monkeypatch.setattr(repeats, "monotonic_us", lambda: now)
    warnings = Repeats()
    assert warnings.should_log("host", "expired")
    now += REPEAT_US - 1
    assert not warnings.should_log("host", "expired")
    assert sum(warnings.should_log(host, "expired") for host in range(1000)) == WARNINGS_MAX - 1
    now += 1
    assert warnings.should_log("host", "expired")
