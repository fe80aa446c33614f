"""Decides whether kvnode has failed a scenario, and whether that needs another round."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf
from typing import NamedTuple

from bench.network.faults import DEFAULT_TIMERS, FAULTS, Scenario
from bench.network.records import SERVICES, Outages
from bench.network.trial import RECOVERY_SECONDS_MAX, Outcome

ROUNDS_MAX = 3
"""Elections and TCP's pauses are random. So an outage counts only if all rounds have it."""
MTU_SECONDS_MAX = 8
"""With the default timers, the others must serve again this soon after a member's large packets
begin to vanish. etcd is no measure here: it mostly needs 3 s, but sometimes the whole fault."""
START_SECONDS = 2
"""A member of kvnode starts this much slower, which is a listed difference."""
_IN_ALL = "in all"
_VICTIM = "the victim"
_PLACES = (_VICTIM, "the better of the others", "the worse of the others")


class Round(NamedTuple):
    """A trial of each product in the same scenario."""

    etcd: Outcome
    kvnode: Outcome


def needs_another_round(scenario: Scenario, rounds: Sequence[Round]) -> bool:
    return not rounds or (len(rounds) < ROUNDS_MAX and any(_repeated_outages(scenario, rounds)))


def find_failures(scenario: Scenario, rounds: Sequence[Round]) -> Iterator[str]:
    """Describes each failure. Only an outage that ends has to be repeatable."""
    for _, kvnode in rounds:
        if broken := [delay for delay in kvnode.late_writes if delay >= scenario.guarantee_seconds]:
            yield f"{len(broken)} late writes break the guarantee, up to {max(broken):.1f} s late"
        if kvnode.lost_writes:
            yield f"{kvnode.lost_writes} acknowledged writes are lost"
        if not kvnode.has_recovered:
            yield f"the service is not back {RECOVERY_SECONDS_MAX} s after the fault"
    yield from _repeated_outages(scenario, rounds)


def _repeated_outages(scenario: Scenario, rounds: Sequence[Round]) -> Iterator[str]:
    by_round = [dict(_long_outages(scenario, *outcomes)) for outcomes in rounds]
    for name in by_round[0]:
        if all(name in found for found in by_round):
            yield f"{name}: {', '.join(found[name] for found in by_round)}"


def _long_outages(scenario: Scenario, etcd: Outcome, kvnode: Outcome) -> Iterator[tuple[str, str]]:
    """Yields a name and the figures of each outage above its limit.

    A member that is cut off is out for the whole fault in both products. Twice that time would
    hide a slow recovery, so the time after the fault is also compared by itself.
    """
    for period, of_etcd, of_kvnode in (
        (_IN_ALL, etcd.outages, kvnode.outages),
        ("after the fault", etcd.outages_after_fault, kvnode.outages_after_fault),
    ):
        for service in SERVICES:
            baseline = _by_place(_baseline(scenario, of_etcd, service))
            for place, seconds in _by_place(of_kvnode[service]).items():
                if seconds > _limit(scenario, place, period, baseline[place]):
                    figures = f"{seconds:g} s (etcd {baseline[place]:g})"
                    yield f"no {service} on {place}, {period}", figures


def _baseline(scenario: Scenario, of_etcd: Outages, service: str) -> list[float]:
    """Allows for a listed difference: only kvnode's keep-alives wait for a quorum, as reads do."""
    if service == "lease" and scenario.role == "leader":
        return list(map(max, of_etcd["lease"], of_etcd["read"], strict=False))
    return of_etcd[service]


def _limit(scenario: Scenario, place: str, period: str, etcd_seconds: float) -> float:
    if FAULTS[scenario.fault].listed_difference and (place, period) == (_VICTIM, _IN_ALL):
        return inf
    limit = 2 * etcd_seconds + 2
    if (scenario.fault, scenario.timers) == ("mtu", DEFAULT_TIMERS) and place != _VICTIM:
        return min(limit, MTU_SECONDS_MAX)
    if scenario.fault == "down" and place == _VICTIM and period != _IN_ALL:
        return limit + START_SECONDS
    return limit


def _by_place(seconds: Sequence[float]) -> dict[str, float]:
    """Sorts the other members, because chance decides which of them wins an election."""
    victim, *others = seconds
    return dict(zip(_PLACES, [victim, *sorted(others)], strict=True))
