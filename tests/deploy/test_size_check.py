"""The chart's check before it goes to three pods, against real members."""

import subprocess
import sys
from pathlib import Path

import pytest

from kvnode.client.client import Client
from tests.deploy.kubernetes import CHART
from tests.support.servers.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.deploy

DOWN = "127.0.0.1:1"


def is_refused(*pods: str) -> bool:
    done = subprocess.run([sys.executable, CHART / "size_check.py", *pods], capture_output=True)
    assert done.returncode == 0 or done.stderr.startswith(b"Refused"), done.stderr
    return done.returncode != 0


def test_only_a_member_with_a_leader_causes_a_refusal(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    first, *others = cluster.nodes
    try:
        cluster.start()
        assert not is_refused(first.address, DOWN, DOWN, DOWN, DOWN)
        wait_until(lambda: is_refused(DOWN, DOWN, DOWN, first.address, DOWN), "pod 3 is a member")
        with Client(first.endpoint, timeout=60) as client:
            client.member_add([f"http://{DOWN}"], learner=True)
        wait_until(lambda: is_refused(DOWN, first.address, DOWN, DOWN, DOWN), "four members")
        for node in others:
            node.kill()
        wait_until(lambda: not is_refused(DOWN, first.address, DOWN, DOWN, DOWN), "no leader")
    finally:
        cluster.kill()
