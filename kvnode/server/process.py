"""Code that all processes of a node share: paths, start parameters, exit statuses and logging."""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import time
from dataclasses import dataclass, field
from typing import NamedTuple

import setproctitle

from kvnode._core.shared import meters
from kvnode.base import failpoint
from kvnode.config.node_config import Config, LogRotation
from kvnode.server.heartbeats import Heartbeats
from kvnode.server.log_outputs import LogFile
from kvnode.storage.table_registry import TableRegistry

EXIT_FATAL = 78
"""A restart can't help: the configuration is wrong or the data is damaged."""

EXIT_NO_SPACE = 79
"""The disk is full. The child is restarted after a pause."""

EXIT_AGAIN = 80
"""The applier is entering or leaving quarantine, and must be restarted."""

EXIT_REMOVED = 81
"""This member was removed from the cluster, so the whole node exits."""

logging.addLevelName(logging.CRITICAL, "FATAL")  # as etcd's log calls it


class Layout:
    """The paths in a node's data directory and run directory, and its shared memory."""

    def __init__(self, data: str, run: str, counters_fd: int = -1, tables: tuple[str, ...] = ()):
        self.data = data
        self.run = run
        self.tables = tables
        self.memtables = TableRegistry()
        self.member = os.path.join(data, "member")
        self.wal = os.path.join(self.member, "wal")
        self.state = os.path.join(self.member, "state")
        self.identity = os.path.join(self.member, "identity.json")
        self.lock = os.path.join(data, "lock")
        self.counters = f"fd:{counters_fd}" if counters_fd >= 0 else os.path.join(run, "counters")
        """The shared counters: memory that the children inherit from the supervisor."""
        self.consensus_socket = os.path.join(run, "consensus")
        self.applier_socket = os.path.join(run, "applier")
        self.copier_socket = os.path.join(run, "copier")


def run_folder(data: str) -> str:
    """Returns the directory for the node's sockets."""
    return os.path.join(data, "run")


def short_path(folder: int) -> str:
    """Returns a path to an open folder, which is valid in this process and in its forks.

    A socket's address has at most 107 bytes, but the data directory's path may be longer.
    """
    return f"/proc/self/fd/{folder}"


class Founder(NamedTuple):
    """An initial member of the cluster, or a member that was present when this one joined."""

    id: int
    name: str
    peer_urls: tuple[str, ...]


@dataclass(frozen=True)
class Start:
    """The parameters that the supervisor passes to a child."""

    config: Config
    layout: Layout
    member: int
    cluster: int
    founders: tuple[Founder, ...]
    joined: bool
    incarnation: int
    """Identifies this start of the data directory. See net/peers/peer_frames."""
    number: int
    status_fd: int
    listeners: dict[str, int]
    client_listeners: dict[str, list[int]]
    http_listeners: dict[str, list[int]]
    metrics_listeners: dict[str, list[int]]
    command: list[str]
    heartbeats: Heartbeats = field(default_factory=Heartbeats)
    relay_fds: tuple[int, ...] = ()
    """The relay's socket for outgoing connections, and then its listeners."""
    starts: bytes = b""
    """The random numbers of all starts of the data directory. See server/consensus/safeguards/old_copy_guard."""

    def ready(self, users: bool = False) -> None:
        """Notifies the supervisor that this process is ready.

        users: whether clients have to log in. The banner reports this.
        """
        os.write(self.status_fd, b"ready, with users\n" if users else b"ready\n")

    def report_no_leader(self) -> None:
        """Notifies the supervisor that this process can't become ready without a leader."""
        os.write(self.status_fd, b"no leader\n")


class JsonFormatter(logging.Formatter):
    """Formats a record as a line of JSON with etcd's keys: level, ts, caller, msg, then the fields.
    It adds no spaces, because scripts search the log for texts such as "level":"fatal"."""

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "level": record.levelname.lower().replace("warning", "warn"),
            "ts": time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
            + f".{int(record.msecs):03d}Z",
            "caller": record.name,  # for compiled code, `logging` finds the wrong file and line
            "msg": record.getMessage(),
        }
        line.update(getattr(record, "fields", {}))
        if record.exc_info:
            line["stacktrace"] = self.formatException(record.exc_info)
        return json.dumps(line, separators=(",", ":"))


class TextFormatter(logging.Formatter):
    """Formats a record for a terminal."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        fields = ""
        for name, value in getattr(record, "fields", {}).items():
            # Quotes keep a client's key or name from looking like further fields.
            needs_quotes = isinstance(value, str) and "=" in value
            fields += f" {name}={json.dumps(value) if needs_quotes else value}"
        clock = self.formatTime(record, "%H:%M:%S")
        return f"{clock} {record.levelname.lower():7} {record.message}{fields}"


def log_handler(output: str, rotation: LogRotation | None = None) -> logging.Handler:
    """Returns the handler for one of --log-outputs. Errors: OSError if a file can't be opened.

    Under systemd, standard error goes to the journal.
    """
    if output == "stdout":
        return logging.StreamHandler(sys.stdout)
    if output in ("default", "stderr", "systemd/journal"):
        return logging.StreamHandler(sys.stderr)
    return LogFile(output, rotation)


def set_up_log(config: Config) -> None:
    """Configures logging from the --log-* options."""
    formatter = JsonFormatter() if config.log_json else TextFormatter()
    handlers = [log_handler(output, config.rotation()) for output in config.log_outputs]
    for handler in handlers:
        handler.setFormatter(formatter)
    root = logging.getLogger()
    root.handlers[:] = handlers
    root.setLevel("FATAL" if config.log_level == "panic" else config.log_level.upper())


def set_up_process(title: str, config: Config, layout: Layout) -> None:
    """Sets up a child's title, signals and failpoints. Logging is inherited from the supervisor."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    setproctitle.setproctitle(f"kvnode: {title} [{config.name}] {layout.data}")
    failpoint.arm(title.partition("-")[0])


def set_up_child(role: str, start: Start) -> None:
    """Sets up a child that has metrics. Its `main` calls this first."""
    number = f"-{start.number}" if role == "gateway" else ""
    set_up_process(role + number, start.config, start.layout)
    regions = {"applier": meters.APPLIER, "consensus": meters.CONSENSUS, "relay": meters.RELAY}
    region = regions.get(role, meters.GATEWAY + start.number)
    meters.attach(start.layout.counters, region)
