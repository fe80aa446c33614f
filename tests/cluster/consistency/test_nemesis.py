"""Kills and suspends members under load, and checks for lost or repeated writes and stale reads."""

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from tests.cluster.nemesis import TOTALS, Trial, trial
from tests.support.servers.cluster import Cluster
from tests.support.servers.membership import add, members, remove, voter
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

FLAGS = ("--flush-interval", "200ms")
ROLES = ("gateway", "consensus", "applier")


@pytest.fixture(autouse=True, scope="module")
def print_totals() -> Iterator[None]:
    yield
    print(f"\n{TOTALS}")


def kill_leader(made: Trial) -> None:
    leader = made.kill_leader()
    made.wait_ops()
    leader.start()
    made.wait_ops()


def other(made: Trial, node: Node, number: int = 0) -> Node:
    return [n for n in made.cluster.nodes if n is not node][number]


@pytest.mark.slow(seconds=20)
def test_a_short_nemesis(tmp_path: Path) -> None:
    with trial("short nemesis", lambda: Cluster(tmp_path, 3, *FLAGS)) as made:
        kill_leader(made)
        leader = made.cluster.leader()
        for node, role in (
            (leader, "consensus"),
            (other(made, leader), "applier"),
            (leader, "gateway"),
        ):
            made.kill_process(node, role)
            made.wait_ops()
        with made.stopped(made.cluster.leader()):
            made.hold()
            made.wait_ops()
        made.wait_ops()


@pytest.mark.slow(seconds=30)
def test_kills_with_several_gateways(tmp_path: Path) -> None:
    """A member has one watch, so its other gateways are woken only while a request waits."""
    flags = (*FLAGS, "--gateways=3")
    with trial("several gateways", lambda: Cluster(tmp_path, 3, *flags), clients=3) as made:
        for role in ROLES:
            leader = made.cluster.leader()
            for node in (other(made, leader), leader):
                made.kill_process(node, role)
                made.wait_ops()
        kill_leader(made)


@pytest.mark.slow(seconds=20)
def test_a_member_that_joins_late(tmp_path: Path) -> None:
    """The others have backed off by then, so it runs for some ticks with no configuration."""
    with trial("joined late", lambda: Cluster(tmp_path, 1, *FLAGS), clients=1) as made:
        joining = made.cluster.new_node("late")
        added = add(made.cluster.nodes[0], joining.peer_url).member.ID
        made.hold(2)
        joining.start()
        assert "a process died" not in "\n".join(joining.tail)
        wait_until(lambda: voter(made.cluster.nodes[0], added), "the promotion")


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 5])
def test_leaders_are_killed(tmp_path: Path, count: int) -> None:
    with trial(f"leaders killed, {count}", lambda: Cluster(tmp_path, count, *FLAGS)) as made:
        for _ in range(6):
            kill_leader(made)


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 5])
def test_single_processes_are_killed(tmp_path: Path, count: int) -> None:
    with trial(f"processes killed, {count}", lambda: Cluster(tmp_path, count, *FLAGS)) as made:
        for role in ROLES:
            for node in (made.cluster.leader(), other(made, made.cluster.leader())):
                made.kill_process(node, role)
                made.wait_ops(60)
        leader = made.cluster.leader()
        made.faults += 1
        os.kill(leader.pid, signal.SIGKILL)  # killing the supervisor kills its children
        made.wait_ops()
        leader.kill()
        leader.start()
        made.wait_ops()


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 5])
def test_leader_and_each_of_its_processes_stall(tmp_path: Path, count: int) -> None:
    """Each stall outlasts an election timeout. The old leader must not serve stale reads later."""
    with trial(f"leader stalled, {count}", lambda: Cluster(tmp_path, count, *FLAGS)) as made:
        for role in ("", "consensus", "applier", "gateway", "supervisor", ""):
            with made.stopped(made.cluster.leader(), role):
                made.hold()
                made.wait_ops(60)
            made.wait_ops(60)


@pytest.mark.slow
def test_follower_stalls(tmp_path: Path) -> None:
    with trial("a follower stalled", lambda: Cluster(tmp_path, 3, *FLAGS)) as made:
        for role in ("", "consensus", "applier", "gateway"):
            with made.stopped(other(made, made.cluster.leader()), role):
                made.hold()
                made.wait_ops(60)
            made.wait_ops(60)


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 5])
def test_all_members_are_killed_at_once(tmp_path: Path, count: int) -> None:
    name = f"all killed, {count}"
    with trial(name, lambda: Cluster(tmp_path, count, *FLAGS), timeout=30) as made:
        for _ in range(3):
            made.faults += count
            made.cluster.kill()
            made.cluster.start()
            made.wait_ops()


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 5])
def test_a_rolling_restart(tmp_path: Path, count: int) -> None:
    with trial(f"rolling restart, {count}", lambda: Cluster(tmp_path, count, *FLAGS)) as made:
        for node in made.cluster.nodes:
            made.faults += 1
            node.stop()
            made.wait_ops(60)
            node.start()
            made.wait_ops(60)


@pytest.mark.slow
def test_two_of_five_are_killed(tmp_path: Path) -> None:
    with trial("two of five killed", lambda: Cluster(tmp_path, 5, *FLAGS)) as made:
        for _ in range(2):
            leader = made.kill_leader()
            made.wait_ops()
            second = made.kill_leader()
            made.wait_ops()
            leader.start()
            second.start()
            made.wait_ops()


@pytest.mark.slow
def test_membership_changes_while_leaders_are_killed(tmp_path: Path) -> None:
    """Kills the leader right after a member is added, and again right after it is removed.

    An acknowledged change must persist. A failed one is retried.
    """
    with trial("membership changes", lambda: Cluster(tmp_path, 3, *FLAGS)) as made:
        cluster = made.cluster
        for turn in range(2):
            name = f"late{turn}"
            joining = cluster.new_node(name)
            try:
                added = add(cluster.leader(), joining.peer_url).member.ID
                leader = made.kill_leader()
                made.wait_ops()
                leader.start()
                joining.start()
                wait_until(lambda: voter(leader, added), "the promotion")  # noqa: B023
                made.wait_ops()
                leader = made.cluster.leader()
                with contextlib.suppress(grpc.RpcError):
                    remove(next(n for n in cluster.nodes if n is not leader), added)
                leader = made.kill_leader()
                made.wait_ops()
                if leader is not joining:
                    leader.start()
                asked = next(n for n in cluster.nodes if n not in (leader, joining))
                wait_until(lambda: gone(asked, added), "the removal")  # noqa: B023
                wait_until(lambda: not joining.running(), "the member's exit")  # noqa: B023
            finally:
                cluster.nodes.remove(joining)
                joining.kill()
            made.wait_ops()


def gone(node: Node, member: int) -> bool:
    """Returns whether the member has been removed. If not, requests its removal again."""
    with contextlib.suppress(grpc.RpcError):
        if all(member != m.ID for m in members(node)):
            return True
        remove(node, member)
    return False
