"""The power is cut during `upgrade finish`, and while what format 4 adds is being written."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.backup.registration import foreign_backups
from kvnode.base.codes import Kind
from kvnode.base.errors import KvnodeError
from kvnode.base.wire import protos
from tests.faults.power.cut_disk import CutDisk
from tests.faults.power.test_power_cut_node import Bench
from tests.faults.power.test_power_cut_node import disk as disk
from tests.support.waiting import wait_until

KEY = b"typed"


@dataclass
class Operator:
    """Finishes the upgrade, and then uses the new format until the node is gone."""

    endpoint: str
    is_finished: bool = False
    acknowledged: int = 0

    def work(self) -> None:
        with suppress(KvnodeError), Client(self.endpoint, timeout=5, session=False) as client:
            client.call(Kind.UPGRADE_FINISH, b"")
            self.is_finished = True
            for number in count(self.acknowledged + 1):
                text = b"%06d" % number
                client.publish({KEY: text}, metadata={KEY: text})
                client.put(KEY, text, lease=client.grant(3600))
                client.call(Kind.RECORD_BACKUP, protos.RecordBackupRequest.encode(name=text))
                self.acknowledged = number

    def check(self) -> None:
        with Client(self.endpoint, timeout=60) as client:
            assert client.supports_metadata() or not self.is_finished
            kv = client.get(KEY, metadata=True)
            assert kv is None or kv.metadata == kv.value
            if self.acknowledged:
                assert int(kv.value) >= self.acknowledged
                assert not foreign_backups(client, [f"{self.acknowledged:06}"])


@pytest.mark.slow(seconds=60)
@pytest.mark.parametrize("seed", range(3))
def test_an_upgrade_survives_power_cuts(disk: CutDisk, tmp_path: Path, seed: int) -> None:
    with (
        closing(Bench(disk, tmp_path, keys=5000, seed=seed)) as bench,
        ThreadPoolExecutor() as pool,
    ):
        bench.node.env["KVNODE_TEST_FORMAT"] = "3"
        bench.preload()
        del bench.node.env["KVNODE_TEST_FORMAT"]
        operator = Operator(bench.node.endpoint)
        for more in (0, 0, 3, 40):
            bench.start()
            bench.check(full=False)
            operator.check()
            bench.load()
            goal = operator.acknowledged + more
            working = pool.submit(operator.work)
            bench.wait_answers(bench.rng.choice((1, 5, 20)))
            wait_until(lambda goal=goal: operator.acknowledged >= goal, pause=0.002)
            bench.cut("plain")
            working.result()
            bench.node.fsck()
        bench.start()
        bench.check(full=False)
        operator.check()
