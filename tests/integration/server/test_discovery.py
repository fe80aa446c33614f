"""With DNS or a discovery service, every member finds the same cluster and its own entry."""

import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import dns.message
import dns.resolver
import dns.rrset
import pytest

from kvnode.base.errors import CallerError, ConfigError
from kvnode.client.client import Client
from kvnode.client.endpoints import discover
from kvnode.config.validation import complete
from kvnode.net import srv
from kvnode.server.bootstrap.discovery import DiscoveredMember, by_service, register, service_of
from kvnode.server.bootstrap.identity import bootstrap_cluster
from tests.support.config import load
from tests.support.servers.authority import Authority
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports

RECORDS = {
    "_etcd-server._tcp.a.example.": ["0 0 2380 127.0.0.1.", "0 0 2381 127.0.0.1."],
    "_etcd-server-blue._tcp.a.example.": ["0 0 2390 localhost."],
    "_etcd-client-ssl._tcp.a.example.": ["0 0 2379 localhost."],
    "_etcd-client._tcp.a.example.": ["0 0 2379 127.0.0.1.", "0 0 2479 127.0.0.1."],
    "_etcd-client-blue._tcp.a.example.": ["0 0 2390 localhost."],
    "_etcd-server-ssl._tcp.tls.example.": ["0 0 2380 localhost."],
}


@pytest.fixture(scope="module", autouse=True)
def name_server() -> Iterator[None]:
    """Serves RECORDS on loopback and replaces the system's resolver."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock, pytest.MonkeyPatch.context() as patch:
        sock.bind(("127.0.0.1", 0))

        def serve() -> None:
            while True:
                data, client = sock.recvfrom(4096)
                if not data:
                    return
                query = dns.message.from_wire(data)
                answer = dns.message.make_response(query)
                name = query.question[0].name.to_text()
                if name in RECORDS:
                    answer.answer.append(dns.rrset.from_text(name, 1, "IN", "SRV", *RECORDS[name]))
                else:
                    answer.set_rcode(dns.rcode.NXDOMAIN)
                time.sleep(2.5 if name.endswith(".slow.example.") else 0)
                sock.sendto(answer.to_wire(), client)

        resolver = dns.resolver.Resolver(configure=False)
        resolver.nameservers, resolver.port = ["127.0.0.1"], sock.getsockname()[1]
        patch.setattr(dns.resolver, "default_resolver", resolver)
        thread = threading.Thread(target=serve)
        thread.start()
        yield
        sock.sendto(b"", sock.getsockname())
        thread.join()


def cluster(domain: str, url: str, **more: str) -> tuple[int, int, tuple[tuple[str, ...], ...]]:
    """Returns (member ID, cluster ID, all peer URLs) as seen by the member at `url`."""
    found = bootstrap_cluster(
        complete(
            {
                "name": url[-4:],
                "discovery-srv": domain,
                "initial-advertise-peer-urls": (url,),
                **more,
            },
            machine_bytes=1 << 40,
        )
    )
    assert {initial_member.name for initial_member in found.initial_members} == {""}
    return (
        found.member,
        found.cluster,
        tuple(initial_member.peer_urls for initial_member in found.initial_members),
    )


@pytest.mark.smoke
def test_all_members_find_the_same_cluster() -> None:
    first = cluster("a.example", "http://127.0.0.1:2380")
    second = cluster("a.example", "http://localhost:2381")
    assert first[1:] == second[1:] and first[0] != second[0]
    assert sorted(first[2]) == [("http://127.0.0.1:2380",), ("http://127.0.0.1:2381",)]
    blue = cluster("a.example", "http://localhost:2390", **{"discovery-srv-name": "blue"})
    assert blue[2] == (("http://localhost:2390",),)
    assert cluster("tls.example", "https://127.0.0.1:2380")[2] == (("https://localhost:2380",),)


@pytest.mark.parametrize(
    ("domain", "text"),
    [
        ("a.example", "one record .* has to be this member's .* there are http://127.0.0.1:2380, "),
        ("b.example", "there are none"),
    ],
)
def test_missing_or_mismatched_records_are_reported(domain: str, text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        cluster(domain, "http://127.0.0.1:9")


@pytest.mark.smoke
def test_a_client_finds_its_endpoints() -> None:
    http = ["http://127.0.0.1:2379", "http://127.0.0.1:2479"]
    assert discover("a.example") == ["https://localhost:2379", *http]
    assert discover("a.example", insecure=False) == ["https://localhost:2379"]
    assert discover("a.example", "blue") == ["http://localhost:2390"]
    with pytest.raises(CallerError, match="has no SRV records"):
        discover("b.example")


# --- the discovery service ------------------------------------------------------------------------


class Registry:
    """A fake discovery service that keeps its keys in insertion order."""

    def __init__(self, size: bytes | None) -> None:
        self.keys: dict[bytes, bytes] = {}
        self.size = size

    def get(self, key: str) -> Any:
        assert key == "/_etcd/registry/t/_config/size"
        return None if self.size is None else SimpleNamespace(value=self.size)

    def put(self, key: bytes, value: str) -> None:
        self.keys[key] = value.encode()

    def range(self, key: str, **_: object) -> Any:
        rows = [SimpleNamespace(key=key, value=value) for key, value in self.keys.items()]
        assert all(row.key.startswith(key.encode()) for row in rows)
        return SimpleNamespace(kvs=rows)


def find_members(registry: Registry, name: str) -> list[DiscoveredMember]:
    """Registers a member and returns the members that its next poll finds."""
    config = complete(
        {
            "name": name,
            "discovery-endpoints": ("http://d:1",),
            "discovery-token": "t",
            "initial-advertise-peer-urls": (f"http://{name}:2", f"http://{name}:1"),
        },
        machine_bytes=1 << 40,
    )
    register(registry, config)  # type: ignore[arg-type]
    return register(registry, config)  # type: ignore[arg-type]


@pytest.mark.smoke
def test_members_wait_for_each_other() -> None:
    registry = Registry(b"2")
    assert find_members(registry, "a") == []
    first, second = ("a", ("http://a:1", "http://a:2")), ("b", ("http://b:1", "http://b:2"))
    assert find_members(registry, "b") == [
        DiscoveredMember(*first, False),
        DiscoveredMember(*second, True),
    ]
    assert find_members(registry, "a") == [
        DiscoveredMember(*first, True),
        DiscoveredMember(*second, False),
    ]
    with pytest.raises(ConfigError, match="its 2 members already"):
        find_members(registry, "c")


@pytest.mark.parametrize("size", [None, b"0", b"x"])
def test_the_cluster_size_must_be_set(size: bytes | None) -> None:
    with pytest.raises(ConfigError, match="put the number of members into /_etcd/registry/t/"):
        find_members(Registry(size), "a")


@pytest.mark.parametrize(
    "flag", ["cacert=ca", "cert=c", "key=k", "insecure-transport=false", "insecure-skip-tls-verify"]
)
def test_a_tls_flag_never_ends_in_plain_text(flag: str) -> None:
    def urls(endpoints: str, *flags: str) -> list[str]:
        return service_of(
            load("--discovery-token=t", f"--discovery-endpoints={endpoints}", *flags).config
        )[0]

    assert urls("a:1,https://b:1") == ["http://a:1", "https://b:1"]
    assert urls("a:1,https://b:1", f"--discovery-{flag}") == ["https://a:1", "https://b:1"]
    for plain in ("http://b:1", "tcp://b:1"):
        with pytest.raises(ConfigError, match=f"{plain} would not be encrypted"):
            urls(f"a:1,{plain}", f"--discovery-{flag}")


@pytest.mark.slow(seconds=10)
def test_the_discovery_service_is_reached_with_tls(tmp_path: Path) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    ca = Authority(tmp_path)
    own = ca.member()
    etcd = Etcd(
        tmp_path / "etcd",
        f"--cert-file={own.cert}",
        f"--key-file={own.key}",
        f"--trusted-ca-file={ca.root.cert}",
    )
    etcd.argv = [
        word.replace(f"http://{etcd.address}", f"https://{etcd.address}") for word in etcd.argv
    ]
    with etcd:
        etcd.ctl(
            f"--cacert={ca.root.cert}",
            f"--cert={own.cert}",
            f"--key={own.key}",
            "put",
            "/_etcd/registry/t/_config/size",
            "1",
        )
        for trust in (f"--discovery-cacert={ca.root.cert}", "--discovery-insecure-skip-tls-verify"):
            config = load(
                "--discovery-token=t",
                f"--discovery-endpoints={etcd.address}",
                trust,
                f"--discovery-cert={own.cert}",
                f"--discovery-key={own.key}",
            ).config
            assert [member.own for member in by_service(config)] == [True]


@pytest.mark.slow(seconds=60)
def test_a_cluster_forms_with_etcd_as_the_discovery_service(tmp_path: Path) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    with Etcd(tmp_path / "etcd") as etcd:
        assert isinstance(etcd, Etcd)
        etcd.ctl("put", "/_etcd/registry/new/_config/size", "3")
        nodes = []
        for name, port in zip("abc", free_ports(3), strict=True):
            url = f"http://127.0.0.1:{port}"
            nodes.append(
                Node(
                    tmp_path / name,
                    "--name",
                    name,
                    "--listen-peer-urls",
                    url,
                    "--initial-advertise-peer-urls",
                    url,
                    "--discovery-token",
                    "new",
                    "--discovery-endpoints",
                    etcd.endpoint,
                )
            )
        try:
            for node in nodes:
                node.begin()
            for node in nodes:
                node.wait_line('"msg":"ready"')
            with Client(f"http://{nodes[0].address}") as client:
                assert {member.name for member in client.member_list().members} == {*"abc"}
        finally:
            for node in nodes:
                node.stop()


@pytest.mark.slow(seconds=5)
def test_a_slow_name_server_is_waited_for() -> None:
    assert srv.lookup("etcd-server", "slow.example") == []
