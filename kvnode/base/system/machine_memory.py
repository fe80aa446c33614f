"""Reads the memory of the whole machine. base/system/cgroup has the limit of a container."""

import re
from contextlib import suppress
from pathlib import Path

from kvnode.base.limits import KIB


def total_bytes() -> int:
    """Returns the machine's memory without swap, or 0 if the system doesn't say."""
    return _read_bytes("MemTotal")


def available_bytes() -> int:
    """Returns the memory that is available without swapping, or 0 if the system doesn't say."""
    return _read_bytes("MemAvailable")


def _read_bytes(name: str) -> int:
    with suppress(OSError):
        if match := re.search(rf"{name}:\s+(\d+) kB", Path("/proc/meminfo").read_text()):
            return int(match[1]) * KIB
    return 0
