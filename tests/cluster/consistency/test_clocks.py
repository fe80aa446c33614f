"""Checks that wall clock jumps have no effect, so leases expire neither early nor late.

libfaketime is preloaded to fake the wall clock. The monotonic clock is not changed.
"""

import platform
import re
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as pb
from kvnode.proto.kvnodepb_pb2 import RevisionAtRequest
from tests.cluster.nemesis import Trial, trial
from tests.support.clients.users import Server
from tests.support.faults.corruption import page
from tests.support.servers.cluster import Cluster, serving
from tests.support.waiting import wait_until

LIBRARY = Path(f"/usr/lib/{platform.machine()}-linux-gnu/faketime/libfaketimeMT.so.1")
HOUR = 3600
KEPT_SECONDS = 5


class Clocks:
    """Keeps each member's clock offset in a file, which libfaketime reads on every call."""

    def __init__(self, folder: Path, cluster: Cluster) -> None:
        self.files = []
        for number, node in enumerate(cluster.nodes):
            file = folder / f"clock{number}"
            file.write_text("+0")
            node.env |= {
                "LD_PRELOAD": str(LIBRARY),
                "FAKETIME_TIMESTAMP_FILE": str(file),
                "FAKETIME_NO_CACHE": "1",
                "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            }
            self.files.append(file)

    def jump(self, member: int, seconds: int) -> None:
        new = self.files[member].with_suffix(".new")
        new.write_text(f"{seconds:+d}")
        new.rename(self.files[member])


class Keeper(threading.Thread):
    """Keeps one lease alive. `early` records each time it expired before its TTL."""

    def __init__(self, endpoints: str) -> None:
        super().__init__(daemon=True)
        self.endpoints = endpoints
        self.ending = threading.Event()
        self.early: list[float] = []
        self.count = 0

    def run(self) -> None:
        with Client(self.endpoints, timeout=20) as client:
            lease = 0
            while not self.ending.wait(0.2):
                if not lease:
                    asked = time.monotonic()
                    lease = client.grant(KEPT_SECONDS).id
                before, asked = asked, time.monotonic()
                if client.keep_alive(lease).ttl:
                    self.count += 1
                    continue
                # The TTL started no earlier than the previous request was sent.
                if time.monotonic() - before < KEPT_SECONDS:
                    self.early.append(time.monotonic() - before)
                lease = 0


def clock_in(clock: str, node_env: dict[str, str], python: str) -> str:
    return subprocess.run(
        [python, "-c", f"import time; print(int(time.{clock}()))"],
        env=node_env,
        capture_output=True,
        text=True,
        check=True,
    ).stdout


@pytest.mark.slow
def test_wall_clocks_jump(tmp_path: Path) -> None:
    if not LIBRARY.exists():
        reason = "needs libfaketime (as root: apt-get install libfaketime)"
        print(f"skipped: {reason}")
        pytest.skip(reason)
    cluster = Cluster(tmp_path, 3, "--flush-interval", "200ms")
    clocks = Clocks(tmp_path, cluster)
    with trial("wall clocks jumped", lambda: cluster) as made:
        with Client(cluster.endpoints, timeout=20) as client:
            long, short = client.grant(900).id, client.grant(3).id
            keeper = Keeper(cluster.endpoints)
            keeper.start()
            for turn, seconds in enumerate((HOUR, -HOUR, 600, -600, 24 * HOUR, 0)):
                shift_clock(made, clocks, turn, seconds)
                made.wait_ops(150)
            wait_until(lambda: client.time_to_live(short).ttl < 0, "the short lease's expiry")
            assert client.time_to_live(long).ttl > 400
            keeper.ending.set()
            keeper.join(30)
            assert not keeper.early and keeper.count > 10, (keeper.early, keeper.count)
        check_faketime(clocks, cluster)


@pytest.mark.slow(seconds=15)
@pytest.mark.skipif(not LIBRARY.exists(), reason="needs libfaketime")
def test_members_report_a_wrong_clock(tmp_path: Path) -> None:
    def skews() -> list[list[int]]:
        """Returns each member's skews in hours."""
        found = (
            re.findall(
                r"^kvnode_peer_clock_skew_seconds\S+ (\S+)", page(node, "/metrics"), re.MULTILINE
            )
            for node in cluster.nodes
        )
        return [sorted(round(float(text) / HOUR) for text in texts) for texts in found]

    cluster = Cluster(tmp_path, 3)
    clocks = Clocks(tmp_path, cluster)
    with serving(cluster):
        for hours, expected in ((-1, [[1, 1], [0, 1], [0, 1]]), (0, [[0, 0]] * 3)):
            clocks.jump(0, hours * HOUR)
            wait_until(lambda expected=expected: skews() == expected, "the skews")


@pytest.mark.slow(seconds=15)
@pytest.mark.skipif(not LIBRARY.exists(), reason="needs libfaketime (apt-get install libfaketime)")
def test_stamps_follow_the_leaders_clock(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, "--election-timeout", "5000")
    clocks = Clocks(tmp_path, cluster)
    with serving(cluster):
        servers = [Server(node.port) for node in cluster.nodes]
        first = cluster.nodes.index(cluster.leader())
        second = (first + 1) % 3

        def put() -> Any:
            """Writes through the third member, and reads the same stamp from all."""
            servers[first - 1].done("KV/Put", pb.PutRequest(key=b"k"))
            read = pb.RangeRequest(key=b"k", stamps=True)
            kvs = [server.done("KV/Range", read).kvs[0] for server in servers]
            assert kvs == kvs[:1] * 3
            return kvs[0]

        def revision_at(time_ms: int) -> Any:
            return servers[second].call(
                Kind.REVISION_AT.request.rpc, RevisionAtRequest(time_ms=time_ms)
            )

        clocks.jump(first - 1, 1000 * HOUR)
        start = put()
        assert abs(start.stamp.time_ms / 1000 - time.time()) < HOUR
        clocks.jump(first, HOUR)
        ahead = put()
        assert ahead.stamp.time_ms >= start.stamp.time_ms + 1000 * HOUR
        clocks.jump(first, HOUR - 59)
        assert put().stamp.time_ms >= ahead.stamp.time_ms

        clocks.jump(second, HOUR // 2)
        target = cluster.status(cluster.nodes[second]).header.member_id
        servers[first].done("Maintenance/MoveLeader", pb.MoveLeaderRequest(targetID=target))
        corrected = put()
        assert start.stamp.time_ms < corrected.stamp.time_ms < ahead.stamp.time_ms
        assert revision_at(start.stamp.time_ms).revision == start.mod_revision
        assert revision_at(corrected.stamp.time_ms) == Code.TIME_AMBIGUOUS.status
        assert revision_at(ahead.stamp.time_ms + 1000 * HOUR).revision == corrected.mod_revision
        for server in servers:
            server.channel.close()


def shift_clock(made: Trial, clocks: Clocks, turn: int, seconds: int) -> None:
    """Shifts the clock of the leader or a follower in turn. In round 4, also kills the leader."""
    leader = made.cluster.nodes.index(made.cluster.leader())
    clocks.jump((leader + turn) % 3, seconds)
    made.faults += 1
    if turn == 4:
        node = made.kill_leader()
        made.wait_ops()
        node.start()


def check_faketime(clocks: Clocks, cluster: Cluster) -> None:
    """Checks that a program with a member's environment really sees the wall clock jump."""
    clocks.jump(0, HOUR)
    wall = int(clock_in("time", cluster.nodes[0].env, sys.executable))
    assert wall > time.time() + HOUR - 60
    assert int(clock_in("monotonic", cluster.nodes[0].env, sys.executable)) < time.monotonic() + 60
