"""A node's copiers: they exist only during a copy, and their death fails only that copy."""

import os
from pathlib import Path

import pytest

from kvnode.base.errors import UncertainError
from kvnode.base.limits import MIB
from kvnode.client.client import Client
from kvnode.storage.layout import generations
from tests.support.servers.node import Node
from tests.support.waiting import wait_until


def test_a_killed_copier_fails_one_defragmentation(tmp_path: Path) -> None:
    point = {"KVNODE_FAILPOINT": "copier:copy-chunk:1", "KVNODE_FAILPOINT_DIR": str(tmp_path)}
    state = tmp_path / "data" / "member" / "state"
    with Node(tmp_path / "data", env=point) as node, Client(node.endpoint) as client:
        pids = sorted(node.pids())
        assert len(pids) == 1 + len(node.process_ids()), "an idle node has no copier"
        for number in range(8):
            client.put(b"%d" % number, os.urandom(MIB))
        with pytest.raises(UncertainError, match="copier ended"):
            client.defragment(timeout=60)
        node.wait_line("a copier died")
        assert generations(state) == [1]
        client.defragment(timeout=60)
        assert client.range(b"", prefix=True, count_only=True).count == 8
        wait_until(lambda: sorted(node.pids()) == pids and generations(state) == [2])
    node.fsck()
