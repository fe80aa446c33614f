"""Holds `kvnode serve` back until its migrator has cut over.

The migrator fills this node's data directory while etcd serves. It has cut over once it has stopped
etcd, and has found that the directory lacks none of etcd's writes. Until then, the node polls the
migrator's files, and answers whether it would be able to start.

The node starts days before the cutover, with its real user, sandbox and settings. So a mistake in
any of those shows while etcd still serves. And nothing has to start a unit or a pod during the
pause, which takes a kubelet a minute when its API server has no store.

Invariants:
  1. The wait ends only on what the migrator has stored. Whether a migrator runs does not matter,
     because one that has exited may have crashed.
  2. It ends only while this machine's etcd is stopped, and its WAL shows no change that the
     directory lacks. Somebody may put etcd back into service later. So that holds for every start,
     until the operator removes the folder `move`.
  3. It opens no port, because etcd still has them. It starts no thread, because the supervisor
     forks afterwards.
"""

import logging
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvnode.base.errors import CallerError, ConfigError, KvnodeError
from kvnode.base.failpoint import hit
from kvnode.base.files.file_types import exists
from kvnode.base.files.safe_paths import closing_fd
from kvnode.config.node_config import Config
from kvnode.etcd_files.data_directory import is_log_locked
from kvnode.live_migration.directory import MigrationDirectory, Setup, StageRecord
from kvnode.live_migration.migration_log import late_blocker
from kvnode.live_migration.node_checks import check_node
from kvnode.live_migration.node_link import SOCKET, encode_answer
from kvnode.live_migration.protocol import Stage
from kvnode.server.forked import HANDLED
from kvnode.server.process import short_path
from kvnode.server.supervisor.service_manager import ServiceManager
from kvnode.server.supervisor.system_checks import check_run_folder

log = logging.getLogger("supervisor")

POLL_SECONDS = 0.05
REVIEW_SECONDS = 10.0
"""How often a node reads etcd's WAL, if it still waits this long after the decision. Reading can
take seconds, which must not become a part of an ordinary pause."""
_BEFORE_THE_DECISION = "waiting for the cutover from etcd"


def wait_for_cutover(config: Config, manager: ServiceManager) -> None:
    """Returns when the node may start. SIGTERM and SIGINT end the process with status 0.

    Blocking: without a limit. Errors: CallerError, DiskError, OSError.
    """
    directory = MigrationDirectory(config.data_dir)
    node = WaitingNode(config, directory)
    with _exit_on_signals(), _listening(directory) as listener:
        status = ""
        alive_at = 0.0
        while reason := node.reason_to_wait():
            if reason != status:
                log.info(reason)
                if reason == _BEFORE_THE_DECISION:
                    node.check()  # logs a problem now, before anybody asks
                status = reason
                # Otherwise systemd would take the long wait for a start that has failed.
                manager.report_started(status)
            if time.monotonic() > alive_at + manager.interval:
                alive_at = time.monotonic()
                manager.report_alive()
            if select.select([listener], [], [], POLL_SECONDS)[0]:
                with suppress(OSError), listener.accept()[0] as asker:
                    hit("checking")
                    asker.sendall(encode_answer(node.check(), config.quota_backend_bytes))
    hit("released")


class WaitingNode:
    """Decides from the files of the migrator and of etcd whether the wait is over."""

    def __init__(self, config: Config, directory: MigrationDirectory) -> None:
        self._config = config
        self._directory = directory
        self._review_at = 0.0
        self._blocker = ""

    def check(self) -> str:
        """Logs and returns why the node could not replace etcd now, or returns ""."""
        try:
            check_node(self._config, self._directory)
        except (KvnodeError, OSError) as error:
            log.error(f"this node can't replace etcd yet: {error}")
            return str(error)
        return ""

    def reason_to_wait(self) -> str:
        """Returns "" once the node may start. Errors: CallerError if it never may."""
        directory = self._directory
        record = directory.maybe_read(StageRecord)
        if not record and not exists(directory.waiting):
            raise CallerError(f"{directory.waiting} was removed while this node waited")
        if not record or record.stage in (Stage.FOLLOWING, Stage.READY):
            self._review_at = time.monotonic() + REVIEW_SECONDS
            return _BEFORE_THE_DECISION
        if record.stage == Stage.REFUSED:
            return f"waiting, because the migrator has refused to cut over: {record.why_refused}"
        if not exists(directory.unfinished) and not directory.is_released():
            raise CallerError(
                f"{directory.node.member} is missing: to replace this member, disable its "
                f"migrator, and delete {directory.waiting.parent} too"
            )
        if record.stage != Stage.SWITCHED or not directory.is_released():
            return self._review() or "waiting for the migrator to stop etcd"
        if directory.has_node():  # Under kubeadm, the final pod takes over from the first one.
            return "waiting for the other node on this directory to stop"
        if is_log_locked(directory.read(Setup).etcd_log):
            return self._review() or "waiting, because etcd runs again"
        if blocker := late_blocker(directory, is_stopped=True):
            raise CallerError(f"kvnode does not serve, because {blocker}")
        return ""

    def _review(self) -> str:
        """Returns a reason to wait if somebody has put etcd back into service, or else "".

        The node would wait anyway. This only tells the operator that waiting will not help.
        """
        if not self._blocker and time.monotonic() > self._review_at:
            self._blocker = late_blocker(self._directory)
            self._review_at = time.monotonic() + REVIEW_SECONDS
            if self._blocker:
                log.error(f"kvnode does not serve, because {self._blocker}")
        return self._blocker and "waiting, because etcd may have newer data"


@contextmanager
def _exit_on_signals() -> Iterator[None]:
    """Lets SIGTERM and SIGINT end the wait. Their default action is not enough, because the first
    process of a container ignores a signal for which it has no handler."""
    former = {number: signal.signal(number, lambda *_: sys.exit(0)) for number in HANDLED}
    former[signal.SIGHUP] = signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as a node that serves
    try:
        yield
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)


@contextmanager
def _listening(directory: MigrationDirectory) -> Iterator[socket.socket]:
    """Locks the folder of the waiting node, and yields the socket of live_migration/node_link.

    The migrator has given that folder to the user who will get the member. So this also proves
    that the node has the right user, and that its sandbox lets it write to the data directory.
    """
    if not os.access(directory.waiting, os.R_OK | os.W_OK | os.X_OK):
        raise ConfigError(
            f"this node can't write to {directory.waiting}: run it as the owner of etcd's files, "
            f"and add {directory.path} to the unit's ReadWritePaths="
        )
    with closing_fd(directory.lock_waiting()) as fd, socket.socket(socket.AF_UNIX) as listener:
        folder = Path(short_path(fd))
        for leftover in folder.iterdir():
            if leftover.is_socket() or leftover.is_symlink():
                leftover.unlink()
        check_run_folder(str(folder), str(directory.path))
        listener.bind(str(folder / SOCKET))
        listener.listen()
        yield listener
