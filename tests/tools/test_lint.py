"""Runs the quick structure and style checks of `make lint`.

mypy and cython-lint are left out because they take a sixth as long as the whole test suite.
`.ci/run` runs them before the tests, through `make lint`.
"""

from __future__ import annotations

import pytest

from tools.checks import CHECKS


@pytest.mark.parametrize("name", sorted(CHECKS.keys() - {"mypy", "cython-lint"}))
def test_check_passes(name: str) -> None:
    found = CHECKS[name]()
    assert not found, "\n".join(found)
