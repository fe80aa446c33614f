"""A pytest plugin that leaves no process behind, even if pytest is ended by SIGKILL.

pytest tags itself with a random number, which all its descendants inherit. A separate process
waits until pytest has exited, and then kills the processes that have this number.

The tag is the soft RLIMIT_RSS, which Linux stores but ignores. A variable or a process group would
not do: a node overwrites its environment with its title, and each server has its own session.
"""

import os
import random
import resource
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress

from kvnode.base.system.system_calls import pidfd_open
from tests.support.paths import ROOT

KILL_ROUNDS = 5  # a process may fork while the others are being killed

_reaper: subprocess.Popen[bytes] | None = None  # Popen warns if it is collected early


def pytest_configure() -> None:
    global _reaper
    soft, hard = resource.getrlimit(resource.RLIMIT_RSS)
    if soft != resource.RLIM_INFINITY:
        return  # a worker, or a run inside a test, keeps the tag that it has inherited
    tag = random.SystemRandom().randrange(1 << 61, 1 << 62)
    this_process = pidfd_open(os.getpid())
    _reaper = subprocess.Popen(
        [sys.executable, "-m", __name__, str(tag)],
        cwd=ROOT,
        start_new_session=True,
        stdin=this_process,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    os.close(this_process)
    resource.setrlimit(resource.RLIMIT_RSS, (tag, hard))


def kill_tagged(tag: int) -> None:
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(ProcessLookupError, PermissionError):
            if resource.prlimit(pid, resource.RLIMIT_RSS)[0] == tag:
                os.kill(pid, signal.SIGKILL)


if __name__ == "__main__":
    select.select([sys.stdin], [], [])  # a pidfd is readable when its process has exited
    for _ in range(KILL_ROUNDS):
        kill_tagged(int(sys.argv[1]))
        time.sleep(0.1)
