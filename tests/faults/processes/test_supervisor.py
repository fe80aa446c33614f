"""The supervisor works regardless of how it was started and how slow the machine is."""

import os
import signal
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvnode.client.client import Client
from kvnode.server.process import EXIT_NO_SPACE, NodeLayout
from kvnode.server.supervisor.child import RESTARTS_SECONDS, Child
from kvnode.server.supervisor.supervisor import FAULTS_MAX, RESTARTS_MAX, Supervisor
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import Node
from tests.support.servers.process import descendants
from tests.support.waiting import wait_until

LATE = """
import sys, time
from kvnode.cli.main import main
from kvnode.server.supervisor.supervisor import Supervisor

release = Supervisor._release


def late(self, child, fd):
    time.sleep(0.1 * self.announced)
    release(self, child, fd)


Supervisor._release = late
main()
"""


@pytest.mark.slow(seconds=20)
def test_two_processes_die_at_once_and_their_successors_are_slow(tmp_path: Path) -> None:
    """A restarted child holds copies of the supervisor's descriptors until it closes them."""
    node = Node(tmp_path / "data")
    node.argv[1:3] = ["-c", LATE]
    with node, Client(node.endpoint, timeout=20) as client:
        for number in range(3):
            client.put(b"k", b"%d" % number)
            for name, pid in node.process_ids().items():
                if not name.startswith("gateway"):
                    os.kill(pid, signal.SIGKILL)
        client.put(b"k", b"last")
        assert client.get(b"k").value == b"last"


@pytest.mark.slow(seconds=20)
def test_supervisor_runs_as_pid_1(tmp_path: Path) -> None:
    """The supervisor has pid 1, so its children have the same parent pid as orphans do."""
    alone = ["unshare", "--pid", "--fork", "--mount-proc"]
    if subprocess.run([*alone, "true"], capture_output=True).returncode:
        pytest.skip("no permission to create a PID namespace")
    with Node(tmp_path / "data", prefix=alone) as node, Client(node.endpoint) as client:
        client.put(b"k", b"v")
        node.kill_process("gateway")
        assert client.get(b"k").value == b"v"
        os.kill(descendants(node.pid)[0], signal.SIGTERM)  # unshare does not forward signals


@pytest.mark.slow(seconds=20)
def test_a_member_keeps_voting_while_its_gateway_keeps_crashing(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 2)) as cluster:
        victim, other = cluster.nodes
        before, killed = victim.process_ids(), [None]
        with Client(other.endpoint, timeout=60) as client:
            for _ in range(RESTARTS_MAX + 1):
                wait_until(lambda: victim.process_ids().get("gateway-0") not in killed, "a gateway")
                killed.append(victim.process_ids()["gateway-0"])
                os.kill(killed[-1], signal.SIGSEGV)
                client.put(b"k", b"v")  # needs both members
        with Client(victim.endpoint, timeout=60) as client:
            assert client.get(b"k").version == RESTARTS_MAX + 1
        assert all(victim.process_ids()[role] == before[role] for role in ("consensus", "applier"))


def test_the_pause_doubles_until_a_gateway_has_run_for_long() -> None:
    child = Child("gateway")
    for limit in (0, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5, 5):
        assert limit / 2 <= child.back_off(1) <= limit
    assert child.back_off(RESTARTS_SECONDS) == 0


@pytest.mark.parametrize(
    ("days_apart", "scrub_days", "quarantines"),
    [
        (0, 0, True),
        (6, 1, True),
        (60, 1, False),
        (60, 0, False),
        (60, 60, True),
    ],
)
def test_rare_crashes_are_not_taken_for_corruption(
    monkeypatch: pytest.MonkeyPatch, days_apart: int, scrub_days: int, quarantines: bool
) -> None:
    day = 24 * 3600
    clock = Mock()
    monkeypatch.setattr("kvnode.server.supervisor.supervisor.time", clock)
    supervisor = Mock()
    supervisor.counters.get.return_value = 0
    supervisor.config.scrub_period = scrub_days * day
    child = Child("applier")
    for crash in range(FAULTS_MAX):
        clock.monotonic.return_value = crash * days_apart * day
        assert not Supervisor._handle_failure(supervisor, child, -signal.SIGSEGV)
    assert supervisor.quorum_question.ask.called == quarantines


def test_only_frequent_crashes_stop_the_node(tmp_path: Path) -> None:
    supervisor = Mock(layout=NodeLayout(str(tmp_path)))

    def stops(status: int, seconds_apart: float) -> bool:
        child = Child("applier")
        for _ in range(RESTARTS_MAX):
            child.deaths = [at - seconds_apart for at in child.deaths]
            why = Supervisor._handle_failure(supervisor, child, status)
        return bool(why)

    assert stops(1, 0) and not stops(1, RESTARTS_SECONDS)
    assert not stops(-signal.SIGKILL, 0) and not stops(EXIT_NO_SPACE, 0)


SLOW_FLUSH = """
import time
from kvnode.cli.main import main
from kvnode.storage.flusher import LmdbFlushTarget

write = LmdbFlushTarget.write


def slow_write(self, table):
    for seconds in {pauses}:
        time.sleep(seconds)
    return write(self, table)


LmdbFlushTarget.write = slow_write
main()
"""


@pytest.mark.slow(seconds=15)
@pytest.mark.parametrize(("pauses", "is_killed"), [([0.1] * 60, False), ([15], True)])
def test_a_stop_waits_for_a_slow_flush_but_not_for_a_hung_one(
    tmp_path: Path, pauses: list[float], is_killed: bool
) -> None:
    node = Node(tmp_path / "data")
    node.argv[1:3] = ["-c", SLOW_FLUSH.format(pauses=pauses)]
    with node:
        with Client(node.endpoint) as client:
            client.put(b"k", b"v")
        node.stop()
    killed = [line for line in node.tail if "did not stop in time" in line]
    assert any("applier" in line for line in killed) == is_killed
