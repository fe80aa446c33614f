"""Compares kvnode with etcd on a store of 30,000 keys. KVNODE_SEED changes the requests."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from tests.differential.final_checks import check_data
from tests.differential.large_store import LargeStoreGenerator
from tests.differential.runner import EtcdTarget, KvnodeTarget, compare
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node
from tests.support.servers.node_storage import metric

KEY_COUNT, STEP_COUNT = 30_000, 300
# Unlike etcd, kvnode bounds the work of a transaction that writes (docs/internals/bounds.md).
TOO_MUCH_WORK = "kvnode: request reads or writes too much data: split it"


@pytest.mark.slow(seconds=30)
@pytest.mark.parametrize("clock", ["real", "jumping"])
@pytest.mark.parametrize("protocol", ["grpc", "native"])
def test_a_large_store_matches_etcd(tmp_path: Path, protocol: str, clock: str) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    seed = os.environ.get("KVNODE_SEED", "1")
    generator = LargeStoreGenerator(int(seed), KEY_COUNT)
    etcd = Etcd(tmp_path / "etcd", "--unsafe-no-fsync")
    env = {"KVNODE_TEST_JUMPING_CLOCK": seed} if clock == "jumping" else {}
    node = Node(tmp_path / "node", "--memtable-bytes=4MiB", "--flush-interval=1s", env=env)
    with etcd, node, closing(EtcdTarget(etcd.endpoint)) as reference:
        subject = EtcdTarget(node.address) if protocol == "grpc" else KvnodeTarget(node.endpoint)
        with closing(subject):
            steps = generator.steps(STEP_COUNT)
            report = compare(steps, reference, subject, generator.observe, TOO_MUCH_WORK)
        if report.mismatch:
            pytest.fail(f"KVNODE_SEED={seed}: {report.mismatch}", pytrace=False)
        assert metric(node, "kvnode_memtable_flush_duration_seconds_count") > 1
    check_data(node)
    print(f"KVNODE_SEED={seed}: {report.requests} requests, by error: {report.texts}")
    assert report.texts.get(TOO_MUCH_WORK, 0) < STEP_COUNT / 5
