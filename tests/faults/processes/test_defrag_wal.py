"""The WAL reaches back far enough to recover from a crash during or just after defragmentation.

Frequent flushes and small segments make the node trim its WAL constantly. It must keep the WAL
from the new generation's last flush. If only the applier crashes, the current database is kept as
it is. If the whole node crashes, the WAL is replayed from the last flush of the database named in
CURRENT.
"""

import random
from pathlib import Path

import pytest

from kvnode.base.codes import Kind
from kvnode.base.failpoint import FOLDER_VARIABLE, VARIABLE
from kvnode.client.client import Client
from tests.faults.power.cut_load import Checker, Writer, preload
from tests.support.clients.outcomes import start
from tests.support.files.wal_entries import wal_entries
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

POINTS = (
    "defrag-copy:1", "defrag-copied:1", "defrag-caught:1", "defrag-caught:3", "defrag-switch:1",
    "defrag-switched:1",
)  # fmt: skip
AFTER = "switched, then a while"
NODE_TOO = ",supervisor:death:1"
WRITERS = 2


class Crashes:
    """Crashes a node repeatedly on the same data directory."""

    def __init__(self, folder: Path, keys: int, seed: int) -> None:
        self.folder = folder
        self.rng = random.Random(seed)
        self.node = Node(folder / "data", "--flush-interval", "40ms", "--wal-segment-bytes", "2MiB")
        self.wal = folder / "data" / "member" / "wal"
        self.writers = [Writer(n, WRITERS, keys, seed, self.node.endpoint) for n in range(WRITERS)]
        self.checker = Checker(self.node.endpoint, self.writers, seed)
        self.node.start()
        preload(self.node.endpoint, self.writers, keys)
        self.node.stop()
        self.firsts: list[int] = []

    @property
    def acknowledged(self) -> int:
        return sum(writer.model.acknowledged for writer in self.writers)

    def wait_answers(self, more: int) -> None:
        goal = self.acknowledged + more
        wait_until(lambda: self.acknowledged >= goal or self.failed(), "responses", pause=0.002)
        for writer in self.writers:
            if writer.error is not None:
                raise writer.error

    def failed(self) -> bool:
        return any(writer.error is not None for writer in self.writers)

    def crash(self, point: str, whole: bool) -> None:
        """Defragments under load and crashes at `point`, then restarts and checks the node."""
        node, fired = self.node, self.folder / f"fired-{len(self.firsts)}"
        fired.mkdir()
        name = "" if point == AFTER else f"applier:{point}"
        armed = name + NODE_TOO if whole and name else name
        node.env.update({VARIABLE: armed, FOLDER_VARIABLE: str(fired)})
        node.start()
        for writer in self.writers:
            writer.begin()
        self.wait_answers(20)
        with Client(node.endpoint, timeout=30, session=False) as client:
            asked = start(client, Kind.DEFRAG)
            if name:
                wait_until((fired / name).exists, name, pause=0.002)
            else:
                asked.result()
                self.wait_answers(self.rng.choice((1, 10, 100)))
                node.kill()
        if not whole:
            self.wait_answers(60)
        for writer in self.writers:
            writer.halt()
        node.kill()
        self.firsts.append(next(wal_entries(self.wal))[0][0])
        node.env[VARIABLE] = ""
        node.start()
        there = self.checker.check(True)
        for writer in self.writers:
            writer.settle(there)
        with Client(node.endpoint, timeout=30, session=False) as client:
            client.defragment()  # its catch-up phase compares the state hashes
        node.stop()
        node.fsck()

    def close(self) -> None:
        self.node.kill()
        for writer in self.writers:
            writer.ending.set()
            writer.drop()


def crash_all(folder: Path, keys: int, cases: list[tuple[str, bool]], seed: int) -> None:
    bench = Crashes(folder, keys, seed)
    try:
        for point, whole in cases:
            bench.crash(point, whole)
    finally:
        bench.close()
    assert len(set(bench.firsts)) > len(cases) // 2, "the log was hardly ever trimmed"
    print(
        f"\n{len(cases)} crashes around a new generation: acknowledged {bench.acknowledged}, lost "
        f"0, wrong 0; the log started at {', '.join(map(str, bench.firsts))}"
    )


def test_two_crashes(tmp_path: Path) -> None:
    crash_all(tmp_path, 30_000, [("defrag-caught:1", True), ("defrag-switched:1", True)], seed=3)


@pytest.mark.slow(seconds=200)
def test_every_point(tmp_path: Path) -> None:
    cases = [(point, whole) for point in POINTS for whole in (False, True)]
    crash_all(tmp_path, 300_000, [*cases, (AFTER, True), (AFTER, True)], seed=4)
