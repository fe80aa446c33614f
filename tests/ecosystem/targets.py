"""The servers that the clients run against: etcd and kvnode, with one member and with three."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.etcd import require
from tests.support.servers.node import Node

SINGLE = ["etcd-1", "kvnode-1"]
TARGETS = [*SINGLE, "etcd-3", "kvnode-3"]
"""Each name gives the server and its number of members."""


@dataclass
class Target:
    """The running members of a server."""

    name: str
    members: list[Node]
    scheme: str

    @property
    def port(self) -> int:
        """The first member's client port, for the clients that take only one endpoint."""
        return self.members[0].port

    @property
    def endpoints(self) -> str:
        """Each member's host and port, separated by commas."""
        return ",".join(member.address for member in self.members)

    @property
    def urls(self) -> str:
        """Each member's URL, separated by commas."""
        return ",".join(f"{self.scheme}://{member.address}" for member in self.members)


@contextlib.contextmanager
def serve(name: str, folder: Path, *flags: str, scheme: str = "http") -> Iterator[Target]:
    """Runs one of TARGETS. Without TLS, the leader comes last. kvnode is verified at the end."""
    kind, count = name.split("-")
    if kind == "etcd":
        require("etcd")
        cluster: Cluster = EtcdCluster(folder, int(count), "--unsafe-no-fsync", *flags)
    else:
        cluster = Cluster(folder, int(count), *flags)
    for member in cluster.nodes:
        plain, wanted = f"http://{member.address}", f"{scheme}://{member.address}"
        member.argv = [wanted if word == plain else word for word in member.argv]
    try:
        cluster.start()
        if scheme == "http":
            leader = cluster.leader()
            yield Target(name, sorted(cluster.nodes, key=lambda node: node is leader), scheme)
        else:
            yield Target(f"{name} with TLS", list(cluster.nodes), scheme)
        if kind == "kvnode":
            cluster.settle()
            cluster.stop()
            cluster.fsck()
    finally:
        cluster.kill()
