"""Starts copiers as the supervisor does, for tests that use a database without a node."""

import atexit
import functools
import os
import select
import socket
import subprocess
import sys
import tempfile

from kvnode.server import copier
from kvnode.server.forked import ForkedProcess
from tests.support.paths import ROOT


@functools.cache
def _start() -> tuple[str, subprocess.Popen[bytes]]:
    folder = tempfile.TemporaryDirectory(prefix="kvnode-")  # a socket's path must be short
    path = os.path.join(folder.name, "copier")
    with copier.listen(path) as listener:
        process = subprocess.Popen(
            [sys.executable, "-m", __name__, str(listener.fileno())],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            pass_fds=[listener.fileno()],
        )
    atexit.register(folder.cleanup)
    atexit.register(process.communicate)
    return path, process


def copiers() -> str:
    """Returns the socket to request copies from. It is served until this process exits."""
    return _start()[0]


def copiers_parent() -> int:
    """Returns the pid of the copiers' parent."""
    return _start()[1].pid


def _serve(listener: socket.socket) -> None:
    running: dict[int, ForkedProcess] = {}
    while (fd := select.select([0, listener.fileno(), *running], [], [])[0][0]) != 0:
        if fd in running:
            running.pop(fd).wait()
            continue
        with listener.accept()[0] as link:
            process = ForkedProcess(functools.partial(copier.serve, link), listener.close)
        running[process.pidfd] = process


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
