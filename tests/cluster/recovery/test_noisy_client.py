"""The outage guide names a noisy client with one command, and slows only it with one more."""

import re
import subprocess
import sys
from collections.abc import Iterator
from itertools import cycle, product
from pathlib import Path

import pytest

from bench.noisy.noises import NOISES, STEPS_BESIDE_BUSY
from bench.noisy.scenario import PROGRAMS, USERS, Round, Scenario, running_scenario
from tests.cluster.recovery.runbook import BLOCKS
from tests.support.paths import ROOT
from tests.support.waiting import SECONDS_MAX, wait_until

FIND, _, LIMIT, _ = BLOCKS["A client overloads the cluster"]
EXAMPLE_ADDRESS = "10.0.3.7"
ROUNDS = list(product(NOISES, USERS))


@pytest.fixture(scope="module")
def scenario(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scenario]:
    with running_scenario(tmp_path_factory.mktemp("cluster")) as scenario:
        yield scenario


def first_address(text: str) -> str:
    return re.findall(r"127\.0\.\d+\.\d+", text)[0]


def follow_the_guide(scenario: Scenario, current: Round, users: str) -> None:
    def is_named() -> bool:
        table = scenario.run(FIND, users)
        print(table)
        return first_address(table) == current.noisy.address

    # The last round stays in the table for a few seconds.
    wait_until(is_named, "the noisy client comes first", pause=1)
    scenario.run(LIMIT.replace(EXAMPLE_ADDRESS, current.noisy.address), users)
    wait_until(current.is_solved, "only the noisy client is slowed", pause=0.1)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(("kind", "users"), ROUNDS)
def test_the_guide(scenario: Scenario, kind: str, users: str) -> None:
    name = PROGRAMS[2 * ROUNDS.index((kind, users)) % 20]  # so each kind meets both protocols
    with scenario.round(users, kind, name) as current:
        follow_the_guide(scenario, current, users)


@pytest.mark.slow(seconds=40)
@pytest.mark.parametrize(("kind", "users"), list(zip(STEPS_BESIDE_BUSY, cycle(USERS))))
def test_the_culprit_comes_first_beside_busy_clients(
    scenario: Scenario, kind: str, users: str
) -> None:
    with scenario.round(users, kind, PROGRAMS[len(kind)], busy=True) as current:
        follow_the_guide(scenario, current, users)


@pytest.mark.slow(seconds=60)
def test_the_exercise_tells_a_wrong_answer_from_the_right_one(tmp_path: Path) -> None:
    def shell(script: str) -> subprocess.CompletedProcess[str]:
        command = "bash", "-ec", script
        return subprocess.run(
            command, cwd=ROOT, text=True, stdout=subprocess.PIPE, timeout=SECONDS_MAX
        )

    def operate(script: str) -> None:
        shell(f". {tmp_path}/env; {script}").check_returncode()

    exercise = f"{sys.executable} -m bench.noisy --folder {tmp_path}"
    try:
        shell(
            f"{exercise} start; {exercise} round --users shared --kind hot-key"
        ).check_returncode()
        operate("kvnode limit set user shop --rate 1")
        wrong = shell(f"{exercise} reveal")
        assert wrong.returncode == 1 and "Slowed: yes" in wrong.stdout

        told = shell(f"{exercise} round --users none --kind large-lists").stdout
        assert "One client is noisy" in told and "127." not in told
        operate(LIMIT.replace(EXAMPLE_ADDRESS, first_address(shell(f"{exercise} reveal").stdout)))
        wait_until(lambda: shell(f"{exercise} reveal").returncode == 0)
    finally:
        shell(f"{exercise} stop")
    assert "No exercise is running" in shell(f"{exercise} reveal").stdout
