"""Reads the combined resource usage of a node's processes from /proc, for metrics.

Blocking: about 50 microseconds per process.

The processes share the pages of the database, the memtables and the interpreter, so their resident
sizes can't be added up. Memory is the sum of their private memory, plus the largest file-backed
size and the largest size of shared memory. About 10 MB that a process still shares with the
supervisor after the fork count as private. An exact figure would make the kernel walk every page of
the database.
"""

import os
import re
import resource
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field

_TICKS = os.sysconf("SC_CLK_TCK")
# Positions in /proc/PID/stat, counted from the field after the name.
_OWN_CPU_TICKS = slice(11, 13)
_CPU_TICKS = slice(11, 15)
_START_TICKS = 19
_VIRTUAL_BYTES = 20


@dataclass(frozen=True)
class ProcessUsage:
    """Totals of all processes. The descriptor counts are from the process nearest its limit."""

    cpu_seconds: float
    resident_bytes: int
    virtual_bytes: int
    descriptors: int
    descriptors_max: int
    start_seconds: float
    """The Unix time at which the oldest process started."""
    received_bytes: int = 0
    sent_bytes: int = 0
    """Both byte counts are the IP traffic of the whole network namespace."""
    virtual_bytes_max: int = 0
    cpu_seconds_by_title: Mapping[str, float] = field(default_factory=dict)
    """The CPU time of each running process, without that of its children."""


def read_usage(pids: Mapping[str, int]) -> ProcessUsage:
    """Returns the current usage of the processes, given the pid for each title.

    What /proc doesn't show counts as 0, as does an ended process.
    """
    cpu = own = shared = files = virtual = 0
    descriptors = 0
    descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    start = 0.0
    cpu_seconds_by_title = {}
    for title, pid in pids.items():
        fields = _read(f"/proc/{pid}/stat").rpartition(") ")[2].split()
        if len(fields) <= _VIRTUAL_BYTES:
            continue
        sizes = re.findall(r"(Rss\w+):\s+(\d+) kB", _read(f"/proc/{pid}/status"))
        cpu += sum(map(int, fields[_CPU_TICKS]))  # its own, and that of children that have exited
        cpu_seconds_by_title[title] = sum(map(int, fields[_OWN_CPU_TICKS])) / _TICKS
        status = {name: int(kib) << 10 for name, kib in sizes}
        started = int(fields[_START_TICKS]) / _TICKS
        start = min(start, started) if start else started
        virtual += int(fields[_VIRTUAL_BYTES])
        own += status.get("RssAnon", 0)
        shared = max(shared, status.get("RssShmem", 0))
        files = max(files, status.get("RssFile", 0))
        with suppress(OSError):
            # Since Linux 6.2 the directory's size is its number of entries. Before, it was 0.
            opened = os.stat(f"/proc/{pid}/fd").st_size or len(os.listdir(f"/proc/{pid}/fd"))
            limit = max(resource.prlimit(pid, resource.RLIMIT_NOFILE)[0], 0) or 1 << 30
            if opened / limit > descriptors / descriptors_max:
                descriptors = opened
                descriptors_max = limit
    boot = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    traffic = _ip_counters()
    return ProcessUsage(
        cpu_seconds=cpu / _TICKS,
        resident_bytes=own + shared + files,
        virtual_bytes=virtual,
        descriptors=descriptors,
        descriptors_max=descriptors_max,
        start_seconds=round(boot + start, 2),
        received_bytes=traffic.get("InOctets", 0),
        sent_bytes=traffic.get("OutOctets", 0),
        virtual_bytes_max=resource.getrlimit(resource.RLIMIT_AS)[0] % 2**64,
        cpu_seconds_by_title=cpu_seconds_by_title,
    )


def _read(path: str) -> str:
    """Returns "" for a file that a sandbox hides, or whose process has exited."""
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        return file.readall().decode(errors="replace")
    return ""


def _ip_counters() -> dict[str, int]:
    """Returns the counters by name. gVisor has none of them."""
    rows = [row.split() for row in re.findall(r"^IpExt:(.*)", _read("/proc/net/netstat"), re.M)]
    with suppress(ValueError):
        names, values = rows
        return dict(zip(names, map(int, values), strict=True))
    return {}
