"""Disk faults on demand: a small tmpfs that fills up, slow disks, and errors injected by strace.

`why_not` reports what this machine lacks. Only processes of the test's own node are traced.
"""

import contextlib
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support.faults.cgroups import child_cgroup

BLKIO = Path("/sys/fs/cgroup/blkio")


def why_not(*tools: str) -> str:
    """Returns what is missing (root or one of `tools`), or an empty string."""
    if os.geteuid() != 0:
        return "needs root"
    missing = [name for name in tools if shutil.which(name) is None]
    return f"needs {', '.join(missing)}" if missing else ""


@contextlib.contextmanager
def small_disk(folder: Path, mib: int = 48) -> Iterator[Path]:
    """Mounts a tmpfs of `mib` MiB."""
    path = folder / "small"
    path.mkdir(parents=True)
    words = ["mount", "-t", "tmpfs", "-o", f"size={mib}m", "tmpfs", str(path)]
    subprocess.run(words, check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "-l", str(path)], check=True)


@contextlib.contextmanager
def slow_disk(folder: Path, bytes_per_second: int) -> Iterator[list[str]]:
    """Yields the prefix for a command whose writes to the disk of `folder` are throttled.

    Errors: OSError if there is no cgroup controller for that disk.
    """
    device = folder.stat().st_dev
    disk = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}")
    number = (disk / ("../dev" if (disk / "partition").exists() else "dev")).read_text().strip()
    with child_cgroup(BLKIO if BLKIO.exists() else BLKIO.parent) as group:
        if BLKIO.exists():  # cgroup v1
            (group.folder / "blkio.throttle.write_bps_device").write_text(
                f"{number} {bytes_per_second}"
            )
        else:
            (group.folder / "io.max").write_text(f"{number} wbps={bytes_per_second}")
        yield group.prefix


def fill(folder: Path, leave_bytes: int) -> Path:
    """Creates a file that leaves `leave_bytes` of the disk free."""
    info = os.statvfs(folder)
    path = folder / "filler"
    with path.open("wb", buffering=0) as out, contextlib.suppress(OSError):
        left = info.f_bavail * info.f_frsize - leave_bytes
        while left > 0:
            left -= out.write(bytes(min(left, 1 << 20)))
    return path


class Injector:
    """Attaches strace to a process and makes the system call `call` on `paths` fail with `error`.

    `when` selects the failing calls in strace's syntax. By default all of them fail.
    """

    def __init__(
        self, pid: int, paths: Sequence[Path], call: str, error: str, log: Path, when: str = "1+"
    ) -> None:
        self.log = log
        words = ["strace", "-f", "-ttt", "-qq", "-o", str(log), "-p", str(pid)]
        for path in paths:
            words += ["-P", str(path)]
        words += ["-e", f"trace={call}", "-e", f"inject={call}:error={error}:when={when}"]
        self.process = subprocess.Popen(words, stderr=subprocess.PIPE, text=True)
        until = time.monotonic() + 10
        # The first fault may make the process exit before this loop sees the tracer.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            while "TracerPid:\t0\n" in Path(f"/proc/{pid}/status").read_text():
                if self.process.poll() is not None:  # the process may be a zombie by now
                    assert self.injected_at, self.process.communicate()
                    break
                assert time.monotonic() < until, "strace did not attach"
                time.sleep(0.01)

    @property
    def injected_at(self) -> float:
        """The Unix time of the first injected error, or 0.0 if there has been none."""
        found = re.search(r"^\d+ +(\d+\.\d+) .*\(INJECTED\)", self.log.read_text(), re.M)
        return float(found[1]) if found else 0.0

    def close(self) -> None:
        """Detaches strace."""
        if self.process.poll() is None:
            self.process.terminate()
        self.process.wait()
        if self.process.stderr is not None:
            self.process.stderr.close()
