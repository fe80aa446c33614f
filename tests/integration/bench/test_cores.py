"""The benchmark on emulated cores."""

import subprocess
import sys
from pathlib import Path

import pytest

from bench.comparisons import cores
from bench.harness.emulated_cores import CORES, emulated_cores, missing
from bench.harness.rows import Options
from tests.support.servers.etcd import require

PRINT_SHARE_OF_A_CORE = """import time
input()
started, cpu = time.monotonic(), time.process_time()
while time.process_time() < cpu + 0.2:
    pass
print(0.2 / (time.monotonic() - started), flush=True)
input()"""


@pytest.fixture(autouse=True)
def quotas() -> None:
    if reason := missing():
        pytest.skip(reason)


@pytest.mark.slow(seconds=3)
def test_a_thread_is_limited_to_one_slow_core_and_then_released() -> None:
    command = [sys.executable, "-c", PRINT_SHARE_OF_A_CORE]
    with subprocess.Popen(
        command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdin and child.stdout
        with emulated_cores([child.pid], limits_threads=True):
            child.stdin.write(b"\n")
            assert float(child.stdout.readline()) < 1.2 / CORES
        assert (
            Path(f"/proc/{child.pid}/cgroup").read_text() == Path("/proc/self/cgroup").read_text()
        )
        child.stdin.write(b"\n")


@pytest.mark.slow(seconds=30)
@pytest.mark.parametrize("load", cores.LOADS, ids=lambda load: load.counted)
def test_four_sides_are_compared_in_the_same_rounds(tmp_path: Path, load: cores.Load) -> None:
    require("etcd")
    one, four, eight, *gains = cores.rows(Options(20_000, 3, 1, tmp_path / "files"), load)
    assert one.baseline == four.baseline == eight.baseline
    compared = [(gain.baseline, gain.kvnode) for gain in gains]
    assert compared == [(one.kvnode, four.kvnode), (four.kvnode, eight.kvnode)]
    assert all(gain.ratio > 0 for gain in gains)
