"""Runs each test in in_manifests in its own network, mount and PID namespaces."""

from pathlib import Path

import pytest

from tests.support.faults.netns import inside, missing

FILE = Path(__file__).with_name("in_manifests.py")


def started_by(name: str) -> None:
    if reason := missing():
        pytest.skip(reason)
    print(inside(FILE, f"test_{name}"))


@pytest.mark.slow(seconds=150)
@pytest.mark.parametrize("name", ["units[kvnode]", "units[etcd]", "kubeadm", "k3s", "chart"])
def test_started_by(name: str) -> None:
    started_by(name)
