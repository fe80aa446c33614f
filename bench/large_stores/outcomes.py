"""What an operation has cost, which of that is a fault, and its rows for the documents."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from bench.harness.rows import Row
from bench.large_stores.stores import STORES
from tests.support.faults.cloud_disk import Traffic

WAIT_SECONDS_MAX = 2.0
GROWTH_MAX = 5  # of the disk's traffic, for four times the data
JUDGED_BYTES_MIN = 10_000_000  # less than this is mostly the bystander's and the scrubber's
TITLES = {name: f"A cloud disk: {store.title}" for name, store in STORES.items()}


class Outcome(msgspec.Struct):
    """One operation. The traffic and the memory are those of the member that does the work."""

    seconds: float = 0.0
    traffic: Traffic = Traffic()
    keys: int = 0
    """How many it has written, listed or deleted."""
    private_bytes: int = 0
    """The peak of anonymous and shared memory."""
    file_bytes: int = 0
    """The size of the database afterwards."""
    waits: dict[str, float] = {}
    """The bystander's longest wait in seconds, for each kind of call."""
    lost_leases: int = 0
    elections: int = 0
    killed_processes: int = 0
    error: str = ""
    conditions: str = ""

    @property
    def longest_wait(self) -> float:
        return max(self.waits.values(), default=0.0)

    def incidents(self) -> list[str]:
        """Lists what must never happen."""
        counts = {
            "leases lost": self.lost_leases,
            "elections": self.elections,
            "processes killed": self.killed_processes,
        }
        found = [f"{name}: {count}" for name, count in counts.items() if count]
        return [*found, self.error] if self.error else found


Outcomes = dict[str, Outcome]
"""Those of one store and product, by operation."""


def read_outcomes(path: Path) -> Outcomes:
    return msgspec.json.decode(path.read_bytes(), type=Outcomes) if path.exists() else {}


def save_outcome(path: Path, operation: str, outcome: Outcome) -> None:
    """The file keeps its other operations."""
    path.write_bytes(msgspec.json.encode(read_outcomes(path) | {operation: outcome}))


def long_waits(outcome: Outcome, excused: tuple[str, ...]) -> list[str]:
    return [
        f"the bystander's {call} waited {seconds:.1f} s"
        for call, seconds in outcome.waits.items()
        if seconds > WAIT_SECONDS_MAX and call not in excused
    ]


def traffic_growth(small: Outcome, large: Outcome) -> float:
    return large.traffic.total_bytes / max(small.traffic.total_bytes, JUDGED_BYTES_MIN)


def published_rows(store: str, etcd: Outcomes, kvnode: Outcomes) -> Iterator[Row]:
    def row(operation: str, name: str, unit: str, value: Callable[[Outcome], float]) -> Row:
        own, other = kvnode[operation], etcd.get(operation)
        notes = own.incidents() + [f"etcd: {text}" for text in (other or Outcome()).incidents()]
        return Row(
            f"`{operation}`: {name}",
            unit,
            baseline=[value(other)] if other and not other.error else [],
            kvnode=[] if own.error else [value(own)],
            higher=unit == "keys/s",
            note="; ".join(notes),
            group=store,
            conditions=own.conditions,
        )

    for operation, outcome in kvnode.items():
        yield row(operation, "time", "s", lambda side: side.seconds)
        if outcome.keys:
            yield row(operation, "rate", "keys/s", lambda side: side.keys / side.seconds)
            yield row(operation, "private memory", "MB", lambda side: side.private_bytes / 1e6)
        yield row(operation, "disk traffic", "MB", lambda side: side.traffic.total_bytes / 1e6)
        if outcome.waits:
            yield row(operation, "the bystander's wait", "s", lambda side: side.longest_wait)
