"""Emulates eight slow cores with the CPU quotas of cgroup v1 or v2. This needs root.

A server gets the time of one real core, and each of kvnode's threads at most an eighth of that.
Go moves goroutines between threads, so etcd has only the first limit. That is its best case: even
its serial work runs as if it were spread over all eight cores.

A thread that has used its quota waits for the next period. So only throughput is meaningful, and
only with many requests in flight.

With cgroup v2, enable the controller first: `echo +cpu > /sys/fs/cgroup/cgroup.subtree_control`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from kvnode.base.system import cgroup
from tests.support.faults.cgroups import child_cgroup

CORES = 8
PERIOD_US = 20_000


def missing() -> str:
    """Returns why this machine can't emulate cores, or an empty string if it can."""
    try:
        with emulated_cores([], limits_threads=False):
            return ""
    except OSError as error:
        return f"needs root, and the cgroup controller `cpu` ({error})"


@contextmanager
def emulated_cores(pids: Sequence[int], limits_threads: bool) -> Iterator[None]:
    """Throttles processes of this process's cgroup during the block. Errors: OSError.

    A thread that starts meanwhile shares the quota of the thread that has started it.
    """
    folders = [folder for folder in cgroup.folders("cpu") if (folder / "cgroup.procs").exists()]
    parent = next(filter(_allows_quotas, folders), None)
    if parent is None:
        raise FileNotFoundError("no cgroup.subtree_control enables it")
    is_v2 = _is_v2(parent)
    with ExitStack() as groups:
        server = groups.enter_context(child_cgroup(parent)).folder
        _set_quota(server, PERIOD_US)
        if is_v2:
            (server / "cgroup.subtree_control").write_text("+cpu")
        try:
            _move(pids, server / "cgroup.procs")
            for thread in _threads(pids) if limits_threads else ():
                core = groups.enter_context(child_cgroup(server)).folder
                if is_v2:
                    (core / "cgroup.type").write_text("threaded")
                _set_quota(core, PERIOD_US // CORES)
                _move([thread], core / ("cgroup.threads" if is_v2 else "tasks"))
            yield
        finally:
            _move(pids, folders[0] / "cgroup.procs")


def _is_v2(folder: Path) -> bool:
    return (folder / "cgroup.controllers").exists()


def _allows_quotas(folder: Path) -> bool:
    """Returns whether the children of a cgroup can have CPU quotas."""
    return not _is_v2(folder) or "cpu" in (folder / "cgroup.subtree_control").read_text().split()


def _set_quota(folder: Path, quota_us: int) -> None:
    if _is_v2(folder):
        (folder / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
    else:
        (folder / "cpu.cfs_period_us").write_text(str(PERIOD_US))
        (folder / "cpu.cfs_quota_us").write_text(str(quota_us))


def _threads(pids: Sequence[int]) -> list[int]:
    return [int(name) for pid in pids for name in os.listdir(f"/proc/{pid}/task")]


def _move(ids: Sequence[int], members_file: Path) -> None:
    """Moves those of the processes or threads that still exist into a cgroup."""
    for number in ids:
        with suppress(ProcessLookupError):
            members_file.write_text(str(number))
