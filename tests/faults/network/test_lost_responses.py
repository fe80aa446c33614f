"""When a message is lost at any hop, the retried (session, sequence) is executed only once.

The applier drops results, the gateway drops proposals, and a proxy cuts client connections in the
middle of responses.
"""

import random
from pathlib import Path

import pytest

from kvnode.base.failpoint import FOLDER_VARIABLE, VARIABLE
from tests.faults.history import Verdict, Writers
from tests.support.faults.tcp_proxy import Flow, TcpProxy
from tests.support.servers.node import Node

HOPS = {"applier to gateway": "applier:result:40:drop", "to consensus": "gateway:proposal:40:drop"}


class CuttingProxy(TcpProxy):
    """Cuts each connection after a random number of response bytes, while `cutting` is true."""

    def __init__(self, target: int, seed: int) -> None:
        super().__init__(target)
        self.rng = random.Random(seed)
        self.cutting = True
        self.cuts = 0

    async def forward(self, flow: Flow) -> None:
        left = self.rng.randint(300, 6000)
        while data := await flow.read():
            if self.cutting and flow.lane is self.down and len(data) > left:
                await flow.write(data[:left])
                self.cuts += 1
                raise ConnectionAbortedError
            await flow.write(data)
            left -= len(data)


def drop_messages(folder: Path, point: str, answers: int, seed: int) -> Verdict:
    node = Node(folder / "data", env={VARIABLE: point, FOLDER_VARIABLE: str(folder)})
    node.start()
    try:
        writers = Writers(node.endpoint, count=4, seed=seed, timeout=90)
        writers.start()
        writers.wait_answered(answers, 240)
        writers.finish()
        verdict = writers.check()
    finally:
        node.stop()
    node.fsck()
    return verdict


def cut_connections(folder: Path, answers: int, seed: int, window: bool = True) -> Verdict:
    node = Node(folder / "data", env={} if window else {"KVNODE_TEST_NO_WINDOW": "1"})
    with node, CuttingProxy(node.zmq_port, seed) as proxy:
        writers = Writers(f"tcp://{proxy.address}", count=4, seed=seed, timeout=90)
        writers.start()
        writers.wait_answered(answers, 240)
        proxy.cutting = False
        writers.finish()
        verdict = writers.check()
        print(f"\nconnections cut: {proxy.cuts}; {verdict}")
    node.fsck()
    return verdict


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("hop", HOPS)
def test_dropped_inside_the_node(tmp_path: Path, hop: str) -> None:
    verdict = drop_messages(tmp_path, HOPS[hop], answers=1000, seed=5)
    print(f"\n{hop}, every 40th message dropped: {verdict}")
    assert verdict.ok, "\n".join(verdict.notes)
    assert verdict.unknown == 0


def test_cut_connections(tmp_path: Path) -> None:
    verdict = cut_connections(tmp_path, answers=1500, seed=6)
    assert verdict.ok, "\n".join(verdict.notes)
    assert (
        verdict.unknown == 0
    )  # lost responses are replayed from the session's deduplication window


@pytest.mark.slow(seconds=20)
def test_cut_connections_without_deduplication_are_noticed(tmp_path: Path) -> None:
    verdict = cut_connections(tmp_path, answers=600, seed=7, window=False)
    assert verdict.doubled > 0


@pytest.mark.slow(seconds=200)
def test_long(tmp_path: Path) -> None:
    for number, hop in enumerate(HOPS):
        verdict = drop_messages(tmp_path / str(number), HOPS[hop], answers=10_000, seed=50)
        print(f"\n{hop}, every 40th message dropped: {verdict}")
        assert verdict.ok and verdict.unknown == 0, "\n".join(verdict.notes)
    verdict = cut_connections(tmp_path / "cut", answers=15_000, seed=60)
    assert verdict.ok and verdict.unknown == 0, "\n".join(verdict.notes)
