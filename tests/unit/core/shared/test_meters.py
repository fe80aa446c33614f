"""Tests the shared meters: regions, histogram buckets and persistence across restarts."""

import os
import struct
import subprocess
import sys
from bisect import bisect_left
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode._core.shared import meters, metrics
from kvnode._core.shared.meters import Histogram, Meter, Region
from kvnode.base.codes import Code, Kind
from kvnode.base.system.system_calls import memfd_create
from tests.support.paths import ROOT

WRITER = """
import sys
from kvnode._core.shared.meters import *
from kvnode._core.shared.metrics import *
from kvnode._core.shared.request_meters import *
path, number, *actions = sys.argv[1:]
PUTS.add(100)       # The region must not show this.
attach(path, int(number))
for action in actions:
    exec(action)
"""


@pytest.fixture
def path(tmp_path: Path) -> str:
    """A file with regions for two gateways."""
    (tmp_path / "counters").write_bytes(b"\7" * 64)
    meters.create(str(tmp_path / "counters"), 2)
    return str(tmp_path / "counters")


def write(path: str, number: int, *actions: str) -> int:
    """Runs `actions` in a new process attached to region `number`, and returns its pid."""
    done = subprocess.Popen([sys.executable, "-c", WRITER, path, str(number), *actions], cwd=ROOT)
    assert done.wait() == 0
    return done.pid


def test_a_region_is_read_by_others_and_survives_its_writer(path: str) -> None:
    pid = write(
        path,
        meters.GATEWAY + 1,
        "PUTS.add(7)",
        "WATCHERS.set(9)",
        "WAL_FSYNC_TIME.observe(1_500_000, 3)",
    )
    region = Region(path, meters.GATEWAY + 1)
    assert region.process_id == pid
    assert region.read(metrics.PUTS) == [7]
    assert region.read(metrics.WATCHERS) == [9]
    assert (region.read_used(metrics.PUTS), region.read_used(metrics.TXNS)) == ({0: [7]}, {})
    assert region.read(metrics.WAL_FSYNC_TIME) == [0, 3] + [0] * 13 + [4_500_000]
    again = write(path, meters.GATEWAY + 1, "PUTS.add(5)")
    assert region.process_id == again != pid
    assert region.read(metrics.PUTS) == [12], "counters must survive a restart"
    assert region.read(metrics.WATCHERS) == [0], "gauges must be reset by a restart"
    assert Region(path, meters.GATEWAY).process_id == 0
    raw = Path(path).read_bytes()
    assert raw[:64] == b"\7" * 64, "the shared counters were overwritten"
    at = 65536 + (meters.GATEWAY + 1) * 65536
    assert struct.unpack_from("<8sQ", raw, at) == (b"METERS02", again)


def test_each_peer_has_a_series(path: str) -> None:
    region = Region(path, meters.CONSENSUS)

    def by_peer(meter: Meter) -> dict[int, int]:
        return {peer: region.read(meter, series)[-1] for peer, series in region.peers().items()}

    count = "PEER_SENT_BYTES.add(%d, peer_series(%d))"
    write(
        path,
        meters.CONSENSUS,
        "set_peers([7, 8])",
        count % (70, 7),
        count % (80, 8),
        "PEER_ACTIVE.set(1, peer_series(8))",
        "PEER_ROUND_TRIP_TIME.observe(700, 1, peer_series(7))",
        "PEER_ROUND_TRIP_TIME.observe(800, 1, peer_series(8))",
    )
    assert by_peer(metrics.PEER_SENT_BYTES) == {7: 70, 8: 80}
    assert by_peer(metrics.PEER_ACTIVE) == {7: 0, 8: 1}
    assert by_peer(metrics.PEER_ROUND_TRIP_TIME) == {7: 700, 8: 800}
    # After a restart, member 9 has replaced 7. Counts for non-member 5 affect no other series.
    write(path, meters.CONSENSUS, "set_peers([8, 9])", count % (1, 8), count % (50, 5))
    assert by_peer(metrics.PEER_SENT_BYTES) == {8: 81, 9: 0}
    assert by_peer(metrics.PEER_ACTIVE) == {8: 0, 9: 0}, "a restart must reset the connection state"
    assert by_peer(metrics.PEER_ROUND_TRIP_TIME) == {8: 800, 9: 0}
    # Members that do not fit in the available series are not reported.
    write(path, meters.CONSENSUS, "set_peers(range(1, 40))", count % (1, 39))
    assert len(region.peers()) == 15 and 8 in region.peers()


def test_meters_in_anonymous_memory(tmp_path: Path) -> None:
    counters = memfd_create("counters")
    meters.create(f"fd:{counters}", 1)
    assert Region(f"fd:{counters}", 3).process_id == 0
    os.close(counters)


def test_series_do_not_overlap(path: str) -> None:
    rows = [row for row in metrics.TABLE if isinstance(row, Meter)]
    every = [
        (row, series)
        for row in rows
        for series in range(meters.NO_PEER + 1 if row.peer_label else len(row.labels) or 1)
    ]
    method = {"Counter": "add", "Gauge": "set", "Histogram": "observe"}
    write(
        path,
        meters.APPLIER,
        *(
            f"TABLE[{metrics.TABLE.index(row)}].{method[type(row).__name__]}"
            f"({value}, series={series})"
            for value, (row, series) in enumerate(every, 1)
        ),
    )
    region = Region(path, meters.APPLIER)
    for value, (row, series) in enumerate(every, 1):
        *counts, total = region.read(row, series)
        assert (sum(counts), total) == (isinstance(row, Histogram), value), row.name
    with pytest.raises(IndexError):
        region.read(metrics.PUTS, 1)


def test_names_are_unique() -> None:
    assert len({row.name for row in metrics.TABLE}) == len(metrics.TABLE)


@pytest.mark.slow(seconds=30)
@settings(max_examples=50)  # a fork each
@given(st.lists(st.tuples(st.integers(0, 1 << 40), st.integers(1, 5)), max_size=20))
def test_buckets(seen: list[tuple[int, int]]) -> None:
    """Uses a forked child's region, because Python cannot read a process's private meters."""
    with open(memfd_create("counters")) as file:
        path = f"fd:{file.fileno()}"
        meters.create(path, 1)
        region = Region(path, 0)
        child = os.fork()
        if child == 0:
            status = 1
            try:
                meters.attach(path, 0)
                for ns, times in seen:
                    metrics.COMMIT_TIME.observe(ns, times)
                status = 0
            finally:
                os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    expected = [0] * 15
    for ns, times in seen:
        expected[bisect_left(metrics.COMMIT_TIME.bounds, ns / 1e9)] += times
    assert region.read(metrics.COMMIT_TIME) == [*expected, sum(ns * times for ns, times in seen)]


def test_requests_are_recorded_in_batches(path: str) -> None:
    write(
        path, meters.APPLIER,
        *[f"count_request({int(Kind.PUT)}, 0)"] * 3,
        f"count_request({int(Kind.PUT)}, {int(Code.NO_SPACE)})",
        f"count_request({int(Kind.TXN)}, 0)",
        f"count_request({int(Kind.LEASE_GRANT)}, 0)",
        "count_applied(6_000_000)",
        "count_applied(6_000_000)",
    )  # fmt: skip
    region = Region(path, meters.APPLIER)

    def counted(operation: str, success: str = "true") -> tuple[int, int]:
        series = metrics.APPLY_TIME.series(version="v3", op=operation, success=success)
        *counts, total = region.read(metrics.APPLY_TIME, series)
        return sum(counts), total

    assert counted("Put") == (3, 3_000_000)
    assert counted("Put", "false") == (1, 1_000_000)
    assert counted("Txn") == (1, 1_000_000)
    assert counted("DeleteRange") == (0, 0)
    assert region.read(metrics.TXNS) == [1]
    assert region.read(metrics.LEASES_GRANTED) == [1]
    assert region.read(metrics.SLOW_APPLIES) == [0]
