"""Tests the repair of a member whose data is corrupt or has diverged.

The member must raise an alarm, stop serving, and end up with the same state as the others, which
keep serving throughout.
"""

import signal
import time
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvnode.base.codes import Kind
from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as rpcpb
from tests.support.faults.corruption import (
    REFUSAL,
    Pages,
    Probe,
    Reader,
    alarmed,
    crash_applier,
    database_file,
    disarm,
    flip,
    follow,
    held,
    load,
    member_id,
    page,
    refusal,
)
from tests.support.servers.cluster import Cluster, checked
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

FLAGS = ("--flush-interval", "100ms", "--scrub-period", "2s")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three members. At the end, their hashes are compared and each database is verified."""
    with checked(Cluster(tmp_path, 3, *FLAGS)) as made:
        yield made


def healthy(cluster: Cluster, victim: Node) -> list[Node]:
    return [node for node in cluster.nodes if node is not victim]


def wait_quarantined(cluster: Cluster, victim: Node) -> None:
    """Waits until requests, health checks and Status all report that the member is corrupt."""
    wait_until(lambda: refusal(victim, write=True) == refusal(victim, write=False) == REFUSAL)
    alarm = '503 {"health":"false","reason":"ALARM CORRUPT"}'
    wait_until(lambda: page(victim, "/health").startswith(alarm))
    failed = "503 [-]data_corruption failed: alarm activated: CORRUPT"
    wait_until(lambda: page(victim, "/readyz/data_corruption").startswith(failed))
    wait_until(
        lambda: any(e.startswith("in quarantine: ") for e in cluster.status(victim).errors),
        retry_on=grpc.RpcError,
    )


@pytest.mark.slow(seconds=20)
def test_flipped_bytes_in_a_follower_and_in_the_leader(cluster: Cluster) -> None:
    cluster.start()
    load(cluster.leader())
    cluster.settle()
    for who in ("follower", "leader"):
        victim = cluster.leader() if who == "leader" else cluster.followers()[0]
        ident, before = member_id(cluster, victim), database_file(victim)
        others = healthy(cluster, victim)
        with Probe(others[0]) as first, Probe(others[1]) as other, Pages(others[1]) as pages:
            with held(victim):
                flip(victim, 9)
                wait_quarantined(cluster, victim)
            course = follow(cluster, victim, ident, time.monotonic())
        assert database_file(victim) != before, "the database was not replaced"
        assert first.served and other.served
        # There is briefly no leader while a corrupt leader transfers leadership.
        assert not [text for text in pages.seen if "CORRUPT" in text], pages.seen
        assert not first.refused and not other.refused, (first.refused, other.refused)
        silent = max(first.longest, other.longest)
        print(
            f"\n{who}, scrub period 2 s: {course}; others served {first.served + other.served} "
            f"rounds, longest outage {silent:.2f} s"
        )


@pytest.mark.slow(seconds=20)
def test_diverged_member_is_repaired(cluster: Cluster) -> None:
    """The member's hash differs from the majority's, although all its records are intact."""
    victim = cluster.nodes[1]
    victim.env["KVNODE_TEST_APPLY_BUG"] = "seeded-bug-value:seeded-bug-valuf"
    cluster.start()
    ident = member_id(cluster, victim)
    load(cluster.leader())
    cluster.settle()
    others = healthy(cluster, victim)
    with Probe(others[0]) as first, Probe(others[1]) as other, Reader(victim, b"k") as look:
        with held(victim):
            with Client(others[0].endpoint, timeout=60) as client:
                client.put(b"k", b"seeded-bug-value")
            wait_quarantined(cluster, victim)
            wait_until(lambda: REFUSAL in look.seen)
        course = follow(cluster, victim, ident, time.monotonic())
        wait_until(lambda: look.seen[-1] == b"seeded-bug-value")
    later = look.seen[look.seen.index(REFUSAL) :]
    assert b"seeded-bug-valuf" not in later, later
    assert not [r for r in first.refused + other.refused if "corrupt" in r]
    logs = "\n".join("\n".join(node.tail) for node in cluster.nodes)
    assert "a majority has" in logs
    print(
        f"\napply bug: {course}; others served {first.served + other.served} rounds, longest "
        f"outage {max(first.longest, other.longest):.2f} s"
    )
    assert not any(alarmed(cluster.status(node)) for node in cluster.nodes)


POINTS = (
    "applier:quarantine-written:1", "applier:repair-renamed:1", "applier:repair-switched:1",
    "consensus:snapshot-durable:1", "consensus:snapshot-install:1",
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("point", POINTS)
def test_process_crashes_during_the_repair(tmp_path: Path, point: str) -> None:
    cluster = Cluster(tmp_path, 3, *FLAGS)
    fired = tmp_path / "fired"
    fired.mkdir()
    victim = cluster.nodes[2]
    victim.env |= {"KVNODE_FAILPOINT": point, "KVNODE_FAILPOINT_DIR": str(fired)}
    try:
        cluster.start()
        load(cluster.leader())
        cluster.settle()
        ident = member_id(cluster, victim)
        flip(victim, 4)
        print(f"\n{point}: {follow(cluster, victim, ident, time.monotonic())}")
        assert [path.name for path in fired.iterdir()] == [point], "the failpoint was not reached"
        cluster.settle()
        cluster.stop()
    finally:
        cluster.kill()
    cluster.fsck()


@pytest.mark.slow
def test_the_node_is_killed_while_it_is_in_quarantine(cluster: Cluster) -> None:
    """The quarantine file survives a restart. The other appliers are suspended to delay repair."""
    cluster.start()
    load(cluster.leader())
    cluster.settle()
    victim = cluster.followers()[0]
    ident = member_id(cluster, victim)
    quarantine_file = victim.data_dir / "member" / "state" / "QUARANTINE"
    others = healthy(cluster, victim)
    for node in others:
        node.signal_processes(signal.SIGSTOP, "applier")  # so they cannot create a snapshot
    flip(victim, 4)
    wait_until(quarantine_file.exists)
    victim.kill()
    for node in others:
        node.signal_processes(signal.SIGCONT, "applier")
    assert quarantine_file.exists()
    before = database_file(victim)
    began = time.monotonic()
    victim.start()
    print(f"\nkilled in quarantine: {wait_serving(cluster, victim, ident, began)}")
    assert database_file(victim) != before and not quarantine_file.exists()


def wait_serving(cluster: Cluster, victim: Node, ident: int, began: float) -> str:
    """Waits until the member serves again. Its alarm may already have been cleared."""
    wait_until(
        lambda: not any(ident in alarmed(cluster.status(node)) for node in cluster.nodes),
        retry_on=grpc.RpcError,
    )
    wait_until(lambda: not refusal(victim, write=True))
    return f"served again after {time.monotonic() - began:.2f} s"


@pytest.mark.slow
def test_quarantine_file_cannot_be_written_at_first(cluster: Cluster) -> None:
    """The corrupt database is not served, even if the applier restarts, and is repaired later."""
    cluster.start()
    load(cluster.leader())
    cluster.settle()
    victim = cluster.followers()[0]
    ident = member_id(cluster, victim)
    quarantine_file = victim.data_dir / "member" / "state" / "QUARANTINE"
    obstacle = quarantine_file.with_name("QUARANTINE.part")
    obstacle.mkdir()
    key = b"key/%d" % flip(victim, 4)
    wait_until(lambda: refusal(victim, write=False) == REFUSAL)
    with Reader(victim, key) as look:
        for _ in range(2):
            pid = victim.kill_process("applier")
            wait_until(lambda: victim.process_ids().get("applier", pid) != pid)  # noqa: B023
            time.sleep(1)  # long enough for a bug to resume serving
    assert look.seen == [REFUSAL] and not quarantine_file.exists()
    began = time.monotonic()
    obstacle.rmdir()
    print(f"\ndelayed quarantine file: {wait_serving(cluster, victim, ident, began)}")


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("who", ["leader", "follower"])
def test_crashes_trigger_a_repair_only_if_the_others_have_a_quorum(
    cluster: Cluster, who: str
) -> None:
    cluster.start()
    absent, follower = cluster.followers()
    victim = cluster.leader() if who == "leader" else follower
    ident, before = member_id(cluster, victim), database_file(victim)
    absent.kill()
    crash_applier(victim, *3 * [signal.SIGABRT])
    victim.wait_line("no quorum is known to work without this member")
    load(victim)
    assert database_file(victim) == before

    absent.start()
    cluster.settle()
    crash_applier(victim, signal.SIGSEGV)
    began = time.monotonic()
    print(f"\ncrashes in the database: {follow(cluster, victim, ident, began)}")
    assert database_file(victim) != before
    assert "crashed applier repeatedly" in "\n".join(victim.tail)


@pytest.mark.slow
def test_applier_reads_a_corrupt_record(tmp_path: Path) -> None:
    """With scrubbing off, the applier finds the corruption and does not apply the entry."""
    cluster = Cluster(tmp_path, 3, "--flush-interval", "100ms", "--scrub-period", "0")
    try:
        cluster.start()
        load(cluster.leader())
        cluster.settle()
        victim = cluster.followers()[0]
        ident, key = member_id(cluster, victim), b"key/%d" % flip(victim, 4)
        began = time.monotonic()
        with Client(cluster.leader().endpoint, timeout=60) as client:
            compare = rpcpb.Compare(
                key=key, target=rpcpb.Compare.VALUE, result=rpcpb.Compare.NOT_EQUAL, value=b"x"
            )
            put = rpcpb.RequestOp(request_put=rpcpb.PutRequest(key=b"behind", value=b"1"))
            txn = rpcpb.TxnRequest(compare=[compare], success=[put])
            client.call(Kind.TXN, txn.SerializeToString())
        print(f"\ncorrupt record found by the applier: {follow(cluster, victim, ident, began)}")
        cluster.settle()
        cluster.stop()
    finally:
        cluster.kill()
    cluster.fsck()


@pytest.mark.slow
def test_two_diverged_members_stop_until_the_alarm_is_disarmed(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2, *FLAGS)
    cluster.nodes[0].env["KVNODE_TEST_APPLY_BUG"] = "seeded-bug-value:seeded-bug-valuf"
    try:
        cluster.start()
        with Client(cluster.nodes[1].endpoint, timeout=60) as client:
            client.put(b"k", b"seeded-bug-value")
        began = time.monotonic()
        wait_until(
            lambda: all(0 in alarmed(cluster.status(node)) for node in cluster.nodes),
            retry_on=grpc.RpcError,
        )
        print(f"\ntwo diverged members: alarm after {time.monotonic() - began:.2f} s")
        for node in cluster.nodes:
            assert refusal(node, write=True) == REFUSAL
            assert not (node.data_dir / "member" / "state" / "QUARANTINE").exists()
        disarm(cluster.nodes[0])
        for node in cluster.nodes:
            wait_until(lambda: not refusal(node, write=True))  # noqa: B023
        cluster.stop()
    finally:
        cluster.kill()
