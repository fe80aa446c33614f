"""Fake readings for /metrics, a parser of its text, and the lists in its reference."""

import re

from prometheus_client.parser import text_string_to_metric_families

from kvnode._core.shared import metrics
from kvnode._core.shared.meters import Histogram, Meter
from kvnode.base.system.process_usage import ProcessUsage
from kvnode.server.gateway.http.metrics import MetricReadings, encode_probe
from kvnode.server.gateway.member.status import MemberStatus
from tests.support.paths import ROOT


class FakeRegion:
    """A meter region with fixed values. Each keyword names a row of the table."""

    def __init__(self, **values: int) -> None:
        self.cells = {(getattr(metrics, name), 0): [value] for name, value in values.items()}
        self.peer_series: dict[int, int] = {}

    def store(self, meter: Meter, cells: list[int], **labels: str) -> None:
        self.cells[meter, meter.series(**labels)] = cells

    def read(self, meter: Meter, series: int = 0) -> list[int]:
        width = len(meter.bounds) + 2 if isinstance(meter, Histogram) else 1
        return self.cells.get((meter, series), [0] * width)

    def read_used(self, meter: Meter) -> dict[int, list[int]]:
        return {series: cells for (own, series), cells in self.cells.items() if own is meter}

    def peers(self) -> dict[int, int]:
        return self.peer_series


def count_calls(gateway: FakeRegion, puts: int) -> None:
    """Stores Puts, of which one was cancelled, and one open Watch."""
    put = metrics.RPC_SERIES["/etcdserverpb.KV/Put"]
    ok = put * len(metrics.GRPC_CODE_NAMES)
    gateway.cells |= {
        (metrics.RPCS_STARTED, put): [puts],
        (metrics.RPCS_HANDLED, ok): [puts - 1],
        (metrics.RPCS_HANDLED, ok + 1): [1],
        (metrics.RPC_TIME, put): [puts] + [0] * 11 + [250_000],
        (metrics.RPCS_STARTED, metrics.RPC_SERIES["/etcdserverpb.Watch/Watch"]): [1],
        (metrics.RPCS_STARTED, metrics.NO_RPC): [1000],
    }


def readings() -> MetricReadings:
    applier = FakeRegion(PUTS=7, DELETES=2, TXNS=1, REVISION=9, WRITE_STALL_US=2_500_000)
    applier.store(
        metrics.APPLY_TIME, [2, 5] + [0] * 19 + [1_000_000], version="v3", op="Put", success="true"
    )
    consensus = FakeRegion(WAL_BYTES=4096, CONNECTION_ERRORS=1)
    consensus.peer_series[0xDEF] = 4
    consensus.cells |= {
        (metrics.PEER_ACTIVE, 4): [1],
        (metrics.PEER_SENT_BYTES, 4): [11],
        (metrics.PEER_RECEIVED_BYTES, 4): [12],
        (metrics.PEER_ROUND_TRIP_TIME, 4): [1] * 17 + [10**9],
    }
    gateways = [
        FakeRegion(RANGES=4, WATCHERS=1, CONNECTION_ERRORS=2),
        FakeRegion(RANGES=6, WATCHERS=2),
    ]
    for number, gateway in enumerate(gateways):
        gateway.store(metrics.RANGE_TIME, [3 + number] + [0] * 20 + [500_000], success="true")
        gateway.cells |= {
            (metrics.PROPOSALS_PENDING, 0): [1 + number],
            (metrics.CONNECTIONS_BYTES, 0): [10 + 80 * number],
            (metrics.CONNECTIONS_LIMIT_BYTES, 0): [100],
        }
        count_calls(gateway, puts=10 - 5 * number)
    probe = {"type": "readyz", "name": "linearizable_read"}
    gateways[0].store(metrics.PROBE_RESULTS, [5], **probe, status="success")
    gateways[0].store(metrics.LAST_PROBE, [encode_probe(20, good=True)], **probe)
    gateways[1].store(metrics.PROBE_RESULTS, [1], **probe, status="error")
    gateways[1].store(metrics.LAST_PROBE, [encode_probe(10, good=False)], **probe)
    return MetricReadings(
        member_id=0xABC,
        status=MemberStatus(
            1000, 500, 1 << 31, 0xABC, 20, 19, 2, backup_ms=1, silences={"applier": 1.5}
        ),
        regions=[FakeRegion(RESTARTS=1), applier, consensus, FakeRegion(), *gateways],
        use=ProcessUsage(
            1.5, 1 << 20, 1 << 30, 30, 1024, 1.7e9, cpu_seconds_by_title={"applier": 0.5}
        ),
        keys=12,
        members=[0xABC, 0xDEF],
        leases_renewed=8,
        is_extensive=True,
        certificates={"server": 1.8e9},
    )


def values(text: str) -> dict[tuple[str, str], float]:
    """Returns the sample values keyed by (name, labels)."""
    return {
        (s.name, ",".join(f"{k}={v}" for k, v in sorted(s.labels.items()))): s.value
        for family in text_string_to_metric_families(text)
        for s in family.samples
    }


def listed_under(heading: str) -> list[str]:
    """Returns the names and patterns in the first column of a table in the metrics' reference."""
    page = (ROOT / "docs/reference/metrics.md").read_text()
    part = page.split(f"\n## {heading}\n")[1].partition("\n#")[0]
    return re.findall(r"`([^`]+)`", "".join(re.findall(r"^\| (`.*?) \|", part, re.MULTILINE)))
