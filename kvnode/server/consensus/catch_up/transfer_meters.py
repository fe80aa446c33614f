"""The metrics of snapshot transfers, which etcd reports for each other member."""

from collections.abc import Callable
from dataclasses import dataclass, field

from kvnode._core.shared.meters import Counter, Gauge, Histogram, peer_series


@dataclass
class TransferMeters:
    """Updates the per-member metrics for transfers in one direction."""

    clock_us: Callable[[], int]
    running: Gauge
    successes: Counter
    failures: Counter
    duration: Histogram
    started_us: dict[int, int] = field(default_factory=dict)  # by member

    def start(self, member: int) -> None:
        self.started_us[member] = self.clock_us()
        self.running.set(1, peer_series(member))

    def end(self, member: int, succeeded: bool) -> None:
        elapsed_us = self.clock_us() - self.started_us.pop(member)
        series = peer_series(member)
        self.running.set(0, series)
        if succeeded:
            self.successes.add(1, series)
            self.duration.observe(elapsed_us * 1000, series=series)
        else:
            self.failures.add(1, series)

    def end_all(self, succeeded: bool) -> None:
        for member in list(self.started_us):
            self.end(member, succeeded)
