"""Hand-written scenarios that random faults rarely produce. They run under `cluster`'s checks.

Each scenario is a script (see `scripts`) that depends on one rule of Raft. Breaking the rule leads
to two leaders in a term, two entries at an index, or a stale read.
"""

import pytest

from tests.unit.raft.scenarios import SCENARIOS, play


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name: str) -> None:
    play(SCENARIOS[name])
