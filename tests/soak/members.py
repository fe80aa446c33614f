"""The soak's cluster: three members with TLS, CURVE and users, each reached over slow links."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from kvnode.base.errors import PeerError, RequestError
from kvnode.client.client import Client
from kvnode.client.credentials import Credentials
from tests.soak.evidence import Evidence, Log
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import SETTLE_SECONDS, Cluster, MemberNode
from tests.support.servers.curve_keys import CurveKeys
from tests.support.servers.node import CLI, ROLES, Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

ALL_ROLES = *ROLES, "relay"
LINK = {"bytes_per_second": 20e6 / 8, "round_trip": 0.03}
PASSWORD = "secret"
RIGHTS = {
    "writer": ("READWRITE", "r/"),
    "pipeline": ("READWRITE", "/app/"),
    "render": ("READ", "/app/"),
}
"""What each user may do. The users `root` and `kubernetes` may do everything."""
SMALL_LOG = {"KVNODE_WAL_SEGMENT_BYTES": "256KiB", "KVNODE_TEST_LOG_KEPT_BYTES": str(128 << 10)}
"""The log reaches its size in minutes, and a member that was down may need a snapshot."""


class Members(Cluster):
    """Starts the cluster, and leaves its end to `stack`.

    `urls` has the endpoints of each protocol. `direct` has a client of root for each member, whose
    link is never slow. `command` runs kvnode.
    """

    def __init__(
        self,
        evidence: Evidence,
        stack: ExitStack,
        *flags: str,
        command: Sequence[str] = CLI,
        has_slow_links: bool = True,
    ) -> None:
        keys = evidence.folder / "keys"
        keys.mkdir()
        self.authority = Authority(keys)
        server = self.authority.server()
        curve = CurveKeys(keys)
        super().__init__(
            evidence.folder,
            3,
            *Authority(keys, "peer-ca").peer_flags(),
            f"--cert-file={server.cert}",
            f"--key-file={server.key}",
            "--client-cert-auth",
            f"--trusted-ca-file={self.authority.root.cert}",
            *curve.flags,
            *flags,
            env=SMALL_LOG,
            scheme="https",
        )
        self._curve = curve.credentials
        self._tls = self.certificate("nobody")  # so the password decides who the user is

        self._links: dict[str, TcpProxy] = {}  # by address

        def link_to(target: int, port: int = 0) -> str:
            if not has_slow_links:
                return f"127.0.0.1:{target}"
            link = stack.enter_context(TcpProxy(target, port=port, **LINK))
            self._links[link.address] = link
            return link.address

        self.urls: dict[str, list[str]] = {"grpc": [], "native": []}
        for node, hidden_port in zip(self.nodes, free_ports(3), strict=True):
            node.argv[: len(CLI)] = command
            advertised_port = int(node.peer_url.rpartition(":")[2])
            peer_port = hidden_port if has_slow_links else advertised_port
            for flag, port in (
                ("--listen-client-urls", node.port),
                ("--listen-peer-urls", peer_port),
            ):
                node.argv[node.argv.index(flag) + 1] = f"https://127.0.0.1:{port}"
            link_to(peer_port, advertised_port)
            self.urls["grpc"].append(f"https://{link_to(node.port)}")
            self.urls["native"].append(f"tcp://{link_to(node.zmq_port)}")
            node.name = node.data_dir.name
            node.tail = Log(evidence, node.name)
        stack.callback(self.kill)
        self.start()
        root = self.certificate("root")
        self.direct = {
            node: stack.enter_context(Client(f"https://{node.address}", 60, credentials=root))
            for node in self.nodes
        }
        self._add_users(self.direct[self.leader()])

    def _add_users(self, admin: Client) -> None:
        admin.role_add("root")
        for user in ("root", "kubernetes", *RIGHTS):
            admin.user_add(user, PASSWORD)
            if user in RIGHTS:
                admin.role_add(user)
                admin.role_grant_permission(user, *RIGHTS[user], prefix=True)
            admin.user_grant_role(user, user if user in RIGHTS else "root")
        admin.auth_enable()

    def certificate(self, user: str) -> Credentials:
        """Issues a client certificate, which is a login if that user exists."""
        made = self.authority.issue(user)
        return Credentials(str(self.authority.root.cert), str(made.cert), str(made.key))

    def login(self, protocol: str, user: str) -> dict[str, Any]:
        """Returns the options of a `Client`."""
        return {
            "user": user,
            "password": PASSWORD,
            "credentials": self._tls if protocol == "grpc" else self._curve,
        }

    def login_flags(self, protocol: str, user: str) -> list[str]:
        """Returns the same as flags of a command."""
        fields = self.login(protocol, user)["credentials"]._asdict()
        return [
            f"--user={user}:{PASSWORD}",
            *(f"--{name.replace('_', '-')}={value}" for name, value in fields.items() if value),
        ]

    @contextmanager
    def isolated(self, node: MemberNode) -> Iterator[None]:
        """During the block, a member hears nothing from the others. Its clients still reach it."""
        link = self._links[node.peer_url.removeprefix("https://")]
        link.refuses = True
        link.cut()
        yield
        link.refuses = False

    def pids(self) -> dict[str, int]:
        """Returns the running processes by names such as "n0 applier"."""
        found = {}
        for node in self.nodes:
            with suppress(AssertionError):  # it is down
                roles = node.process_ids() | {"supervisor": node.pid}
                found |= {f"{node.name} {role}": pid for role, pid in roles.items()}
        return found

    def leader(self) -> Node:
        found = []

        def is_found() -> bool:
            for node, client in self.direct.items():
                with suppress(PeerError, RequestError):
                    status = client.status(timeout=2)
                    if status.leader == status.header.member_id:
                        found.append(node)
            return bool(found)

        wait_until(is_found, "the cluster has a leader", SETTLE_SECONDS)
        return found[0]

    def move_leader(self, leader: Node, to: Node) -> Node:
        """Tries to transfer the leadership. Returns whichever member leads afterwards."""
        with suppress(PeerError, RequestError):
            self.direct[leader].move_leader(self.direct[to].status().header.member_id)
        return self.leader()
