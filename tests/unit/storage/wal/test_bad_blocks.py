"""One corrupt block at the end of the WAL must not be mistaken for a torn write."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from kvnode.base.errors import CorruptionError
from kvnode.storage.wal.recover import index_before_log, scan_log
from tests.support.in_memory.logs import entries, make, reopen, save
from tests.support.in_memory.memory_disk import MemDisk, MemFile
from tests.support.plugins.skips import need_programs

BLOCK = 4096
SEGMENT = 4 * BLOCK


def last_index(disk: MemDisk) -> int:
    scan = scan_log(disk, "/wal", index_before_log(disk, "/wal"))
    scan.close(disk)
    return scan.table.last


def check_every_block(disk: MemDisk, acknowledged: int) -> None:
    """With any one bad block, recovery refuses the WAL or finds all acknowledged entries."""
    assert last_index(disk) >= acknowledged
    for path in sorted(name for name in disk.names if name.endswith(".wal"))[-2:]:
        data = disk.names[path].data
        for offset in range(0, len(data), BLOCK):
            block = slice(offset, offset + BLOCK)
            original = data[block]
            for content in bytes(len(original)), Random(offset).randbytes(len(original)):
                data[block] = content
                with suppress(CorruptionError):
                    assert last_index(disk) >= acknowledged, f"{path} at {offset}"
            data[block] = original


@pytest.mark.parametrize("boundary", range(BLOCK, SEGMENT + 2 * BLOCK, BLOCK))
@pytest.mark.parametrize("earlier", [0, 1])
def test_records_that_end_near_the_end_of_a_block_or_segment(boundary: int, earlier: int) -> None:
    for end in range(boundary - 104, boundary + 16, 8):
        disk = MemDisk()
        log = make(disk, segment_bytes=SEGMENT)
        save(log, entries(1, earlier))
        log.append(entries(earlier + 1, 1, size=end - log.encoder.offset - 48))
        reserved = [disk.size(segment.handle) for segment in log.segments]
        log.submit()
        check_every_block(disk, earlier + 1)
        # On a full disk, a write beyond the reserved space would stop the node.
        assert [disk.size(segment.handle) for segment in log.segments] == reserved


def test_a_stale_last_block_does_not_look_complete() -> None:
    disk = MemDisk()
    log = make(disk, segment_bytes=SEGMENT)
    data = disk.names[log.segments[-1].path].data
    save(log, entries(1, 1))
    stale = data[:BLOCK]
    save(log, entries(2, 1))
    data[:BLOCK] = stale
    with pytest.raises(CorruptionError, match="were fsynced"):
        last_index(disk)


def test_a_start_restores_a_missing_copy_of_the_mark() -> None:
    """Release 0.3 writes none."""
    disk = MemDisk()
    log = make(disk, segment_bytes=SEGMENT)
    save(log, entries(1, 3, size=2000))
    disk.names[log.segments[-1].path].data[2 * BLOCK :] = bytes(SEGMENT - 2 * BLOCK)
    check_every_block(reopen(disk.crash(), segment_bytes=SEGMENT)._disk, 3)


@pytest.mark.from_source
@pytest.mark.full
def test_a_segment_without_space_for_the_copy_is_continued() -> None:
    """Release 0.3 fills the last block of a segment with records."""
    disk = MemDisk()
    log = make(disk, segment_bytes=SEGMENT)
    log._limit = SEGMENT
    save(log, entries(1, 7, size=2000))
    (segment,) = log.segments
    assert SEGMENT - BLOCK < log.encoder.offset < SEGMENT
    disk = disk.crash()
    del disk.names[segment.path].data[SEGMENT:]
    log = reopen(disk, segment_bytes=SEGMENT)
    check_every_block(disk, 7)
    save(log, entries(8, 1))
    check_every_block(disk, 8)


@pytest.mark.parametrize("synced", [True, False])
def test_a_start_warns_once_of_a_missing_mark(
    synced: bool, caplog: pytest.LogCaptureFixture
) -> None:
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.append(entries(1, 3))
    log.submit()
    disk.writers[-1].step(sync=synced)
    reopen(reopen(disk.crash())._disk.crash())
    assert caplog.text.count("ends without a sync mark") == (0 if synced else 1)


def test_a_power_cut_and_a_bad_block_can_hide_only_the_last_fsync() -> None:
    for seed in range(40):
        rng, disk = Random(seed), MemDisk(seed)
        log = make(disk, segment_bytes=SEGMENT)
        for index in range(1, rng.randrange(3, 20)):
            save(log, entries(index, 1, size=rng.choice([10, 900, 5000])))
        check_every_block(disk.crash(power=True), log.last_index - 1)


# The next write is queued while the previous one is being synced, so its headers prove nothing.
CONTINUOUS_WRITES = f"""
import os, sys, time
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.state import LogState
log = Log.create(RealDisk(), sys.argv[1], LogState(1, 2), segment_bytes={SEGMENT})
for index, size in enumerate([100, 100, 5000] * 100, 1):
    log.append([(index, 1, 0, b"v" * size)])
    log.submit()
    time.sleep(0.005)
    while log.durable_index < index - 1:
        time.sleep(0.001)
        log.completed()
    os.write(1, b"%d\\n" % log.durable_index)
"""


@pytest.mark.slow(seconds=5)
@pytest.mark.parametrize("writes", range(1, 11))
def test_kill_9_under_continuous_writes(tmp_path: Path, writes: int) -> None:
    """Runs the real writer thread on a slow disk, up to and beyond the end of a segment."""
    need_programs("strace")
    slow_disk = "strace", "-fo/dev/null", "-efdatasync", "-einject=fdatasync:delay_enter=50000"
    command = [*slow_disk, sys.executable, "-c", CONTINUOUS_WRITES, tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as child:
        assert child.stdout is not None
        acknowledged = next(index for index in map(int, child.stdout) if index >= writes)
        os.killpg(child.pid, signal.SIGKILL)
        child.stdout.read()  # until the writer has exited too
    disk = MemDisk()
    for path in tmp_path.iterdir():
        disk.names[f"/wal/{path.name}"] = MemFile(bytearray(path.read_bytes()))
    check_every_block(disk, acknowledged)
