"""The client libraries keep their watches and leases through the events of a cluster's life."""

import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as pb
from tests.ecosystem.holders import LIBRARIES, Holder
from tests.support.clients.users import FLAGS, Server, both
from tests.support.servers.authority import Authority
from tests.support.servers.client_tls import ClientTls
from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.etcd import require
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

IDLE_SECONDS = 600
LEASE_SECONDS = 60


@dataclass
class Site:
    """A cluster with mutual TLS, and a program of each library."""

    cluster: Cluster
    authority: Authority
    client: Client
    holders: list[Holder]

    def has_all_leases(self) -> bool:
        return all(self.client.get(f"lease/{library}") is not None for library in LIBRARIES)

    def put(self, value: str) -> None:
        wait_until(lambda: self.client.put("a", value), "a put", retry_on=Exception)

    def expect_events(self, *values: str) -> None:
        for holder in self.holders:
            wait_until(
                lambda holder=holder: set(holder.lines("event a ")) >= set(values),
                f"{holder.name} on {self.cluster.nodes[0].name} receives {values}",
            )

    def renew_certificates(self) -> None:
        """Replaces the certificates and keys of clients, servers and peers, in place."""
        self.authority.issue("root")
        self.cluster.peer_authority.member()
        renewed = self.authority.member("server").cert.read_text()
        for node in self.cluster.nodes:
            address = "127.0.0.1", node.port
            wait_until(lambda at=address: ssl.get_server_certificate(at) == renewed, pause=0.5)


@contextmanager
def running_site(kind: type[Cluster], folder: Path) -> Iterator[Site]:
    folder.mkdir()
    cluster, authority = kind(folder, 3), Authority(folder)
    cluster.use_mutual_tls(authority)
    urls = ",".join(f"https://{node.address}" for node in cluster.nodes)
    plain_url = f"http://127.0.0.1:{free_ports(1)[0]}"  # for aetcd
    argv = cluster.nodes[0].argv
    argv[argv.index("--listen-client-urls") + 1] += f",{plain_url}"
    files = cluster.credentials
    holders = [Holder(name, plain_url if name == "aetcd" else urls, files) for name in LIBRARIES]
    with ExitStack() as stack:
        stack.callback(cluster.kill)
        cluster.start()
        client = stack.enter_context(Client(urls, timeout=60, credentials=files))
        site = Site(cluster, authority, client, [*map(stack.enter_context, holders)])
        wait_until(site.has_all_leases, "the programs have started", pause=0.5)
        site.put("start")
        site.expect_events("start")
        yield site


@pytest.mark.slow(seconds=1000)
def test_idle_time_a_renewal_and_a_rolling_restart(tmp_path: Path) -> None:
    """etcd runs beside kvnode as the control."""
    require("etcd")
    with (
        running_site(EtcdCluster, tmp_path / "etcd") as control,
        running_site(Cluster, tmp_path / "kvnode") as subject,
    ):
        sites = control, subject
        time.sleep(IDLE_SECONDS)
        for site in sites:
            site.renew_certificates()
            site.put("renewed")
            site.expect_events("renewed")
            for holder in site.holders:
                assert not holder.lines("error ")
                assert "too_many_pings" not in str(holder.tail)
        for node in subject.cluster.nodes:
            assert "a client was disconnected" not in str(node.tail)
        for site in sites:
            for number, node in enumerate(site.cluster.nodes):
                node.stop()
                site.put(f"restart-{number}")
                node.start()
        time.sleep(LEASE_SECONDS + 10)  # a lease that is no longer renewed has then expired
        for site in sites:
            site.put("end")
            site.expect_events("restart-0", "restart-1", "restart-2", "end")
            assert site.has_all_leases()


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_revoked_permission_ends_only_its_own_watch(tmp_path: Path, library: str) -> None:
    def put_both(value: bytes) -> None:
        for key in (b"b", b"a"):
            admin.done("KV/Put", pb.PutRequest(key=key, value=value))
        holder.wait_line(f"event a {value.decode()}")

    tls = ClientTls(None if library == "aetcd" else Authority(tmp_path))
    with tls.configure(Node(tmp_path / "data", *FLAGS)) as node:
        login = {"ETCDCTL_USER": "client", "ETCDCTL_PASSWORD": "pw"}
        # This builds the program, which can take longer than the administrator's token lasts.
        holder = Holder(library, f"{tls.scheme}://{node.address}", tls.credentials, **login)
        admin = Server(node.port, tls=tls.credentials)
        admin.start_auth()
        admin.make_user("client", both(b"a"), both(b"b"), both(b"lease/", b"lease0"))
        with holder:
            lease_key = pb.RangeRequest(key=f"lease/{library}".encode())
            wait_until(lambda: admin.done("KV/Range", lease_key).kvs, "its start", pause=0.2)
            put_both(b"1")
            holder.wait_line("event b 1")
            revoke = pb.AuthRoleRevokePermissionRequest(role="client", key=b"b")
            admin.done("Auth/RoleRevokePermission", revoke)
            put_both(b"2")
            put_both(b"3")
            assert holder.lines("event b ") == ["1"] and not holder.lines("error a")
