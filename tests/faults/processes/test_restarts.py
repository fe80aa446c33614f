"""Kills each process 300 times, also in its first moments. Writes must always resume.

ZeroMQ hides a peer's death. A link that misses one, or that mixes up two incarnations, leaves the
node without writes for good.
"""

import os
import random
import signal
import time
from pathlib import Path

import pytest

from kvnode.client.client import Client
from tests.faults.history import Writers
from tests.support.servers.node import ROLES, Node
from tests.support.servers.process import descendants

KILLS = 300
KILLS_PER_CASE = 60
SECONDS_MAX = 30


def kill_and_find_successor(node: Node, pid: int) -> int:
    """Returns the pid of the process that the supervisor forks next, before it has a title."""
    before, until = set(descendants(node.pid)), time.monotonic() + SECONDS_MAX
    os.kill(pid, signal.SIGKILL)
    while not (new := set(descendants(node.pid)) - before):
        assert time.monotonic() < until, "no process was started"
    (successor,) = new
    return successor


def kill_repeatedly(folder: Path, roles: tuple[str, ...], kills: int, seed: int) -> None:
    """Each round kills a working process, and then two that are starting or reconnecting."""
    rng = random.Random(seed)
    with Node(folder / "data") as node, Client(node.endpoint, timeout=SECONDS_MAX) as client:
        pids = {title.partition("-")[0]: pid for title, pid in node.process_ids().items()}
        writers = Writers(node.endpoint, count=1, seed=seed, pause=0.01)
        writers.start()
        start_seconds = 0.0
        for number in range(1, kills // 3 + 1):
            for pause in (0, rng.random() ** 3 * start_seconds, rng.random() * start_seconds):
                time.sleep(pause)
                role = rng.choice(roles)
                pids[role] = kill_and_find_successor(node, pids[role])
            forked = time.monotonic()
            client.put(b"probe")
            start_seconds = min(time.monotonic() - forked, 0.5)
            assert client.get(b"probe").version == number
            writers.wait_answered(1)
        writers.finish()
        verdict = writers.check()
    node.fsck()
    assert verdict.ok and verdict.unknown == verdict.refused == 0, "\n".join(verdict.notes)


def test_a_few_kills(tmp_path: Path) -> None:
    kill_repeatedly(tmp_path, ROLES, 6, seed=0)


@pytest.mark.slow(seconds=90)
@pytest.mark.parametrize("seed", range(KILLS // KILLS_PER_CASE))
@pytest.mark.parametrize("roles", [*zip(ROLES), ROLES], ids="-".join)
def test_writes_resume_after_every_kill(tmp_path: Path, roles: tuple[str, ...], seed: int) -> None:
    kill_repeatedly(tmp_path, roles, KILLS_PER_CASE, seed)
