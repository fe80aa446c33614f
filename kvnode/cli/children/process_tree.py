"""Finds and signals the descendants of this process. Without /proc, as on macOS, it finds none."""

import os
import re
from collections.abc import Iterable
from contextlib import suppress


def child_pids() -> set[int]:
    """Returns this process's children."""
    return {pid for pid, parent in _parents().items() if parent == os.getpid()}


def descendant_pids() -> set[int]:
    """Returns this process's children, their children, and so on."""
    parents = _parents()
    found: set[int] = set()
    generation = {os.getpid()}
    while generation := {pid for pid, parent in parents.items() if parent in generation} - found:
        found |= generation
    return found


def group_of(pid: int) -> int | None:
    """Returns a process's group, or None if the process is gone."""
    with suppress(OSError):
        return os.getpgid(pid)
    return None


def ignores(pid: int, number: int) -> bool:
    """Returns whether a process ignores a signal, as a shell's background job does with SIGINT."""
    mask = int(_status_field(pid, b"SigIgn"), 16)
    return bool(mask >> (number - 1) & 1)


def send(pids: Iterable[int], number: int) -> None:
    """Sends a signal to those of the processes that exist, and have not become another user's."""
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, number)


def _parents() -> dict[int, int]:
    names = os.listdir("/proc") if os.path.isdir("/proc") else ()
    return {pid: int(_status_field(pid, b"PPid")) for pid in map(int, filter(str.isdigit, names))}


def _status_field(pid: int, name: bytes) -> bytes:
    """Returns a number from a process's status, or 0 if the process is gone."""
    with suppress(OSError), open(f"/proc/{pid}/status", "rb") as file:
        if match := re.search(rb"\n%s:\t(\w+)" % name, file.read()):
            return match[1]
    return b"0"
