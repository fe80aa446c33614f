"""A gateway leaves new connections to those that have fewer, as long as they are running."""

import pytest

from kvnode.server.gateway.ports.balancer import DEFERRALS_MAX, ConnectionBalancer
from tests.support.metrics import FakeRegion
from tests.unit.server.gateway.one_member import new_counters


def balancers(*sizes: int) -> list[ConnectionBalancer]:
    counters = new_counters()
    regions = [FakeRegion(CONNECTIONS_BYTES=size) for size in sizes]
    return [
        ConnectionBalancer(counters, regions, number, bytes_max=1000)
        for number in range(len(sizes))
    ]


@pytest.mark.parametrize(
    ("own", "other", "defers"),
    [
        (1, 0, True),
        (0, 0, False),
        (0, 1, False),
        (800, 700, False),
        (800, 699, True),
        (1000, 999, True),
        (1001, 1000, False),
    ],
)
def test_a_gateway_defers_to_an_emptier_one(own: int, other: int, defers: bool) -> None:
    assert balancers(own, other)[0].defer(own) == defers


def test_a_gateway_without_progress_is_ignored_until_it_continues() -> None:
    own, frozen, _ = balancers(1, 0, 1)
    for _ in range(2):
        assert sum(own.defer(1) for _ in range(3 * DEFERRALS_MAX)) == DEFERRALS_MAX
        assert own.defer(2), "the third gateway still counts"
        frozen.report_progress()
