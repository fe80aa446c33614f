"""Asks the waiting node whether it could take etcd's place now.

A node that failed to start after etcd has stopped would leave both stores down. So the migrator
asks first. The result is a sentence that names a failed precondition, or "" if there is none.

A certificate or a firewall can change during a week of waiting, and a process can freeze. So the
node repeats its checks for each connection to its Unix socket. It then sends three lines, and
closes: its version, its first problem, and its quota. For example: "0.6.0\\n\\n2147483648\\n".

Invariant: only a complete answer counts as ready.
"""

import os
import socket
import time
from concurrent.futures import Future
from math import inf
from threading import Thread

from kvnode import __version__
from kvnode.base.files.safe_paths import closing_fd, open_file
from kvnode.base.text.sizes import format_size
from kvnode.live_migration.directory import MigrationDirectory, MigrationProgress
from kvnode.server.process import short_path
from kvnode.state.quota import is_well_below_quota

SOCKET = "socket"
ANSWER_SECONDS = 30.0
FRESH_SECONDS = 10.0
"""How long an answer is reused. A readiness check is repeated several times a second."""
_PROBLEM_CHARACTERS_MAX = 1000
_ANSWER_BYTES_MAX = 8192


def encode_answer(problem: str, quota_bytes: int) -> bytes:
    line = " ".join(problem.split())[:_PROBLEM_CHARACTERS_MAX]
    return f"{__version__}\n{line}\n{quota_bytes}\n".encode(errors="replace")


def absent_node(directory: MigrationDirectory) -> str:
    """Returns a failed precondition if no node waits, or "". It does not block."""
    if directory.has_waiting_node():
        return ""
    return (
        f"no node waits on {directory.path}. Start `kvnode serve` there, with etcd's user and "
        "flags. If it exits, read its log"
    )


def ask_node(directory: MigrationDirectory) -> str:
    """Returns why the node is not ready, or "". Blocking: about ANSWER_SECONDS at most."""
    try:
        if blocker := absent_node(directory):
            return blocker
        # Connect through a descriptor, because a socket's address has at most 107 bytes.
        with (
            closing_fd(open_file(directory.waiting / SOCKET, os.O_PATH)) as fd,
            socket.socket(socket.AF_UNIX) as sock,
            sock.makefile("rb") as answer,
        ):
            sock.settimeout(ANSWER_SECONDS)
            sock.connect(short_path(fd))
            version, problem, quota, _ = answer.read(_ANSWER_BYTES_MAX).decode().split("\n")
        quota_bytes = int(quota)
    except OSError, ValueError:
        return "the waiting node does not answer. Read its log, and restart it"
    if version != __version__:
        return f"the waiting node is kvnode {version}, but this is {__version__}"
    problem = problem or _small_quota(quota_bytes, directory.read(MigrationProgress))
    return problem and f"the waiting node is not ready: {problem}"


def _small_quota(quota_bytes: int, progress: MigrationProgress) -> str:
    """Returns a problem if the data might not fit the node's quota, or "".

    The migrator checks the data only against its own flag. With 3 GiB of data, 8 GiB there, and the
    default of 2 GiB in the node, the migration would succeed, and kvnode would refuse all writes.
    """
    is_quota_tested = 0 < progress.quota_bytes <= quota_bytes
    if is_quota_tested or is_well_below_quota(progress.peak_bytes, quota_bytes):
        return ""
    return (
        f"its quota is {format_size(quota_bytes)}, and the data took up to "
        f"{format_size(progress.peak_bytes)}: restart it with a larger --quota-backend-bytes"
    )


class NodeQuestion:
    """Runs `ask_node` on a thread, so that the migrator keeps following etcd meanwhile."""

    def __init__(self, directory: MigrationDirectory) -> None:
        self._directory = directory
        self._since = 0
        self._answer: Future[str] = Future()
        self._expires_at = -inf

    def maybe_blocker(self, since: int) -> str | None:
        """Returns a recent result of `ask_node`, or None until there is one.

        `since` names one run of `--finish`. The next run asks again, because the operator may have
        corrected something. So does a run that has waited for the operator's confirmation.
        """
        now = time.monotonic()
        if since != self._since or now > self._expires_at:
            self._since = since
            self._expires_at = now + ANSWER_SECONDS + FRESH_SECONDS
            answer: Future[str] = Future()
            self._answer = answer
            Thread(target=lambda: answer.set_result(ask_node(self._directory)), daemon=True).start()
        if not self._answer.done():
            return None
        self._expires_at = min(self._expires_at, now + FRESH_SECONDS)
        return self._answer.result()
