"""Reads the limits on memory and CPU that a container or a systemd unit sets for this process.

The build uses this file too (tools/build_jobs.py), so it imports nothing of kvnode.
"""

import os
from contextlib import suppress
from pathlib import Path, PurePosixPath

# The last is cgroup v1's. Above memory.high, the kernel slows a process down until it is useless.
_LIMIT_FILES = ("memory.max", "memory.high", "memory.limit_in_bytes")
_UNLIMITED_BYTES = 1 << 60  # cgroup v1 shows about 2**63 if there is no limit


def memory_limit_bytes(root: Path = Path("/")) -> int:
    """Returns the lowest limit of this process's cgroup and its parents, or 0 if there is none."""
    limits = []
    for folder in folders("memory", root):
        for name in _LIMIT_FILES:
            with suppress(OSError, ValueError):  # the value may be "max"
                limits.append(int((folder / name).read_text()))
    return min((size for size in limits if size < _UNLIMITED_BYTES), default=0)


def usable_cores(root: Path = Path("/")) -> float:
    """Returns the cores that this process's CPU affinity and its cgroups' quotas allow."""
    limits: list[float] = [os.cpu_count() or 1]
    with suppress(AttributeError, OSError):  # macOS lacks the call, and a sandbox may refuse it
        limits = [len(os.sched_getaffinity(0))]
    for folder in folders("cpu", root):
        with suppress(OSError, ValueError):  # without a quota, cgroup v2 says "max"
            if os.path.exists(folder / "cpu.max"):
                quota_us, period_us = map(int, (folder / "cpu.max").read_text().split())
            else:
                quota_us = int((folder / "cpu.cfs_quota_us").read_text())
                period_us = int((folder / "cpu.cfs_period_us").read_text())
            if quota_us > 0:  # and cgroup v1 says -1
                limits.append(quota_us / period_us)
    return min(limits)


def folders(controller: str, root: Path = Path("/")) -> list[Path]:
    """Returns the folders whose limits hold for this process. Some of them may not exist."""
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="surrogateescape").splitlines()
    except OSError:
        return []
    paths = []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if not controllers:  # cgroup v2
            mount = root / "sys/fs/cgroup"
        elif controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / controller
        else:
            continue
        # A container may see its own cgroup at the mount point, under the host's path.
        own = PurePosixPath(path.lstrip("/"))
        paths += [mount / group for group in (own, *own.parents)]
    return paths
