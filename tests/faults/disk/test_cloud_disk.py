"""The emulated cloud disk counts, evicts and throttles."""

import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.faults.cloud_disk import cloud_disk

MIB = 1 << 20


@pytest.mark.slow(seconds=5)
def test_only_evicted_files_are_read_and_no_faster_than_the_limit(tmp_path: Path) -> None:
    with ExitStack() as stack:
        try:
            disk = stack.enter_context(cloud_disk(tmp_path / "disk", 256 * MIB, 64 * MIB))
        except OSError as error:
            pytest.skip(f"needs a loop device and cgroups: {error}")
        file = disk.folder / "file"
        read = [*disk.prefix, "cksum", str(file)]
        before = disk.traffic()
        file.write_bytes(bytes(8 * MIB))
        subprocess.run(read, check=True)
        assert disk.traffic().since(before).read_bytes < MIB

        disk.evict()
        disk.throttle(bytes_per_second=4 * MIB)
        began = time.monotonic()
        subprocess.run(read, check=True)
        assert time.monotonic() - began > 1
        traffic = disk.traffic().since(before)
        assert min(traffic.read_bytes, traffic.written_bytes) >= 8 * MIB
        disk.unthrottle()
        disk.trim()
    assert not list(tmp_path.iterdir())
