"""What `make bench-network` counts, and what it fails on."""

from typing import Any

import pytest

from bench.network.faults import DEFAULT_TIMERS, FAULTS, Scenario, draw_scenarios
from bench.network.figures import fault_rows
from bench.network.records import SERVICES, Record, late_writes, lost_writes, outages
from bench.network.trial import Outcome
from bench.network.verdict import Round, find_failures, needs_another_round
from bench.publish import tables
from tests.support.paths import ROOT

CUT = Scenario("black_hole", "leader", DEFAULT_TIMERS, "zones", seed=0)
NONE = (0, 0, 0)


def outcome(
    in_all: tuple[float, ...] = NONE,
    after: tuple[float, ...] = NONE,
    service: str = "write",
    **fields: Any,
) -> Outcome:
    served = dict.fromkeys(SERVICES, NONE)
    return Outcome(served | {service: in_all}, served | {service: after}, **fields)


def fails(etcd: Outcome, kvnode: Outcome, **changes: str) -> bool:
    return any(find_failures(CUT._replace(**changes), [Round(etcd, kvnode)] * 3))


def test_failed_slow_and_missing_calls_are_outages() -> None:
    records = [
        Record("read", 1, tick=0, end=0.5),
        Record("read", 1, tick=1, end=0.76),
        Record("read", 1, tick=2, end=0.5, error="no leader"),
        Record("read", 1, tick=4, end=1),
    ]
    found = outages(records, range(4), [1, 0])
    assert found == {service: [1, 1] for service in SERVICES} | {"read": [0.75, 1]}


@pytest.mark.parametrize(
    ("stored_ticks", "late", "lost"),
    [
        ([2, 8, 80], [], 0),
        ([2, 0, 8, 80], [], 0),
        ([2, 8, 0, 80], [1], 0),
        ([80, 8, 2, 0], [19], 0),
        ([2, 40, 0, 8, 80], [], 0),
        ([2, 80], [], 1),
    ],
)
def test_late_and_lost_writes(stored_ticks: list[int], late: list[float], lost: int) -> None:
    records = [
        *(Record("write", 0, tick, tick / 4 + 1, "timeout") for tick in (0, 40)),
        *(Record("write", 0, tick, tick / 4 + 0.1) for tick in (2, 8, 80)),
        *(
            Record("stored", 0, tick, 30, revision=2 + stored_ticks.index(tick))
            for tick in sorted(stored_ticks)
        ),
    ]
    assert (late_writes(records), lost_writes(records)) == (late, lost)


@pytest.mark.parametrize("service", SERVICES)
def test_the_limit_is_twice_etcds_outage_plus_two_seconds(service: str) -> None:
    etcd = outcome((20, 0, 3), service=service)
    assert not fails(etcd, outcome((42, 8, 2), service=service))
    for seconds in ((42.25, 8, 2), (42, 8.25, 2), (42, 8, 2.25)):
        assert fails(etcd, outcome(seconds, service=service))


def test_a_long_fault_hides_no_slow_recovery() -> None:
    etcd = outcome((21, 0, 0), after=(1, 0, 0))
    assert not fails(etcd, outcome((24, 0, 0), after=(4, 0, 0)))
    assert fails(etcd, outcome((25, 0, 0), after=(5, 0, 0)))


def test_a_listed_difference_excuses_only_the_victim_during_the_fault() -> None:
    assert not fails(outcome(), outcome((20, 0, 0)), fault="closed_port")
    assert fails(outcome(), outcome((20, 3, 0)), fault="closed_port")
    assert fails(outcome(), outcome((23, 0, 0), after=(3, 0, 0)), fault="closed_port")


def test_a_start_may_take_two_seconds_more() -> None:
    assert not fails(outcome(), outcome(after=(4, 0, 0)), fault="down")
    assert fails(outcome(), outcome(after=(4.25, 0, 0)), fault="down")
    assert fails(outcome(), outcome(after=(0, 4, 0)), fault="down")


def test_keep_alives_may_wait_for_the_leaders_quorum_as_etcds_reads_do() -> None:
    etcd = outcome((5, 5, 5), service="read")
    assert not fails(etcd, outcome((12, 12, 12), service="lease"))
    assert fails(etcd, outcome((13, 0, 0), service="lease"))
    assert fails(etcd, outcome((3, 0, 0), service="lease"), role="follower")


def test_etcds_bad_luck_does_not_excuse_a_leader_that_cannot_replicate() -> None:
    etcd = outcome((20, 20, 20))
    assert not fails(etcd, outcome((20, 8, 8)), fault="mtu")
    assert fails(etcd, outcome((20, 8, 8.25)), fault="mtu")


def test_an_outage_must_repeat() -> None:
    good, bad = Round(outcome(), outcome()), Round(outcome(), outcome((3, 0, 0)))
    assert all(needs_another_round(CUT, [bad] * count) for count in range(3))
    for rounds in ([good], [bad, good], [bad, bad, good], [bad] * 3):
        assert not needs_another_round(CUT, rounds)
        assert any(find_failures(CUT, rounds)) == (good not in rounds)


@pytest.mark.parametrize(("timers", "bound"), [(DEFAULT_TIMERS, 15), ("k3s", 23)])
def test_the_guarantee_follows_the_timers(timers: str, bound: float) -> None:
    etcd = outcome(late_writes=[60])
    assert not fails(etcd, outcome(late_writes=[bound - 0.1]), timers=timers)
    assert fails(etcd, outcome(late_writes=[1, bound]), timers=timers)


@pytest.mark.parametrize(
    "bad", [outcome(late_writes=[15]), outcome(lost_writes=1), outcome(has_recovered=False)]
)
def test_some_failures_need_no_repeat(bad: Outcome) -> None:
    assert any(find_failures(CUT, [Round(bad, bad), Round(outcome(), outcome())]))


def test_a_seed_repeats_its_scenarios_and_has_each_fault_with_both_kinds_of_timers() -> None:
    drawn = list(draw_scenarios(7))
    assert drawn == list(draw_scenarios(7)) != list(draw_scenarios(8))
    kinds = {(scenario.fault, scenario.timers == DEFAULT_TIMERS) for scenario in drawn}
    assert len(kinds) == 2 * len(FAULTS)


def test_the_rows_are_published() -> None:
    rounds = [Round(outcome((20, 1, 2)), outcome((20, 1, 0), dials_per_second=4))]
    page = tables(list(fault_rows({CUT: rounds})))
    assert f"| {CUT}: the others | 2 s | 1 s | 0.5 |" in page
    assert "| `black_hole`: dials | 0 /s | 4 /s |" in page


def test_the_page_has_each_listed_difference() -> None:
    differences = (ROOT / "docs/reference/etcd.md").read_text()
    assert all(fault.listed_difference in differences for fault in FAULTS.values())
