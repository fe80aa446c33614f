"""Runs the kvnode command in processes forked from one that has preloaded the code.

Importing the modules takes 0.45 s of CPU, and `make test-full` starts hundreds of nodes.
support/servers/node uses this once tests/conftest has enabled it. Benchmarks that time a start
run the command normally.
"""

import multiprocessing
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection

import setproctitle

LOADED = (
    "tests.support.servers.patched_node",
    "kvnode.server.supervisor.supervisor",
    "kvnode.server.gateway.gateway",
    "kvnode.server.consensus.consensus",
    "kvnode.server.applier.applier",
    "tests.support.checkers.wakeups",
    "tests.support.files.live_database",
    "kvnode.cli.commands.node",
    "kvnode.base.system.cgroup",
    "encodings.idna",
    "kvnode.server.gateway.http.application",
    "kvnode.server.gateway.http.http1",
)
_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(list(LOADED))


class PreloadedProcess:
    """A process in its own session, with the subset of subprocess.Popen that `Server` uses.

    `words` are its arguments and `env` is its whole environment. All output goes to `stdout`.
    """

    def __init__(self, words: Sequence[str], env: Mapping[str, str]) -> None:
        reader, writer = _context.Pipe(duplex=False)
        # As a daemon, the child gets SIGTERM if this process exits first.
        self._process = _context.Process(
            target=_run, args=(list(words), dict(env), writer), daemon=True
        )
        self._process.start()
        writer.close()
        self.stdout = os.fdopen(os.dup(reader.fileno()), errors="replace")
        reader.close()
        assert self._process.pid is not None
        self.pid = self._process.pid

    def poll(self) -> int | None:
        """Returns the exit status (negative for a signal), or None if it is still running."""
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        """Waits for the exit status. Raises subprocess.TimeoutExpired on timeout."""
        self._process.join(timeout)
        status = self._process.exitcode
        if status is None:
            raise subprocess.TimeoutExpired("kvnode", timeout or 0)
        return status

    def send_signal(self, number: int) -> None:
        """Sends a signal unless the process has exited."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Sends SIGKILL unless the process has exited."""
        self._process.kill()


def _run(words: list[str], env: dict[str, str], writer: Connection) -> None:
    from tests.support.servers.patched_node import run

    os.setsid()
    os.dup2(writer.fileno(), 1)
    os.dup2(writer.fileno(), 2)
    writer.close()
    setproctitle.getproctitle()  # needs the original environment to locate the title
    os.environ.clear()
    os.environ.update(env)
    sys.argv = ["kvnode", *words]
    run()
