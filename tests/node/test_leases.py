"""Tests leases on a running node: expiry, restarts, and stalled or killed processes."""

import contextlib
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode._core.codec.messages import encode_lease, encode_put
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
from kvnode.client.client import Client
from kvnode.client.results import decode
from tests.oracle.requests import LeaseGrant
from tests.support.clients.outcomes import Pending, call_all, start_all
from tests.support.servers.etcd import find, why_missing
from tests.support.servers.node import Node
from tests.support.servers.node_storage import metric
from tests.support.servers.process import send_signal
from tests.support.waiting import wait_until

SHAPES: dict[str, dict[str, str]] = {
    "unix": {},
    "read-index": {"KVNODE_TEST_READ_INDEX": "1"},
    "two-gateways": {"KVNODE_GATEWAYS": "2"},
}
LONG = b"L" * 2000


@pytest.fixture(scope="module", params=sorted(SHAPES))
def node(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Node]:
    """A running node in each configuration. Tests must not leave leases behind."""
    made = Node(tmp_path_factory.mktemp("node") / "data", env=SHAPES[request.param])
    made.start()
    yield made
    made.stop()
    made.fsck()


@pytest.fixture
def single_node(tmp_path: Path) -> Iterator[Node]:
    """A node that checkpoints the remaining TTL of long leases every second."""
    made = Node(tmp_path / "data", env={"KVNODE_TEST_LEASE_CHECKPOINT_SECONDS": "1"})
    made.start()
    yield made
    made.stop()
    made.fsck()


@contextlib.contextmanager
def stopped(node: Node, role: str) -> Iterator[None]:
    """Suspends one of the node's processes for the duration of the block."""
    pid = next(pid for name, pid in node.process_ids().items() if name.startswith(role))
    send_signal(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_expiry_deletes_all_keys_in_one_revision(node: Node) -> None:
    with Client(node.endpoint) as client:
        granted = time.monotonic()  # the lease starts before its response arrives
        lease = client.grant(2)
        assert lease.ttl == 2 and lease.id > 0
        for key in (b"b", LONG, b"a"):
            client.put(key, b"v", lease=lease.id)
        client.put(b"c", b"v")
        before = client.range(b"\0", b"\0")
        assert before.count == 4
        left = client.time_to_live(lease.id, keys=True)
        assert left.keys == [LONG, b"a", b"b"] and left.ttl in (1, 2) and left.granted_ttl == 2
        wait_until(lambda: client.range(b"\0", b"\0").count < 4)
        assert time.monotonic() - granted >= 2
        after = client.range(b"\0", b"\0")
        assert after.count == 1 and after.header.revision == before.header.revision + 1
        assert client.time_to_live(lease.id).ttl == -1
        assert client.keep_alive(lease.id).ttl == 0
        with pytest.raises(RequestError) as refused:
            client.put(b"d", b"v", lease=lease.id)
        assert refused.value.code == Code.LEASE_NOT_FOUND


def test_a_lease_that_expires_under_a_corrupt_alarm_ends_afterwards(single_node: Node) -> None:
    with Client(single_node.endpoint, timeout=60) as client:
        lease = client.grant(2)
        client.alarms("ACTIVATE", "CORRUPT", lease.header.member_id)
        wait_until(lambda: metric(single_node, "etcd_debugging_server_lease_expired_total") > 0)
        client.alarms("DEACTIVATE", "CORRUPT", lease.header.member_id)
        wait_until(lambda: client.time_to_live(lease.id).ttl == -1)


@pytest.mark.smoke
@pytest.mark.quick_cases(1)
def test_basic_lease_operations(node: Node) -> None:
    with Client(node.endpoint) as client:
        for number, ttl in ((7, 500), (8, 100), (-9, 300)):
            assert number == client.grant(ttl, number).id
        assert [lease.id for lease in client.leases().leases] == [8, -9, 7]
        with pytest.raises(RequestError) as refused:
            client.grant(100, 7)
        assert refused.value.code == Code.LEASE_EXIST
        client.put(b"k", b"v", lease=7)
        last = client.put(b"k", b"w", lease=8).header.revision
        assert list(client.time_to_live(7, keys=True).keys) == []
        client.defragment()
        assert list(client.time_to_live(8, keys=True).keys) == [b"k"]
        assert client.keep_alive(-9).ttl == 300
        assert client.revoke(8).header.revision == last + 1
        assert client.get(b"k") is None
        # A keep-alive sees every grant and revoke that was acknowledged before it started.
        for number in range(200):
            client.grant(60, 1000 + number)
            assert client.keep_alive(1000 + number).ttl == 60
            client.revoke(1000 + number)
            assert client.keep_alive(1000 + number).ttl == 0
        client.revoke(7)
        client.revoke(-9)


@pytest.mark.slow(seconds=20)
def test_clean_restart_preserves_remaining_ttls(single_node: Node) -> None:
    with Client(single_node.endpoint) as client:
        client.grant(30, 7)
        client.grant(30, 8)
        client.put(b"k", b"v", lease=7)
        wait_until(lambda: client.time_to_live(7).ttl <= 26)
        client.keep_alive(8)
        began = time.monotonic()
        left = [client.time_to_live(lease).ttl for lease in (7, 8)]
    single_node.stop()
    single_node.start()
    with Client(single_node.endpoint) as client:
        again = [client.time_to_live(lease).ttl for lease in (7, 8)]
        for now, then in zip(again, left, strict=True):
            assert then - 1 - (time.monotonic() - began) <= now <= then + 1
        renewed = time.monotonic()
        assert client.keep_alive(7).ttl == 30
        assert client.time_to_live(7, keys=True).ttl >= 29 - (time.monotonic() - renewed)
    single_node.kill()
    single_node.start()
    with Client(single_node.endpoint) as client:
        ttl = client.time_to_live(7).ttl
        assert ttl >= 29 - (time.monotonic() - renewed), "the crash lost a keep-alive"


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("victim", ["node", "consensus", "applier"])
def test_crash_preserves_checkpointed_ttls(single_node: Node, victim: str) -> None:
    with Client(single_node.endpoint) as client:
        granted = time.monotonic()
        client.grant(60, 7)
        client.put(b"k", b"v", lease=7)
        wait_until(lambda: client.time_to_live(7).ttl <= 55)
        if victim == "node":
            single_node.kill()
            single_node.start()
        else:
            single_node.kill_process(victim)
        ttl = client.time_to_live(7, keys=True, timeout=20).ttl
        assert 59 - (time.monotonic() - granted) <= ttl <= 57
        assert list(client.time_to_live(7, keys=True).keys) == [b"k"]
        assert client.keep_alive(7).ttl == 60
        client.grant(2, 9)
        client.put(b"n", b"v", lease=9)
        wait_until(lambda: client.get(b"n") is None)


@pytest.mark.parametrize(
    "role",
    [
        "consensus",
        pytest.param("gateway", marks=pytest.mark.slow),
        pytest.param("applier", marks=pytest.mark.slow),
    ],
)
def test_a_stalled_process_expires_nothing_early(tmp_path: Path, role: str) -> None:
    node = Node(tmp_path / "data")
    with node, Client(node.endpoint, timeout=30) as client:
        leases, ttl, stall_seconds = range(1, 40), 5, 8
        renewals = [(Kind.LEASE_KEEP_ALIVE, encode_lease(lease)) for lease in leases]

        def are_renewed(pending: list[Pending]) -> bool:
            return all(decode(Kind.LEASE_KEEP_ALIVE, call.result()).ttl == ttl for call in pending)

        # One at a time, these writes would take longer than the TTL on a slow machine.
        grants = [(Kind.LEASE_GRANT, LeaseGrant(lease, ttl).encode()) for lease in leases]
        puts = [(Kind.PUT, encode_put(b"k%d" % lease, b"v", lease)) for lease in leases]
        call_all(client, grants + puts)
        assert are_renewed(start_all(client, renewals))
        with stopped(node, role):
            pending = start_all(client, renewals)
            began = time.monotonic()
            if role == "applier":
                # Keep-alives do not need the applier, so they still succeed.
                while time.monotonic() - began < stall_seconds:
                    assert are_renewed(start_all(client, renewals))
            wait_until(lambda: time.monotonic() - began > stall_seconds)
        assert are_renewed(pending)
        assert are_renewed(start_all(client, renewals))
        assert client.range(b"k", b"l").count == len(leases)
        wait_until(lambda: client.range(b"k", b"l").count == 0)
    node.fsck()


def test_keep_alives_survive_a_crash_of_each_process(tmp_path: Path) -> None:
    node = Node(tmp_path / "data")
    with node, Client(node.endpoint, timeout=30) as client:
        for lease in range(1, 20):
            client.grant(10, lease)
        for role in ("consensus", "applier", "gateway", "consensus"):
            node.kill_process(role)
            for lease in range(1, 20):
                assert client.keep_alive(lease).ttl == 10
        assert len(client.leases().leases) == 19
    node.fsck()


@pytest.mark.slow(seconds=150)
def test_a_hundred_thousand_leases_are_kept_alive(tmp_path: Path) -> None:
    keeper = find("keeper")
    if keeper is None:
        pytest.skip(why_missing())
    node = Node(tmp_path / "data")
    with node:
        began = node.cpu_seconds()
        done = subprocess.run(
            [
                str(keeper),
                "-endpoints",
                f"127.0.0.1:{node.port}",
                "-leases",
                "100000",
                "-ttl",
                "10",
                "-seconds",
                "30",
            ],
            check=True,
            capture_output=True,
            text=True,
            timeout=240,
        )
        figures = json.loads(done.stdout)
        print(figures, "node CPU seconds:", round(node.cpu_seconds() - began, 2))
        assert figures["lost"] == figures["late"] == 0
        assert figures["left"] == 100_000 and figures["answered"] == figures["sent"]
        assert figures["sent"] > 800_000
        with Client(node.endpoint, timeout=60) as client:
            # Without keep-alives, all leases expire at a limited rate.
            wait_until(lambda: not client.leases().leases, seconds=200, pause=1)
    node.fsck()
