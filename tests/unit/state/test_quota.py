"""Tests that the NOSPACE alarm is raised at the quota and cleared well below it."""

import pytest

from kvnode.base.limits import MIB, QUOTA_CLEAR_PART
from kvnode.state.quota import is_well_below_quota, reaches_quota


@pytest.mark.parametrize(
    ("used", "raises", "clears"),
    [
        (99 * MIB, False, False),
        (100 * MIB, True, False),
        (int(100 * MIB * QUOTA_CLEAR_PART), False, False),
        (int(100 * MIB * QUOTA_CLEAR_PART) - 1, False, True),
        (0, False, True),
    ],
)
def test_quota_raises_at_the_limit_and_clears_well_below(
    used: int, raises: bool, clears: bool
) -> None:
    assert reaches_quota(used, 100 * MIB) is raises
    assert is_well_below_quota(used, 100 * MIB) is clears


def test_no_alarm_without_a_quota() -> None:
    assert not reaches_quota(1 << 60, 0)
    assert is_well_below_quota(0, 0)
