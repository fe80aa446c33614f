"""Tests the shared meters: regions, histogram buckets and persistence across restarts."""

from __future__ import annotations

import os
import struct
import subprocess
import sys
from bisect import bisect_left
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode._core.shared import meters
from kvnode._core.shared.meters import BOUNDS, HISTOGRAM, OPERATIONS, SLOT, Region
from kvnode.base.codes import Code, Kind
from tests.support.paths import ROOT

WRITER = """
import sys
from kvnode._core.shared import meters
path, number, *actions = sys.argv[1:]
meters.add(meters.SLOT["puts"], 5)
meters.attach(path, int(number), 1234567)
for action in actions:
    exec(action)
"""


def write(path: str, number: int, *actions: str) -> int:
    """Runs `actions` in a new process attached to region `number`, and returns its pid."""
    done = subprocess.Popen(
        [sys.executable, "-c", WRITER, path, str(number), *actions], cwd=ROOT
    )
    assert done.wait() == 0
    return done.pid


def test_a_region_is_read_by_others_and_survives_its_writer(tmp_path: Path) -> None:
    path = str(tmp_path / "counters")
    Path(path).write_bytes(b"\7" * 64)
    meters.create(path, 2)
    pid = write(
        path, meters.GATEWAY + 1,
        "meters.add(meters.SLOT['puts'], 2)", "meters.put(meters.SLOT['watchers'], 9)",
        "meters.observe(meters.HISTOGRAM['wal_fsync'], 1_500_000, 3)",
    )
    region = Region(path, meters.GATEWAY + 1)
    assert region.process_id == pid
    assert region.get(SLOT["puts"]) == 7
    assert region.get(SLOT["watchers"]) == 9
    counts, total = region.histogram(HISTOGRAM["wal_fsync"])
    assert (counts[:3], sum(counts), total) == ([0, 3, 0], 3, 4_500_000)
    again = write(path, meters.GATEWAY + 1)
    assert region.process_id == again != pid
    assert region.get(SLOT["puts"]) == 12, "counters must survive a restart"
    assert region.get(SLOT["watchers"]) == 0, "gauges must be reset by a restart"
    assert Region(path, meters.GATEWAY).process_id == 0
    raw = Path(path).read_bytes()
    assert raw[:64] == b"\7" * 64, "the shared counters were overwritten"
    at = 4096 + (meters.GATEWAY + 1) * 32768
    magic, _, began = struct.unpack_from("<8sQQ", raw, at)
    assert (magic, began) == (b"METERS01", 1234567)


def test_each_peer_has_a_row(tmp_path: Path) -> None:
    path = str(tmp_path / "counters")
    Path(path).write_bytes(bytes(8))
    meters.create(path, 1)
    region = Region(path, meters.CONSENSUS)
    sent, active = meters.PEER["sent"], meters.PEER["active"]
    count = f"meters.add(meters.peer_slots(%d) + {sent}, %d)"
    write(path, meters.CONSENSUS, "meters.set_peers([7, 8])", count % (7, 70), count % (8, 80),
          f"meters.put(meters.peer_slots(8) + {active}, 1)",
          "meters.observe_peer(8, 'round_trip', 150_000)")
    assert sorted(region.peers()) == [7, 8]
    assert [region.peer(member, "sent") for member in (7, 8)] == [70, 80]
    assert (region.peer(8, "active"), region.peer(7, "active")) == (1, 0)
    counts, total = region.peer_histogram(8, "round_trip")
    assert (counts[:3], sum(counts), total) == ([0, 1, 0], 1, 150_000)
    # After a restart, member 9 has replaced 7. Counts for non-member 5 affect no other row.
    write(path, meters.CONSENSUS, "meters.set_peers([8, 9])", count % (8, 1), count % (5, 50))
    assert sorted(region.peers()) == [8, 9]
    assert [region.peer(member, "sent") for member in (8, 9)] == [81, 0]
    assert region.peer(8, "active") == 0, "a restart must reset the connection state"
    assert sum(region.peer_histogram(8, "round_trip")[0]) == 1
    # Members that do not fit in the available rows are not reported.
    write(path, meters.CONSENSUS, "meters.set_peers(range(1, 40))", count % (39, 1))
    assert len(region.peers()) == 15 and 8 in region.peers()


def test_meters_in_anonymous_memory(tmp_path: Path) -> None:
    counters = os.memfd_create("counters")
    meters.create(f"fd:{counters}", 1)
    assert Region(f"fd:{counters}", 3).process_id == 0
    os.close(counters)


def test_slots_do_not_overlap() -> None:
    taken: set[int] = set()
    for name, slot in SLOT.items():
        wide = set(range(slot, slot + {"probes": 15, "not_promoted": 3}.get(name, 1)))
        assert not wide & taken, name
        taken |= wide
    meters.set_peers(())    # another test in this process may have set peers
    peers = meters.peer_slots(0)
    assert max(taken) < peers
    assert set(SLOT.values()) >= {slot for slot in meters.GAUGES if slot < peers}
    for name, first, count in (
        ("wal_fsync", 1e6, 14), ("wal_write", 1e6, 14), ("commit", 1e6, 14),
        ("defrag", 1e8, 13), ("range", 1e5, 20), ("range_failed", 1e5, 20), ("apply", 1e5, 20),
        ("hash", 1e7, 15), ("hash_kv", 1e7, 15),
    ):  # fmt: skip
        assert BOUNDS[HISTOGRAM[name]] == [first * 2**k for k in range(count)], name


def observed(seen: list[tuple[int, int]]) -> tuple[list[int], int]:
    """Records `seen` in a forked child and returns its histogram, including inherited counts."""
    fd = os.memfd_create("counters")
    path = f"fd:{fd}"
    meters.create(path, 1)
    child = os.fork()
    if child == 0:
        status = 1
        try:
            meters.attach(path, 0, 1)
            for ns, times in seen:
                meters.observe(HISTOGRAM["commit"], ns, times)
            status = 0
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    got = Region(path, 0).histogram(HISTOGRAM["commit"])
    os.close(fd)
    return got


@settings(max_examples=50, deadline=None, derandomize=True)   # two forks each
@given(st.lists(st.tuples(st.integers(0, 1 << 40), st.integers(1, 5)), max_size=20))
def test_buckets(seen: list[tuple[int, int]]) -> None:
    """Uses a forked child's region, because Python cannot read a process's private meters."""
    before, sum_before = observed([])
    counts, total = observed(seen)
    expected = [0] * 15
    for ns, times in seen:
        expected[bisect_left(BOUNDS[HISTOGRAM["commit"]], ns)] += times
    assert [now - then for now, then in zip(counts, before, strict=True)] == expected
    assert total - sum_before == sum(ns * times for ns, times in seen)


def test_requests_are_recorded_in_batches(tmp_path: Path) -> None:
    path = str(tmp_path / "counters")
    Path(path).write_bytes(bytes(8))
    meters.create(path, 1)
    write(
        path, meters.APPLIER,
        *[f"meters.count_request({int(Kind.PUT)}, 0)"] * 3,
        f"meters.count_request({int(Kind.PUT)}, {int(Code.NO_SPACE)})",
        f"meters.count_request({int(Kind.TXN)}, 0)",
        f"meters.count_request({int(Kind.LEASE_GRANT)}, 0)",
        "meters.count_applied(6_000_000)",
        "meters.count_applied(6_000_000)",
    )  # fmt: skip
    region = Region(path, meters.APPLIER)

    def counted(operation: str, refused: int = 0) -> tuple[int, int]:
        at = HISTOGRAM["apply"] + 2 * OPERATIONS.index(operation) + refused
        counts, total = region.histogram(at)
        return sum(counts), total

    assert counted("Put") == (3, 3_000_000)
    assert counted("Put", 1) == (1, 1_000_000)
    assert counted("Txn") == (1, 1_000_000)
    assert counted("DeleteRange") == (0, 0)
    assert region.get(SLOT["txns"]) == 1
    assert region.get(SLOT["leases_granted"]) == 1
    assert region.get(SLOT["slow_applies"]) == 0
