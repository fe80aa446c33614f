"""An ordinary cloud disk: ext4 on a loop device, with 3,000 IOPS and 125 MB/s each way.

This needs root. The limits hold for commands that start with `CloudDisk.prefix`. The disk adds no
latency. With cgroup v1, the kernel's own writeback is counted but not limited.
"""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from kvnode.base.system import cgroup
from tests.support.faults.cgroups import Cgroup, child_cgroup, memory_cgroup

IOPS = 3000
BYTES_PER_SECOND = 125_000_000
READAHEAD_KIB = 128
SECTOR_BYTES = 512


class Traffic(NamedTuple):
    """The requests that a disk has completed, and their bytes."""

    reads: int = 0
    read_bytes: int = 0
    writes: int = 0
    written_bytes: int = 0

    @property
    def total_bytes(self) -> int:
        return self.read_bytes + self.written_bytes

    def since(self, earlier: Traffic) -> Traffic:
        return Traffic(*(now - then for now, then in zip(self, earlier, strict=True)))


class CloudDisk:
    """A file system in `folder`, and the cgroups of the machine that it belongs to."""

    def __init__(self, folder: Path, device: Path, memory: Cgroup, io: Cgroup) -> None:
        self.folder = folder
        self.memory = memory
        self.prefix = [*memory.prefix, *io.prefix]
        """Precedes a command that is to run under the limits."""
        self._device = device
        self._io = io

    def throttle(self, iops: int = IOPS, bytes_per_second: int = BYTES_PER_SECOND) -> None:
        """Limits reads and writes separately, also for running commands. 0 means no limit."""
        number = (self._device / "dev").read_text().strip()
        for direction in ("read", "write"):
            for unit, limit in (("iops", iops), ("bps", bytes_per_second)):
                file = self._io.folder / f"blkio.throttle.{direction}_{unit}_device"
                if file.exists():  # cgroup v1
                    file.write_text(f"{number} {limit}")
                else:
                    rule = f"{number} {direction[0]}{unit}={limit or 'max'}"
                    (self._io.folder / "io.max").write_text(rule)

    def unthrottle(self) -> None:
        self.throttle(0, 0)

    def traffic(self) -> Traffic:
        """Returns the totals of all processes and the kernel. Only differences mean something."""
        counts = [int(word) for word in (self._device / "stat").read_text().split()]
        return Traffic(counts[0], counts[2] * SECTOR_BYTES, counts[4], counts[6] * SECTOR_BYTES)

    def evict(self) -> None:
        """Drops the files from the page cache. Stop the server first, because mapped pages stay."""
        for path in filter(Path.is_file, self.folder.rglob("*")):
            with suppress(FileNotFoundError), path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def trim(self) -> None:
        """Returns the space of deleted files to the real disk."""
        _run("sync", "--file-system", self.folder)
        _run("fstrim", self.folder)


@contextmanager
def cloud_disk(folder: Path, size_bytes: int, memory_bytes: int) -> Iterator[CloudDisk]:
    """Creates `folder`, and mounts an empty disk there. It is fast until `throttle` is called.

    The disk is a sparse file beside `folder`. `memory_bytes` includes the page cache.
    Errors: OSError if this machine or user can't make loop devices or cgroups.
    """
    with ExitStack() as stack:
        memory = io = stack.enter_context(memory_cgroup(memory_bytes))
        if not (memory.folder / "io.max").exists():  # cgroup v1
            io = stack.enter_context(child_cgroup(_own_blkio_cgroup()))
        folder.mkdir(parents=True)
        stack.callback(folder.rmdir)
        device = _mount_new_disk(folder, size_bytes)
        stack.callback(_run, "umount", "--lazy", folder)
        (device / "queue/read_ahead_kb").write_text(str(READAHEAD_KIB))
        yield CloudDisk(folder, device, memory, io)


def _own_blkio_cgroup() -> Path:
    for folder in cgroup.folders("blkio"):
        if (folder / "blkio.throttle.read_bps_device").exists():
            return folder
    raise FileNotFoundError("no cgroup can limit a disk")


def _mount_new_disk(folder: Path, size_bytes: int) -> Path:
    """Returns the device's folder in /sys. The device and its file go away with the mount."""
    with tempfile.NamedTemporaryFile(dir=folder.parent) as image:
        image.truncate(size_bytes)
        # Lazy initialization would add writes to the first measurements.
        _run("mkfs.ext4", "-q", "-m0", "-b4096", "-N20000", "-Elazy_itable_init=0", image.name)
        # Without direct I/O, the real disk's page cache would hold a second copy.
        device = _run("losetup", "--find", "--show", "--direct-io=on", image.name)
    try:
        _run("mount", device, folder)
    finally:
        _run("losetup", "--detach", device)  # the kernel defers this while the device is in use
    return Path("/sys/block") / Path(device).name


def _run(*words: str | Path) -> str:
    done = subprocess.run(words, capture_output=True, text=True, timeout=600)
    if done.returncode:
        raise OSError(f"{words[0]} failed: {done.stderr.strip()}")
    return done.stdout.strip()
