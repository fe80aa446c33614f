"""Says how many compilers a build may run at once.

A container sees all cores of its host, also if it may use only one of them and little memory.
"""

from __future__ import annotations

import math
import os
import runpy
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

JOB_BYTES = 400 << 20
"""gcc takes 210 MiB for the largest module. The rest is for other compilers and other programs."""

# kvnode can't be imported before it is built.
_CGROUP_SOURCE = Path(__file__).resolve().parents[1] / "kvnode/base/system/cgroup.py"
cgroup = SimpleNamespace(**runpy.run_path(str(_CGROUP_SOURCE)))


def job_count(root: Path = Path("/")) -> int:
    """Returns what the cores, the CPU quota and the memory allow, and at least 1."""
    if hasattr(os, "sched_getaffinity"):
        cores = len(os.sched_getaffinity(0))
    else:
        cores = os.cpu_count() or 1
    machine_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    memory_bytes = min(machine_bytes, cgroup.memory_limit_bytes(root) or machine_bytes)
    return max(1, min(cores, memory_bytes // JOB_BYTES, *_cpu_quotas(root)))


def _cpu_quotas(root: Path) -> list[int]:
    """Returns the quotas of this process's cgroup and its parents, in whole cores."""
    quotas = []
    for folder in cgroup.folders("cpu", root):
        with suppress(OSError, ValueError):  # without a quota, cgroup v2 says "max"
            if (folder / "cpu.max").exists():
                quota_us, period_us = map(int, (folder / "cpu.max").read_text().split())
            else:
                quota_us = int((folder / "cpu.cfs_quota_us").read_text())
                period_us = int((folder / "cpu.cfs_period_us").read_text())
            if quota_us > 0:  # and cgroup v1 says -1
                quotas.append(math.ceil(quota_us / period_us))
    return quotas


if __name__ == "__main__":
    print(job_count())
