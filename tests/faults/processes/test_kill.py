"""Kills one process or the whole node, at random times and at named failpoints.

Clients write throughout. No acknowledged write may be lost or executed twice, and no batch may be
partly applied.
"""

import random
import statistics
import time
from pathlib import Path

import pytest

from kvnode.base.codes import Kind
from kvnode.base.errors import UnavailableError, UncertainError
from kvnode.base.failpoint import FOLDER_VARIABLE, VARIABLE
from kvnode.client.client import Client
from kvnode.client.messages import put_request
from tests.faults.flush_points import FLUSH_POINTS, SMALL_TABLES
from tests.faults.history import Verdict, Writers
from tests.faults.processes.kills import FLAGS, count_orphans, kill_node, wait_restarted
from tests.support.clients.outcomes import Outcome, outcome_of, start_all, wait_all
from tests.support.servers.node import Node
from tests.support.servers.process import descendants
from tests.support.waiting import wait_until

ROLES = ("gateway", "consensus", "applier")
POINTS = (
    "gateway:drain", "gateway:proposed", "gateway:results", "gateway:flushed",
    "consensus:proposed", "consensus:submitted", "consensus:persisted", "consensus:commit-sending",
    "consensus:commit-sent", "applier:fed", "applier:apply", "applier:committed",
    "applier:results",
)  # fmt: skip
SERIAL_POINTS = (
    ("consensus:submitted", 40),
    ("consensus:persisted", 41),
    ("consensus:commit-sent", 43),
    ("applier:apply", 30),
    ("applier:committed", 50),
    ("applier:results", 50),
)
NODE_POINTS = ("supervisor:started", "supervisor:death", "supervisor:restarted")
DEFRAG_POINTS = ("applier:defrag-copy", "applier:defrag-switch", "applier:defrag-switched")


class Probe:
    """Measures the seconds from a kill until new requests succeed."""

    def __init__(self, endpoint: str) -> None:
        self.client = Client(endpoint, timeout=30, name="probe")
        self.client.put(b"probe")

    def recovery(self, killed: float) -> float:
        self.client.put(b"probe")
        self.client.get(b"probe")
        return time.monotonic() - killed


def figures(name: str, times: list[float]) -> str:
    if not times:
        return f"{name}: none"
    return (
        f"{name}: {len(times)}, recovery p50 {statistics.median(times) * 1000:.0f} ms, "
        f"max {max(times) * 1000:.0f} ms"
    )


def kill_at_random(folder: Path, kills: int, seed: int) -> Verdict:
    """Kills a random process `kills` times. Every eighth kill hits the supervisor."""
    rng = random.Random(seed)
    node = Node(folder / "data", *FLAGS)
    node.start()
    writers = Writers(node.endpoint, seed=seed, pause=0.01)
    times: dict[str, list[float]] = {role: [] for role in (*ROLES, "node")}
    orphans = 0
    try:
        writers.start()
        probe = Probe(node.endpoint)
        for number in range(kills):
            writers.wait_answered(rng.choice((1, 30, 100)))
            role = "node" if number % 8 == 7 else rng.choice(ROLES)
            if role == "node":
                orphans += kill_node(node)
                begun = time.monotonic()
                node.start()
                times[role].append(probe.recovery(begun))
                continue
            dead = node.kill_process(role)
            times[role].append(probe.recovery(time.monotonic()))
            wait_restarted(node, role, dead)
        writers.finish()
        verdict = writers.check()
    finally:
        node.stop()
    node.fsck()
    print(f"\nkilled at random moments, seed {seed}: {verdict}; orphans: {orphans}")
    for role, seconds in times.items():
        print(f"  {figures(role, seconds)}")
    assert orphans == 0
    return verdict


def large_value(number: int) -> bytes:
    """Every third value fits no table. The others fill one."""
    return b"%08d" % number * (150_000 if number % 3 == 0 else 40_000)


def put_large_until(node: Node, fired_file: Path) -> int:
    """Overwrites one key until the failpoint has fired. Returns the number of puts."""
    with Client(node.endpoint, timeout=60) as client:
        for number in range(1, 200):
            client.put(b"large", large_value(number))
            if fired_file.exists():
                return number
    raise AssertionError(f"{fired_file.name} was not reached")


def kill_at_point(folder: Path, point: str, nth: int, seed: int) -> tuple[Verdict, float]:
    """Kills one process at a failpoint, and later the whole node.

    Returns the verdict and the recovery time after the first kill.
    """
    fired = folder / "fired"
    fired.mkdir(parents=True)
    name = f"{point}:{nth}"
    settings = SMALL_TABLES if point in FLUSH_POINTS else {}
    node = Node(
        folder / "data", *FLAGS, env={VARIABLE: name, FOLDER_VARIABLE: str(fired), **settings}
    )
    node.start()
    try:
        writers = Writers(node.endpoint, seed=seed, count=2)
        writers.start()
        if point in DEFRAG_POINTS:
            writers.wait_answered(20)
            with Client(node.endpoint, timeout=10) as client, pytest.raises(UncertainError):
                client.defragment()
        large = put_large_until(node, fired / name) if point in FLUSH_POINTS else 0
        wait_until((fired / name).exists, name)
        killed = time.monotonic() - (time.time() - (fired / name).stat().st_mtime)
        recovery = Probe(node.endpoint).recovery(killed)
        writers.wait_answered(20)
        kill_node(node)
        node.start()
        writers.wait_answered(20)
        writers.finish()
        verdict = writers.check()
        if large:
            with Client(node.endpoint, timeout=60) as client:
                kv = client.get(b"large")
            assert (kv.version, kv.value) == (large, large_value(large))
    finally:
        node.stop()
    node.fsck()
    return verdict, recovery


def kill_at_points(folder: Path, points: list[tuple[str, int]], seed: int) -> None:
    times: list[float] = []
    acknowledged = repeated = 0
    for number, (point, nth) in enumerate(points):
        verdict, recovery = kill_at_point(folder / str(number), point, nth, seed + number)
        assert verdict.ok, f"{point}:{nth}: {verdict}\n" + "\n".join(verdict.notes)
        times.append(recovery)
        acknowledged += verdict.acknowledged
        repeated += verdict.repeated
    print(
        f"\nkilled at {len(points)} named points, then the node: acknowledged {acknowledged}, "
        f"lost 0, doubled 0, half batches 0, answered from the window {repeated}; "
        f"{figures('processes', times)}"
    )


@pytest.mark.smoke
def test_ten_kills_at_random_moments(tmp_path: Path) -> None:
    verdict = kill_at_random(tmp_path, 10, seed=1)
    assert verdict.ok, "\n".join(verdict.notes)
    assert verdict.unknown == 0 and verdict.refused == 0


def test_some_named_points(tmp_path: Path) -> None:
    kill_at_points(
        tmp_path,
        [
            ("applier:committed", 20),
            ("consensus:persisted", 15),
            ("applier:flush-committed", 2),
        ],
        seed=10,
    )


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize(("point", "nth"), SERIAL_POINTS)
def test_failpoints_with_one_request_at_a_time(tmp_path: Path, point: str, nth: int) -> None:
    """Kills a process while one client sends one request at a time.

    A read must see the preceding write, and each write must be executed once.
    """
    name = f"{point}:{nth}"
    node = Node(tmp_path / "data", *FLAGS, env={VARIABLE: name, FOLDER_VARIABLE: str(tmp_path)})
    node.start()
    try:
        with Client(node.endpoint, timeout=20) as client:
            for number in range(400):
                key = b"k%d" % (number % 10)
                revision = client.put(key, b"%d" % number).header.revision
                if number % 4 == 0:
                    kv = client.get(key, serializable=number % 8 == 0)
                    assert (kv.value, kv.mod_revision) == (b"%d" % number, revision)
        assert (tmp_path / name).exists()
        kill_node(node)
        node.start()
        with Client(node.endpoint, timeout=20) as client:
            for number in range(10):
                kv = client.get(b"k%d" % number)
                assert (kv.value, kv.version) == (b"%d" % (390 + number), 40)
    finally:
        node.stop()
    node.fsck()


@pytest.mark.slow
def test_supervisor_failpoints(tmp_path: Path) -> None:
    """The supervisor dies while starting its children or while restarting one."""
    orphans = 0
    for number, point in enumerate(NODE_POINTS):
        folder = tmp_path / str(number)
        folder.mkdir()
        name = f"{point}:1"
        node = Node(folder / "data", *FLAGS, env={VARIABLE: name, FOLDER_VARIABLE: str(folder)})
        if point == "supervisor:started":
            with pytest.raises(RuntimeError):
                node.start()
        node.start()
        writers = Writers(node.endpoint, seed=number, count=2)
        writers.start()
        writers.wait_answered(20)
        if point != "supervisor:started":
            below = descendants(node.pid)
            node.kill_process("applier")
            wait_until((folder / name).exists, name)
            orphans += count_orphans(below)
            node.kill()
            node.start()
        writers.wait_answered(20)
        writers.finish()
        verdict = writers.check()
        node.stop()
        node.fsck()
        assert verdict.ok and verdict.unknown == 0, "\n".join(verdict.notes)
    print(f"\nsupervisor killed at {len(NODE_POINTS)} points: orphans {orphans}, nothing lost")
    assert orphans == 0


@pytest.mark.slow(seconds=20)
def test_check_fails_without_deduplication(tmp_path: Path) -> None:
    """The check must detect duplicates when exactly-once execution is disabled."""
    node = Node(tmp_path / "data", *FLAGS, env={"KVNODE_TEST_NO_WINDOW": "1"})
    node.start()
    try:
        writers = Writers(node.endpoint, seed=3)
        writers.start()
        verdict = Verdict()
        for _ in range(12):
            writers.wait_answered(60)
            node.kill_process("applier")
        writers.finish()
        verdict = writers.check()
    finally:
        node.stop()
    print(f"\nwindow switched off: {verdict}")
    assert verdict.doubled > 0


@pytest.mark.slow(seconds=300)
def test_hundred_and_forty_kills(tmp_path: Path) -> None:
    verdict = kill_at_random(tmp_path, 140, seed=200)
    assert verdict.ok, "\n".join(verdict.notes)
    assert verdict.unknown == 0 and verdict.refused == 0


@pytest.mark.slow(seconds=200)
def test_fifty_named_points(tmp_path: Path) -> None:
    rng = random.Random(200)
    points = [(point, rng.choice((1, 7, 40))) for point in POINTS for _ in range(4)]
    kill_at_points(tmp_path / "points", points, seed=200)


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("point", FLUSH_POINTS)
def test_flush_failpoints(tmp_path: Path, point: str) -> None:
    """The list of tables changes twice at startup, and then for each freeze and each drop."""
    passes = (1, 2, 5, 6) if "tables-" in point else (1, 4)
    kill_at_points(tmp_path, [(point, nth) for nth in passes], seed=300)


@pytest.mark.slow
def test_defragmentation_failpoints(tmp_path: Path) -> None:
    kill_at_points(tmp_path, [(point, 1) for point in DEFRAG_POINTS], seed=400)


def test_requests_without_a_session_are_answered(tmp_path: Path) -> None:
    """Only the gateway can retry these requests, and it must do so when the applier dies."""
    node = Node(tmp_path / "data", *FLAGS)
    node.start()
    count = 0
    try:
        with Client(node.endpoint, timeout=20, session=False) as client:
            for _ in range(8):
                sent = []
                dead = 0
                for turn in range(30):
                    sent += start_all(
                        client, [(Kind.PUT, put_request(b"n/%d" % i)) for i in range(10)]
                    )
                    time.sleep(0.001)
                    if turn == 5:
                        dead = node.kill_process("applier")
                wait_all(sent)
                count += len(sent)
                assert all(outcome_of(p) is Outcome.EXECUTED for p in sent)
                wait_restarted(node, "applier", dead)
            versions = sum(kv.version for kv in client.range(b"n/", prefix=True).kvs)
    except (UnavailableError, UncertainError) as error:
        raise AssertionError("\n".join(node.tail)) from error
    finally:
        node.stop()
    node.fsck()
    assert versions == count
