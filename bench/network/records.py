"""Finds outages, late writes and lost writes in what tests/peers/prober has printed."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

import msgspec

MEMBERS = 3
SERVICES = ("read", "write", "watch", "lease")
TICK_SECONDS = 0.25
SLOW_SECONDS = 0.5
"""A slower call or event counts as no service. It is ten round trips between regions."""

Outages = dict[str, list[float]]
"""For each service, the seconds in which each member did not give it."""


class Record(msgspec.Struct):
    """A call that has ended, an event, or a stored key. Times are seconds since tick 0."""

    kind: str
    """One of SERVICES, or "stored"."""
    member: int
    tick: int
    """When the call began. For an event or a stored key, that call is the put."""
    end: float
    error: str = ""
    revision: int = 0
    """Only a stored key has one."""

    @property
    def start(self) -> float:
        return self.tick * TICK_SECONDS


def outages(records: Sequence[Record], ticks: range, members: Sequence[int]) -> Outages:
    """Adds up the ticks without a timely success. A watch needs the event of any put of a tick."""
    served = {
        (record.kind, record.member, record.tick)
        for record in records
        if not record.error and record.end - record.start <= SLOW_SECONDS
    }
    return {
        service: [
            TICK_SECONDS * sum((service, member, tick) not in served for tick in ticks)
            for member in members
        ]
        for service in SERVICES
    }


def longest(found: Outages, members: slice = slice(None)) -> float:
    """Returns the longest outage of any service on these members."""
    return max(max(seconds[members]) for seconds in found.values())


def late_writes(records: Sequence[Record]) -> list[float]:
    """Finds the failed writes that ran after a successful one that began after their failure.

    With the same key, they would have undone it. For each, it returns the seconds from the failure
    to the start of the newest such write.
    """
    writes = _by_key(records, "write")
    newest_start = -inf
    delays = []
    for stored in sorted(_by_key(records, "stored").values(), key=lambda record: record.revision):
        write = writes[stored.member, stored.tick]
        if not write.error:
            newest_start = max(newest_start, write.start)
        elif newest_start > write.end:
            delays.append(newest_start - write.end)
    return delays


def lost_writes(records: Sequence[Record]) -> int:
    """Counts the acknowledged writes that are not stored."""
    stored = _by_key(records, "stored")
    return sum(
        not write.error and key not in stored for key, write in _by_key(records, "write").items()
    )


def _by_key(records: Sequence[Record], kind: str) -> dict[tuple[int, int], Record]:
    return {(record.member, record.tick): record for record in records if record.kind == kind}
