"""What all processes of a node share: paths, their context, exit statuses, and the first steps."""

import os
import signal
from dataclasses import dataclass, field
from typing import NamedTuple

import setproctitle

from kvnode._core.shared import meters, metrics, work
from kvnode.base import failpoint
from kvnode.config.node_config import Config
from kvnode.server import stack_dumps
from kvnode.server.heartbeats import Heartbeats
from kvnode.storage.memtable_registry import MemtableRegistry

EXIT_FATAL = 78
"""A restart can't help: the configuration is wrong or the data is corrupt."""

EXIT_NO_SPACE = 79
"""The disk is full. The child is restarted after a pause."""

EXIT_AGAIN = 80
"""The child asks for a restart, as the applier does when it enters or leaves quarantine."""

EXIT_REMOVED = 81
"""This member was removed from the cluster, so the whole node exits."""

# What a child writes into its status pipe.
REPORT_READY = b"ready\n"
REPORT_USERS = b"users\n"
REPORT_NO_LEADER = b"no leader\n"

# In the data directory.
LOCK_FILE = "lock"
RUN_FOLDER = "run"


class NodeLayout:
    """The paths in a node's data directory and run directory, and its shared memory.

    A stopped node has only `data`.
    """

    def __init__(
        self,
        data: str,
        run: str = "",
        counters_fd: int | None = None,
        reader_tables: tuple[str, ...] = (),
    ) -> None:
        self.data = data
        self.run = run
        self.tables = reader_tables
        self.memtables = MemtableRegistry()
        self.member = os.path.join(data, "member")
        self.wal = os.path.join(self.member, "wal")
        self.state = os.path.join(self.member, "state")
        self.identity = os.path.join(self.member, "identity.json")
        self.lock = os.path.join(data, LOCK_FILE)
        self.counters = (
            os.path.join(run, "counters") if counters_fd is None else f"fd:{counters_fd}"
        )
        """The shared counters: memory that the children inherit from the supervisor."""
        self.consensus_socket = os.path.join(run, "consensus")
        self.applier_socket = os.path.join(run, "applier")
        self.copier_socket = os.path.join(run, "copier")

    def native_socket(self, gateway: int) -> str:
        """Returns where the ROUTER of a gateway's native port listens."""
        return os.path.join(self.run, f"native-{gateway}")


def run_folder(data: str) -> str:
    """Returns the directory for the node's sockets."""
    return os.path.join(data, RUN_FOLDER)


def short_path(folder: int) -> str:
    """Returns a path to an open folder, which is valid in this process and in its forks.

    A socket's address has at most 107 bytes, but the data directory's path may be longer.
    """
    return f"/proc/self/fd/{folder}"


class InitialMember(NamedTuple):
    """An initial member of the cluster, or a member that was present when this one joined."""

    id: int
    name: str
    peer_urls: tuple[str, ...]


@dataclass(frozen=True)
class ProcessContext:
    """The parameters that the supervisor passes to a child."""

    config: Config
    layout: NodeLayout
    member: int
    cluster: int
    initial_members: tuple[InitialMember, ...]
    joined: bool
    incarnation: int
    """Identifies this start of the data directory. See net/peers/peer_frames."""
    number: int
    """Which gateway this is, counted from 0."""
    status_fd: int
    listeners: dict[str, list[int]]
    """The descriptors for each URL of the native protocol."""
    client_listeners: dict[str, list[int]]
    http_listeners: dict[str, list[int]]
    metrics_listeners: dict[str, list[int]]
    command: list[str]
    heartbeats: Heartbeats = field(default_factory=Heartbeats)
    relay_fds: tuple[int, ...] = ()
    """The relay's socket for outgoing connections, and then its listeners."""
    starts: bytes = b""
    """The random number of each start of the data directory. See server/bootstrap/identity."""
    ends_cutover: bool = False
    """Whether this is the process's first start after etcd was stopped for a live migration."""

    def ready(self, users: bool = False) -> None:
        """Notifies the supervisor that this process is ready.

        users: whether clients have to log in. The banner reports this.
        """
        os.write(self.status_fd, REPORT_READY + REPORT_USERS if users else REPORT_READY)

    def report_no_leader(self) -> None:
        """Notifies the supervisor that this process can't become ready without a leader."""
        os.write(self.status_fd, REPORT_NO_LEADER)


def set_title(title: str) -> None:
    """Sets what `ps` shows. It may have a path that is not UTF-8."""
    setproctitle.setproctitle(os.fsencode(title).decode(errors="replace"))


def set_up_process(title: str, config: Config, layout: NodeLayout) -> None:
    """Sets up a child's title, signals and failpoints. Logging is inherited from the supervisor."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    stack_dumps.set_title(title)
    set_title(f"kvnode: {title} [{config.name}] {layout.data}")
    failpoint.arm(title.partition("-")[0])


def set_up_child(role: str, context: ProcessContext) -> None:
    """Sets up a child that has metrics. Its `main` calls this first."""
    number = f"-{context.number}" if role == "gateway" else ""
    set_up_process(role + number, context.config, context.layout)
    regions = {"applier": meters.APPLIER, "consensus": meters.CONSENSUS, "relay": meters.RELAY}
    region = regions.get(role, meters.GATEWAY + context.number)
    meters.attach(context.layout.counters, region)
    if role == "gateway":
        metrics.count_lost_calls(meters.Region(context.layout.counters, region))
    work.use_real_time()
