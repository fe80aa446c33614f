"""Runs commands in temporary cgroups. This needs root."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from kvnode.base.system import cgroup
from tests.support.waiting import wait_until


class Cgroup(NamedTuple):
    folder: Path

    @property
    def prefix(self) -> list[str]:
        """Precedes a command that is to run in this cgroup."""
        return ["sh", "-c", f'echo $$ > {self.folder}/cgroup.procs && exec "$@"', "sh"]

    def oom_kills(self) -> int:
        """Returns how many of its processes the kernel has killed for lack of memory."""
        events = self.folder / "memory.events"
        if not events.exists():  # cgroup v1
            events = self.folder / "memory.oom_control"
        return int(dict(map(str.split, events.read_text().splitlines()))["oom_kill"])


@contextmanager
def child_cgroup(parent: Path) -> Iterator[Cgroup]:
    """Creates a cgroup, and removes it once its processes have ended."""
    folder = Path(tempfile.mkdtemp(prefix="kvnode-", dir=parent))
    try:
        yield Cgroup(folder)
    finally:
        wait_until(lambda: folder.rmdir() is None, "the cgroup is empty", retry_on=OSError)


@contextmanager
def memory_cgroup(limit_bytes: int) -> Iterator[Cgroup]:
    """Creates a cgroup without swap, as near to this process's own as possible.

    With cgroup v1, it is a child of that cgroup, whose limits therefore still hold. With v2, a
    cgroup that has processes can't pass the controller on, so it is a child of an ancestor.

    Errors: OSError if that is not allowed, or there is no memory controller.
    """
    parent = next(filter(_children_have_memory_limits, cgroup.folders("memory")), None)
    if parent is None:
        raise FileNotFoundError("no cgroup can limit memory")
    with child_cgroup(parent) as group:
        limit, swap = "memory.max", "memory.swap.max"
        if not (group.folder / limit).exists():  # cgroup v1
            limit, swap = "memory.limit_in_bytes", "memory.swappiness"
        (group.folder / limit).write_text(str(limit_bytes))
        if (group.folder / swap).exists():
            (group.folder / swap).write_text("0")
        yield group


def _children_have_memory_limits(folder: Path) -> bool:
    controllers = folder / "cgroup.subtree_control"
    if controllers.exists():
        return "memory" in controllers.read_text().split()
    return (folder / "memory.limit_in_bytes").exists()  # cgroup v1
