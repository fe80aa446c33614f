"""Tests the timer that paces a thread's writes."""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from shutil import which

import pytest

from kvnode._core.storage.paced_writes import PacedWrites

PROGRAM = """
import os, signal, sys
from kvnode._core.storage.paced_writes import PacedWrites
with open(sys.argv[1], "wb", buffering=0) as file, PacedWrites(sys.argv[1]):
    for _ in range(3):
        file.write(b"part")
        signal.pause()
"""


@pytest.mark.full
@pytest.mark.skipif(which("strace") is None, reason="strace is not installed")
def test_each_part_is_written_back_through_another_descriptor(tmp_path: Path) -> None:
    trace = subprocess.run(
        [
            "strace",
            "-e",
            "trace=write,sync_file_range",
            sys.executable,
            "-c",
            PROGRAM,
            tmp_path / "file",
        ],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    ).stderr
    _, *parts = re.split(r'write\((\d+), "part"', trace)
    assert len(parts) == 6
    for written, after in zip(parts[::2], parts[1::2], strict=True):
        assert set(re.findall(r"sync_file_range\((\d+)", after)) - {written}


def test_two_threads_leave_no_timer_or_descriptor(tmp_path: Path) -> None:
    def write(path: Path) -> None:
        for _ in range(20):
            with path.open("ab", buffering=0) as file, PacedWrites(path):
                assert file.write(bytes(100_000)) == 100_000

    descriptors = len(os.listdir("/proc/self/fd"))
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(write, [tmp_path / "a", tmp_path / "b"]))
    assert len(os.listdir("/proc/self/fd")) <= descriptors
    timers = Path("/proc/self/timers")  # not every kernel has it
    assert not timers.exists() or timers.read_text() == ""
