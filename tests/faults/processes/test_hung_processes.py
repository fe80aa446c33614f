"""A hung process shows in the server log, the metrics, Status and the health checks."""

import contextlib
import os
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from kvnode.base.limits import HUNG_SECONDS
from tests.faults.processes.health import is_blamed, is_live, metric
from tests.support.servers.cluster import PROBE_SECONDS, Cluster, serving
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

FAST = {"KVNODE_TEST_HEARTBEAT_SPEED": "50"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with serving(Cluster(tmp_path_factory.mktemp("hung"), 3, env=FAST)) as made:
        yield made


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("title", ["applier", "consensus", "supervisor"])
def test_a_stopped_process_of_an_idle_follower_is_reported(cluster: Cluster, title: str) -> None:
    node = cluster.followers()[0]
    pids = node.process_ids()
    pid = pids.get(title, node.pid)
    os.kill(pid, signal.SIGSTOP)
    try:
        for page in ("/livez", "/health?serializable=true"):
            wait_until(partial(is_blamed, node, title, page), f"{page} fails")
        assert metric(node, f'kvnode_process_silence_seconds{{process="{title}"}}') > HUNG_SECONDS
        assert any(title in error for error in cluster.status(node, PROBE_SECONDS).errors)
        if title != "supervisor":
            wait_until(
                lambda: any(
                    "no progress" in line and f'"process":"{title}"' in line
                    for line in list(node.tail)
                ),
                "the log names it",
            )
        if title == "consensus":
            wait_until(lambda: not metric(node, "etcd_server_has_leader"), "no leader")
    finally:
        os.kill(pid, signal.SIGCONT)
    wait_until(lambda: is_live(node) and metric(node, "etcd_server_has_leader"), "it recovers")
    assert node.process_ids() == pids


@pytest.mark.slow(seconds=70)
def test_an_applier_that_is_killed_at_each_start_fails_livez(tmp_path: Path) -> None:
    def kill_and_check() -> bool:
        with contextlib.suppress(StopIteration, ProcessLookupError):
            node.kill_process("applier")
        return is_blamed(node, "applier")

    with Node(tmp_path / "data") as node:
        wait_until(kill_and_check, "/livez fails", 3 * HUNG_SECONDS)
        wait_until(lambda: is_live(node), "it recovers")
    node.fsck()


@pytest.mark.slow(seconds=15)
def test_a_single_node_with_a_stopped_consensus_reports_no_leader(tmp_path: Path) -> None:
    with Node(tmp_path / "data") as node:
        node.signal_processes(signal.SIGSTOP, "consensus")
        wait_until(lambda: not metric(node, "etcd_server_has_leader"), "no leader")
        node.signal_processes(signal.SIGCONT, "consensus")
        wait_until(lambda: metric(node, "etcd_server_is_leader"), "a leader")


@pytest.mark.slow(seconds=5)
def test_a_busy_applier_is_live(tmp_path: Path) -> None:
    busy = tmp_path / "busy"
    with Node(tmp_path / "data", env=FAST | {"KVNODE_TEST_BUSY_FILE": str(busy)}) as node:
        busy.touch()
        node.signal_processes(signal.SIGSTOP, "applier")
        wait_until(lambda: is_blamed(node, "applier"), "/livez fails")
        node.signal_processes(signal.SIGCONT, "applier")
        # Consensus serves as the clock: the applier's last heartbeat becomes too old meanwhile.
        node.signal_processes(signal.SIGSTOP, "consensus")
        silence = 'kvnode_process_silence_seconds{process="consensus"}'
        wait_until(lambda: metric(node, silence) > 2 * HUNG_SECONDS, "time passes", pause=0.1)
        node.signal_processes(signal.SIGCONT, "consensus")
        wait_until(lambda: is_live(node), "/livez passes")
        busy.unlink()
