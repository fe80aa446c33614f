"""Fake readings for /metrics, and a parser of its text."""

from __future__ import annotations

from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from kvnode._core.shared.meters import BOUNDS, HISTOGRAM, PEER, SLOT
from kvnode.api.metrics import PROBES, Readings
from kvnode.api.node import Facts
from kvnode.base.processes import Use


class FakeRegion:
    """A meter region with fixed values."""

    def __init__(self, **values: int) -> None:
        self.values = {SLOT[name]: value for name, value in values.items()}
        self.observed: dict[int, tuple[list[int], int]] = {}

    def get(self, slot: int) -> int:
        return self.values.get(slot, 0)

    def histogram(self, number: int) -> tuple[list[int], int]:
        return self.observed.get(number, ([0] * (len(BOUNDS[number]) + 1), 0))

    def peers(self) -> list[int]:
        return [0xDEF] if self.values.get(SLOT["has_leader"]) else []

    def peer(self, member: int, name: str) -> int:
        assert member == 0xDEF
        return 10 + PEER[name]

    def peer_histogram(self, member: int, name: str) -> tuple[list[int], int]:
        return [1] * (len(BOUNDS[HISTOGRAM[name]]) + 1), 10**9


def calls(started: int) -> dict[str, dict[str, Any]]:
    return {
        "/etcdserverpb.KV/Put": {
            "type": "unary", "started": started, "handled": {"OK": started - 1, "Canceled": 1},
            "received": started, "received_bytes": 100, "sent": started, "sent_bytes": 200,
            "seconds": [started] + [0] * 11, "seconds_sum": 0.25,
        },
        "/etcdserverpb.Watch/Watch": {
            "type": "bidi_stream", "started": 1, "handled": {"OK": 0, "Canceled": 0},
            "received": 1, "received_bytes": 1, "sent": 5, "sent_bytes": 5,
            "seconds": [0] * 12, "seconds_sum": 0.0,
        },
    }  # fmt: skip


def readings() -> Readings:
    applier = FakeRegion(puts=7, deletes=2, txns=1, revision=9, compact_revision=3)
    applier.observed[HISTOGRAM["apply"]] = ([2, 5] + [0] * 19, 1_000_000)
    gateways = [FakeRegion(ranges=4, watchers=1), FakeRegion(ranges=6, watchers=2)]
    for number, gateway in enumerate(gateways):
        gateway.observed[HISTOGRAM["range"]] = ([3 + number] + [0] * 20, 500_000)
    probe = SLOT["probes"] + 3 * PROBES.index(("readyz", "linearizable_read"))
    gateways[0].values |= {probe: 5, probe + 2: 2}
    gateways[1].values |= {probe + 1: 1, probe + 2: 1}
    return Readings(
        member_id=0xABC,
        facts=Facts(1000, 500, 1 << 31, 0xABC, 20, 19, 2, backup=1),
        supervisor=FakeRegion(restarts=1, dead_cpu_us=500_000),
        applier=applier,
        consensus=FakeRegion(has_leader=1, is_leader=1, wal_bytes=4096),
        gateways=gateways,
        calls=[calls(10), calls(5)],
        use=Use(1.5, 1 << 20, 1 << 30, 30, 1024, 1.7e9),
        keys=12,
        pending=3,
        members=[0xABC, 0xDEF],
        leases_renewed=8,
        certificates={"server": 1.8e9},
    )


def values(text: str) -> dict[tuple[str, str], float]:
    """Returns the sample values keyed by (name, labels)."""
    return {
        (s.name, ",".join(f"{k}={v}" for k, v in sorted(s.labels.items()))): s.value
        for family in text_string_to_metric_families(text)
        for s in family.samples
    }
