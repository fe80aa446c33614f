"""A node under the settings that `systemd-analyze security` recommends."""

from pathlib import Path

import pytest

from tests.faults.machines import tour
from tests.faults.machines.seccomp import under
from tests.support.servers.cluster import Cluster, serving

pytestmark = pytest.mark.slow(seconds=3)


def test_a_cluster_needs_no_netlink(tmp_path: Path) -> None:
    host = "127.0.0.1", under("RestrictAddressFamilies=~AF_NETLINK")
    with serving(Cluster(tmp_path, 2, hosts=[host, host])) as cluster:
        cluster.settle()


@pytest.mark.parametrize("call", ["sched_setscheduler", "memfd_create"])
def test_a_filter_that_kills_is_named(tmp_path: Path, call: str) -> None:
    line = tour.refusal(tmp_path, under(f"SystemCallFilter=~{call}"))
    assert f"({call})" in line and "SystemCallErrorNumber=" in line


@pytest.mark.slow(seconds=15)
def test_tls_needs_no_executable_memory(tmp_path: Path) -> None:
    tour.assert_serves(tmp_path, under("MemoryDenyWriteExecute=yes"))
