"""Tests a rolling upgrade under load. A new format is not written until all members can read it."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.base.versions import FORMAT as NEWEST
from tests.cluster.nemesis import trial
from tests.support.cluster import Cluster
from tests.support.node import Node
from tests.support.wal_entries import wal_entries

FORMAT = "KVNODE_TEST_FORMAT"   # tests/support/patched_node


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
    before = {FORMAT: "1"}
    with trial("upgraded", lambda: Cluster(tmp_path, 3, env=before), clients=2) as made:
        for node in made.cluster.nodes:
            made.faults += 1
            node.stop()
            assert formats(node) == {1}
            del node.env[FORMAT]
            node.start()
            made.wait_ops(60)
    for node in made.cluster.nodes:
        assert formats(node) == {1, NEWEST}

    old = made.cluster.nodes[0]
    old.env[FORMAT] = "1"
    message = f"has format {NEWEST}, this kvnode reads formats up to 1"
    with pytest.raises(RuntimeError, match=message):
        old.start()
