"""Runs each planned operation once, and shows that each check of `make bench-planned` can fail.

Waits and lost leases depend on the machine's load, so only the benchmark judges them.
"""

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from bench.planned.__main__ import find_build
from bench.planned.figures import describe
from bench.planned.load import Costs
from bench.planned.members import USER
from bench.planned.operations import BESIDE_UNHEALTHY, OPERATIONS, Operator, Step
from bench.planned.trial import Plan, Run, run_trial
from bench.planned.verdict import broken_promises, wrong_answers
from kvnode import Client
from tests.soak.evidence import Evidence, Forged
from tests.support.checkers.linear import NOT
from tests.support.servers.etcd import require

TIMEOUT_SECONDS = 60


def trial(folder: Path, *operations: str, pair_seconds: float = 0) -> tuple[Evidence, list[Run]]:
    """The upgrade goes from this build to itself."""
    require("application")
    build, evidence = find_build("kvnode"), Evidence(folder)
    plan = Plan(build, operations, 1, pair_seconds, 2, build, timeout_seconds=TIMEOUT_SECONDS)
    runs: list[Run] = []
    run_trial(plan, evidence, runs.append)
    return evidence, runs


@pytest.fixture(scope="module")
def every_operation(tmp_path_factory: pytest.TempPathFactory) -> tuple[Evidence, list[Run]]:
    return trial(tmp_path_factory.mktemp("planned"), *OPERATIONS, pair_seconds=5)


@pytest.mark.slow(seconds=120)
def test_planned_operations_fail_no_request(every_operation: tuple[Evidence, list[Run]]) -> None:
    evidence, runs = every_operation
    assert wrong_answers(evidence) == []
    assert {run.row for run in runs} > {s.title for steps in OPERATIONS.values() for s in steps}
    for run in runs:
        assert not run.costs.ended_watches, describe(run)
        assert not run.costs.failed, describe(run)
    assert any(run.costs.refused_by_learner for run in runs)


@pytest.mark.slow(seconds=60)
def test_an_unhealthy_member_fails_no_request(tmp_path: Path) -> None:
    evidence, runs = trial(tmp_path, *BESIDE_UNHEALTHY)
    assert wrong_answers(evidence) == []
    assert len(runs) == sum(map(len, BESIDE_UNHEALTHY.values()))
    for run in runs:
        assert not run.costs.ended_watches and not run.costs.failed, describe(run)


FORGERIES: list[tuple[str, Callable[[Forged], object]]] = [
    ("order: got revision", lambda run: run.drop("journal", "lock/")),
    ("order: {", lambda run: run.find("journal", "r/").update(version=7)),
    ("writes: lost", lambda run: run.answer("put", client="go-1").update(value="other")),
    ("writes: lost", lambda run: run.answer("put", client="native").update(revision=2)),
    ("writes: written twice", lambda run: run.answer("put").update(result=NOT)),
    ("reads: stale", lambda run: run.answer("get", client="go-2").update(revision=2)),
    ("reads: {", lambda run: run.answer("get", client="go-3").update(found={"version": 0})),
    ("events: go-1", lambda run: run.drop("watched", client="go-1")),
    ("events: native", lambda run: run.repeat("watched", client="native")),
    ("locks: two holders", lambda run: run.repeat("holds", client="go-0")),
    ("locks: two holders", lambda run: run.find("holds", client="native").update(call=0)),
]


@pytest.mark.slow(seconds=120)
def test_each_wrong_answer_is_noticed(every_operation: tuple[Evidence, list[Run]]) -> None:
    for expected, forge in FORGERIES:
        forged = Forged(every_operation[0])
        forge(forged)
        assert any(text.startswith(expected) for text in wrong_answers(forged)), expected


def harm_the_clients(operator: Operator) -> None:
    """Revokes their sessions, and makes their watches resume without permission."""
    members = operator.members

    def revoke_sessions(root: Client) -> None:
        for lease in root.leases().leases:
            if 0 < root.time_to_live(lease.id).granted_ttl <= 5:
                root.revoke(lease.id)

    members.ask(revoke_sessions)
    members.ask(lambda root: root.role_grant_permission(USER, "READWRITE", "lock/", prefix=True))
    members.ask(lambda root: root.role_revoke_permission(USER, "", prefix=True))
    for node in members.nodes:
        members.stop(node)
        members.start(node)
        operator.load.use(members.nodes)
    members.ask(lambda root: root.role_grant_permission(USER, "READWRITE", "", prefix=True))


@pytest.mark.slow(seconds=30)
def test_both_kinds_of_client_report_harm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(OPERATIONS, "harm", [Step("Harm", harm_the_clients)])
    _, (run,) = trial(tmp_path, "harm")
    for counter in (run.costs.failed, run.costs.lost_leases, run.costs.ended_watches):
        assert {text.split()[0].rstrip(":") for text in counter} == {"go", "native"}, run


@pytest.mark.parametrize(
    ("costs", "expected"),
    [
        (Costs(refused_by_learner=1, longest_wait_seconds=1), []),
        (Costs(failed=Counter(error=1)), ["failed requests: 1"]),
        (Costs(lost_leases=Counter(error=1)), ["lost leases: 1"]),
        (Costs(ended_watches=Counter(error=1)), ["ended watches: 1"]),
        (Costs(longest_wait_seconds=1.01), ["a request waited for 1.01 s"]),
    ],
)
def test_the_limits(costs: Costs, expected: list[str]) -> None:
    found = broken_promises([Run("row", "", 0, costs)])
    assert list(found) == [f"row: {text}" for text in expected]
