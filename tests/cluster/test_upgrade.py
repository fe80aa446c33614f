"""Tests a rolling upgrade under load. A new format is not written until all members can read it."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.base.codes import Code, Kind
from kvnode.base.limits import MIB
from kvnode.base.versions import FORMAT
from tests.cluster.nemesis import trial
from tests.oracle.requests import Publish, Put, Range, Txn
from tests.support.binding import Binding
from tests.support.cluster import Cluster, serving
from tests.support.node import Node
from tests.support.wal_entries import wal_entries

READS = "KVNODE_TEST_FORMAT"   # tests/support/patched_node


def formats(node: Node) -> set[int]:
    """Returns the formats of the batches in a stopped node's log."""
    return {
        data[0]
        for entries in wal_entries(node.data_dir / "member" / "wal")
        for _, _, kind, data in entries
        if kind == 0 and data
    }


@pytest.mark.slow(seconds=20)
def test_a_new_format_is_written_once_all_members_read_it(tmp_path: Path) -> None:
    with trial("upgraded", lambda: Cluster(tmp_path, 3), clients=2) as made:
        for node in made.cluster.nodes:
            made.faults += 1
            node.stop()
            assert max(formats(node)) == FORMAT
            node.env[READS] = str(FORMAT + 1)
            node.start()
            made.wait_ops(60)
    for node in made.cluster.nodes:
        assert formats(node) - {1} == {FORMAT, FORMAT + 1}     # a node's own entries need only 1

    old = made.cluster.nodes[0]
    del old.env[READS]
    message = f"has format {FORMAT + 1}, this kvnode reads formats up to {FORMAT}"
    with pytest.raises(RuntimeError, match=message):
        old.start()


def test_a_founder_that_never_starts_switches_nothing_off(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    del cluster.nodes[2]
    with serving(cluster), Client(cluster.endpoints, timeout=60) as client:
        client.put("k" * 5000, "v")
        client.user_add("al")
        client.put("big", bytes(MIB))
        with closing(Binding(cluster.nodes[0].endpoint)) as binding:
            binding.hello()
            assert binding.ask(Kind.PUBLISH, Publish(deletes=(b"k",)).encode()).code == Code.OK
            by_value = Range(b"big", target=4, limit=1, keys_only=True)
            costly = Txn((), (Put(b"mark"), *[by_value] * 64))
            assert binding.ask(Kind.TXN, costly.encode()).code == Code.TOO_MUCH_WORK
