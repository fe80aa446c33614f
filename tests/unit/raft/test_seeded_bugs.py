"""Injects bugs into Raft to show that the checks catch them.

Each bug is tried against the hand-written scenarios first, and then against random seeds. Any
failure counts: a safety property, a numbered invariant, or a cluster that does not converge.
`pytest -s` prints the scenario or seed that caught each bug, and the check that failed.
"""

from collections.abc import Callable

import pytest

from kvnode.base.errors import KvnodeError
from tests.unit.raft.fault_run import STEPS, FaultRun
from tests.unit.raft.scenarios import SCENARIOS, play
from tests.unit.raft.seeded_bugs import (
    BUGS,
    Patch,
)

SEEDS = 100


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.__name__)
@pytest.mark.from_source
def test_bug_is_caught(bug: Callable[[Patch], None]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        bug(patch)
        for name, lines in SCENARIOS.items():
            try:
                play(lines)
            except (AssertionError, KvnodeError) as error:
                print(f"\n{bug.__name__}: scenario {name}, {type(error).__name__}: {error}")
                return
        for seed in range(SEEDS):
            run = FaultRun(seed)
            try:
                for number in range(STEPS):
                    run.step()
                    if number % 50 == 0:
                        run.cluster.check_logs()
                run.converge()
            except AttributeError, NameError, TypeError:
                raise  # the patch no longer fits the code, which is not a catch
            except Exception as error:
                text = str(error).splitlines()[0] if str(error) else ""
                print(f"\n{bug.__name__}: seed {seed}, {type(error).__name__}: {text[:70]}")
                return
    raise AssertionError(f"{bug.__name__} was not caught in {SEEDS} seeds")
