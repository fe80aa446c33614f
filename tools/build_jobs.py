"""Says how many compilers a build may run at once.

A container sees all cores of its host, also if it may use only one of them and little memory.
"""

from __future__ import annotations

import math
import os
import runpy
from pathlib import Path
from types import SimpleNamespace

JOB_BYTES = 400 << 20
"""gcc takes 210 MiB for the largest module. The rest is for other compilers and other programs."""

# kvnode can't be imported before it is built.
_CGROUP_SOURCE = Path(__file__).resolve().parents[1] / "kvnode/base/system/cgroup.py"
cgroup = SimpleNamespace(**runpy.run_path(str(_CGROUP_SOURCE)))


def job_count(root: Path = Path("/")) -> int:
    """Returns what the cores, the CPU quota and the memory allow, and at least 1."""
    cores = math.ceil(cgroup.usable_cores(root))
    machine_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    memory_bytes = min(machine_bytes, cgroup.memory_limit_bytes(root) or machine_bytes)
    return max(1, min(cores, memory_bytes // JOB_BYTES))


if __name__ == "__main__":
    print(job_count())
