"""A cluster of kvnode nodes for tests: real processes on free loopback ports.

tests/cluster and bench/ use it to start, kill and compare members.
"""

import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from kvnode.base.trees import TREE_META
from kvnode.client.credentials import Credentials
from kvnode.net.members import decode_members
from kvnode.net.peers.peer_frames import starts_of
from kvnode.proto import rpc_pb2 as rpcpb
from tests.support.clients.watch_stream import open_channel
from tests.support.faults.netns import default_hosts
from tests.support.files.live_database import SHARED, applied, read_database
from tests.support.servers.authority import Authority
from tests.support.servers.etcd import Etcd
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports

SETTLE_SECONDS = 90.0  # long enough for a busy machine
PROBE_SECONDS = 2.0  # how long to wait for the status of a member that may be stalled


class MemberNode(Node):
    """A node of a cluster."""

    peer_url = ""


class Cluster:
    """The initial members of a cluster, each with a data directory under `folder`.

    `hosts` gives the address and command prefix of members in network namespaces. `folders`
    overrides data directories by member number. `scheme` is the scheme of the peer URLs.
    """

    credentials = Credentials()
    """What a client needs to connect."""

    def __init__(
        self,
        folder: Path,
        count: int = 3,
        *flags: str,
        env: Mapping[str, str] | None = None,
        hosts: Sequence[tuple[str, Sequence[str]]] = (),
        folders: Mapping[int, Path] | None = None,
        scheme: str = "http",
    ) -> None:
        self.scheme = scheme
        self.folder, self.flags, self.env = folder, flags, {**SHARED, **(env or {})}
        self.hosts = list(hosts) or default_hosts() or [("127.0.0.1", ())] * count
        self.folders = dict(folders or {})
        urls = {
            f"n{i}": f"{scheme}://{self.hosts[i][0]}:{port}"
            for i, port in enumerate(free_ports(count))
        }
        members = ",".join(f"{name}={url}" for name, url in urls.items())
        self.nodes: list[MemberNode] = []
        for name, url in urls.items():
            self.nodes.append(self._node(name, url, members))

    def _node(self, name: str, url: str, members: str, state: str = "new") -> MemberNode:
        """Creates the next member. Its position in `nodes` selects its address and folder."""
        at = len(self.nodes)
        host, prefix = self.hosts[at] if at < len(self.hosts) else ("127.0.0.1", ())
        node = MemberNode(
            self.folders.get(at, self.folder / name), "--name", name, "--listen-peer-urls", url,
            "--initial-advertise-peer-urls", url, "--initial-cluster", members,
            "--initial-cluster-state", state, "--log-format", "json", *self.flags, env=self.env,
            host=host, prefix=prefix,
        )  # fmt: skip
        node.peer_url = url
        return node

    def new_node(self, name: str) -> MemberNode:
        """Creates a joining member. Add its `peer_url` to the cluster before starting it."""
        (port,) = free_ports(1)
        at = len(self.nodes)
        host = self.hosts[at][0] if at < len(self.hosts) else "127.0.0.1"
        url = f"{self.scheme}://{host}:{port}"
        members = [f"{node.flag('--name')}={node.peer_url}" for node in self.nodes]
        node = self._node(name, url, ",".join([*members, f"{name}={url}"]), "existing")
        self.nodes.append(node)
        return node

    def use_mutual_tls(self, authority: Authority) -> None:
        """Secures the client and peer ports of the initial members, before their start.

        `authority` signs for the clients. The peers get another one, in the same folder.
        """
        hosts = sorted({"localhost", "127.0.0.1", *(address for address, _ in self.hosts)})
        server = authority.member("server", hosts=hosts)  # etcd's JSON gateway is a client with it
        peers = self.peer_authority = Authority(authority.folder, "peers")
        flags = [
            f"--cert-file={server.cert}",
            f"--key-file={server.key}",
            "--client-cert-auth",
            f"--trusted-ca-file={authority.root.cert}",
            *peers.peer_flags(peers.member(hosts=hosts)),
        ]
        for node in self.nodes:
            node.peer_url = node.peer_url.replace("http://", "https://")
            node.argv = [word.replace("http://", "https://") for word in node.argv] + flags
            if isinstance(node, Node):
                node.argv.append("--zmq-insecure")
        root = authority.issue("root")
        self.credentials = Credentials(str(authority.root.cert), str(root.cert), str(root.key))

    @property
    def endpoints(self) -> str:
        """All native endpoints, for one client."""
        return ",".join(node.endpoint for node in self.nodes)

    def start(self, nodes: Sequence[Node] | None = None) -> None:
        """Starts members concurrently, because none becomes ready without a quorum."""
        wanted = list(self.nodes if nodes is None else nodes)
        with ThreadPoolExecutor(len(wanted)) as pool:
            list(pool.map(lambda node: node.start(), wanted))

    def stop(self) -> None:
        """Stops all members concurrently."""
        with ThreadPoolExecutor(len(self.nodes)) as pool:
            list(pool.map(lambda node: node.stop(), self.nodes))

    def kill(self) -> None:
        """Sends SIGKILL to all members."""
        for node in self.nodes:
            node.kill()

    def status(self, node: Node, seconds: float = SETTLE_SECONDS) -> rpcpb.StatusResponse:
        """Returns a member's Status response. Raises grpc.RpcError after `seconds` without one."""
        with open_channel(node.address, self.credentials) as channel:
            call = channel.unary_unary("/etcdserverpb.Maintenance/Status")
            raw = call(rpcpb.StatusRequest().SerializeToString(), timeout=seconds)
        found = rpcpb.StatusResponse()
        found.ParseFromString(raw)
        return found

    def leader(self) -> Node:
        """Waits for a leader and returns it. Raises AssertionError on timeout."""
        until = time.monotonic() + SETTLE_SECONDS
        while time.monotonic() < until:
            for node in self.nodes:
                try:
                    said = self.status(node, PROBE_SECONDS)
                except grpc.RpcError, AssertionError:
                    continue
                if said.leader and said.leader == said.header.member_id:
                    return node
            time.sleep(0.02)
        raise AssertionError("the cluster has no leader")

    def followers(self) -> list[Node]:
        """Returns all members except the leader."""
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]

    def settle(self) -> tuple[int, int]:
        """Waits until all members reach the same applied index. Returns (index, state hash).

        Raises AssertionError if they do not converge or their states differ.
        """
        until = time.monotonic() + SETTLE_SECONDS
        while True:
            seen = [applied(node) for node in self.nodes]
            if len({index for index, _ in seen}) == 1:
                again = [applied(node) for node in self.nodes]
                if again == seen:
                    assert len(set(seen)) == 1, f"state hashes differ: {seen}"
                    return seen[0]
            assert time.monotonic() < until, f"members did not converge: {seen}"
            time.sleep(0.05)

    def starts(self, node: Node) -> dict[str, int]:
        """Returns the start count of each member, as recorded in the database of `node`."""
        table = decode_members(
            read_database(node, lambda txn: txn.get(TREE_META, b"members") or b"")
        )
        return {str(member.id): starts_of(member.incarnation) for member in table}

    def fsck(self) -> None:
        """Runs `kvnode verify` on every member. They must be stopped."""
        for node in self.nodes:
            node.fsck()


class EtcdCluster(Cluster):
    """A cluster of etcd members that can be started, killed and queried like a Cluster."""

    def __init__(
        self,
        folder: Path,
        count: int = 3,
        *flags: str,
        hosts: Sequence[tuple[str, Sequence[str]]] = (),
        scheme: str = "http",
    ) -> None:
        self.folder = folder
        self.hosts = list(hosts) or [("127.0.0.1", ())] * count
        urls = {
            f"n{i}": f"{scheme}://{self.hosts[i][0]}:{port}"
            for i, port in enumerate(free_ports(count))
        }
        members = ",".join(f"{name}={url}" for name, url in urls.items())
        self.nodes = [  # type: ignore[assignment]
            Etcd(
                folder / name,
                "--initial-cluster-state",
                "new",
                *flags,
                member=name,
                peer_url=url,
                cluster=members,
                host=host,
                prefix=prefix,
            )
            for (name, url), (host, prefix) in zip(urls.items(), self.hosts, strict=False)
        ]


@contextlib.contextmanager
def serving(made: Cluster) -> Iterator[Cluster]:
    """Starts all members and runs the checks of `checked` on exit."""
    with checked(made):
        made.start()
        yield made


@contextlib.contextmanager
def checked(made: Cluster) -> Iterator[Cluster]:
    """On exit, compares the members' states, stops them and verifies their directories."""
    try:
        yield made
        made.settle()
        made.stop()
    finally:
        made.kill()
    made.fsck()
