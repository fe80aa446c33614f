"""Reads the memory limit that a container or a systemd unit sets for this process."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path, PurePosixPath

# By controller in /proc/self/cgroup: its usual mount point, and the files with a limit. cgroup v2
# names no controller. Above memory.high, the kernel slows a process down until it is useless.
_LIMIT_FILES = {
    "": ("sys/fs/cgroup", ("memory.max", "memory.high")),
    "memory": ("sys/fs/cgroup/memory", ("memory.limit_in_bytes",)),
}
_UNLIMITED_BYTES = 1 << 60  # cgroup v1 shows about 2**63 if there is no limit


def memory_limit_bytes(root: Path = Path("/")) -> int:
    """Returns the lowest limit of this process's cgroup and its parents, or 0 if there is none."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return 0
    found = []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        for controller in _LIMIT_FILES.keys() & controllers.split(","):
            mount, names = _LIMIT_FILES[controller]
            # A container may see its own cgroup at the mount point, under the host's path.
            own = PurePosixPath(path.lstrip("/"))
            for file in (root / mount / at / name for at in (own, *own.parents) for name in names):
                with suppress(OSError, ValueError):  # the value may be "max"
                    found.append(int(file.read_text()))
    return min((size for size in found if size < _UNLIMITED_BYTES), default=0)
