"""The soak's cluster without its slow links, and the clients and tools that the events need."""

import random
import tempfile
from contextlib import ExitStack
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

from kvnode.base.errors import PeerError, RequestError
from kvnode.client.client import Client
from tests.leaks import short_timers
from tests.soak.evidence import Evidence, Log
from tests.soak.members import Members
from tests.soak.users import APP, Rendered, configuration
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.files.archives import ArchiverProcess
from tests.support.servers.node import CLI, Node
from tests.support.servers.process import Server
from tests.support.waiting import wait_until

PROTOCOLS = {"grpc": "https", "native": "tcp"}
OUTAGE_ERRORS = PeerError, RequestError, TimeoutError
TIMEOUT_SECONDS = 10
RETRY_SECONDS = 0.3  # a gateway would take longer to resend a lost write
FLAGS = (
    "--auth-token-ttl=1",
    "--bcrypt-cost=4",
    "--election-timeout=300",
    "--heartbeat-interval=30",
    "--flush-interval=200ms",
)


def start_members(evidence: Evidence, stack: ExitStack) -> Members:
    """Starts a cluster with about as much data as the soak's."""
    members = Members(evidence, stack, *FLAGS, command=short_timers.COMMAND, has_slow_links=False)
    rng = random.Random(0)
    for number in range(120):
        value = rng.randbytes(int(2 ** rng.uniform(6, 16)))
        members.direct[members.nodes[0]].put(f"/registry/{number}", value)
    return members


def address(number: int) -> str:
    """Returns another loopback address for each number."""
    return str(IPv4Address("127.1.0.1") + number)


class Installation(ExitStack):
    """What one event uses. Its clients and tools connect to the first member, and end with it."""

    def __init__(self, evidence: Evidence, members: Members) -> None:
        super().__init__()
        self.evidence = evidence
        self.members = members
        self.first = members.nodes[0]
        self.root = members.direct[self.first]
        self.archive = Path(self.enter_context(tempfile.TemporaryDirectory(dir=evidence.folder)))
        self._tools: list[Server] = []

    def pids(self) -> dict[str, int]:
        return self.members.pids() | {tool.name: tool.pid for tool in self._tools}

    def proxy(self, protocol: str) -> TcpProxy:
        port = self.first.port if protocol == "grpc" else self.first.zmq_port
        proxy = self.enter_context(TcpProxy(port))
        self.callback(proxy.cut)
        return proxy

    def url(self, protocol: str, proxy: TcpProxy | None = None) -> str:
        if proxy:
            return f"{PROTOCOLS[protocol]}://{proxy.address}"
        return self.members.urls[protocol][0]

    def connect(self, protocol: str, proxy: TcpProxy | None = None, **options: Any) -> Client:
        """Returns a new client of the user `writer`, which the caller must close."""
        login = self.members.login(protocol, "writer")
        return Client(self.url(protocol, proxy), TIMEOUT_SECONDS, **login | options)

    def writers(self) -> list[Client]:
        """Returns a client for each protocol."""
        return [self.enter_context(self.connect(protocol)) for protocol in PROTOCOLS]

    def publish(self, generation: int) -> None:
        """Sends the request in which the soak's import ends."""
        files = configuration(generation)
        gone = configuration(generation - 1).keys() - files.keys()
        puts = {APP + name: value for name, value in files.items()}
        self.root.publish(puts, [APP + name for name in gone])

    def compact(self) -> None:
        self.root.compact(self.root.put("r/key").revision, physical=True)

    def wait_serving(self, node: Node) -> None:
        """Waits until a member has served a write. A hundred of these replace the whole log."""
        write = partial(self.members.direct[node].put, "r/key", bytes(4096), timeout=RETRY_SECONDS)
        wait_until(lambda: write().revision, "a write", retry_on=OUTAGE_ERRORS)

    def start_render(self, proxy: TcpProxy | None = None) -> Path:
        """Returns the file that it keeps current."""
        self.publish(0)
        rendered = Rendered(self.evidence, self.members, [self.url("native", proxy)])
        self._start("render", rendered.process)
        self.callback(rendered.file.unlink)
        return rendered.file

    def start_archiver(self, every: str, proxy: TcpProxy | None = None) -> ArchiverProcess:
        """Its archive keeps the last second, so that listing it does not get slower."""
        flags = f"--every={every}", "--keep=1s", *self.members.login_flags("grpc", "root")
        archiver = ArchiverProcess(self.archive, self.url("grpc", proxy), *flags)
        self._start("archiver", archiver)
        return archiver

    def _start(self, name: str, tool: Server) -> None:
        tool.argv[: len(CLI)] = short_timers.COMMAND
        tool.name = name
        tool.tail = Log(self.evidence, name)
        self.callback(tool.kill)
        tool.start()
        self._tools.append(tool)
