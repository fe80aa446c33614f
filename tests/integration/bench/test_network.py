"""`make bench-network` runs, and a fault reaches both products."""

import re
import subprocess
import sys

import pytest

from bench.harness.network import missing
from tests.support.paths import ROOT
from tests.support.servers import etcd


@pytest.mark.slow(seconds=70)
def test_a_member_that_is_cut_off_is_out_and_writes_nothing_late() -> None:
    """The exit status is not checked, because it depends on the machine's speed."""
    if reason := missing():
        pytest.skip(reason)
    etcd.require("prober")
    words = "-m bench.network --faults black_hole --roles follower --timers kubeadm --minutes 4"
    done = subprocess.run(
        [sys.executable, *words.split()], cwd=ROOT, capture_output=True, text=True
    )
    print(done.stdout, done.stderr)
    assert "Failures: " in done.stdout
    assert not re.search("break the guarantee|are lost|did not finish", done.stdout)
    for product in ("etcd", "kvnode"):
        line = next(line for line in done.stdout.splitlines() if f"| {product} |" in line)
        services = re.findall(r"([\d.]+) / ([\d.]+) / ([\d.]+)", line)
        assert len(services) == 4
        for victim, *others in (map(float, seconds) for seconds in services):
            assert victim > max(15, *others)
