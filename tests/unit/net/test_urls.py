"""Spellings of one address, and the zones of link-local addresses."""

import ssl
from pathlib import Path

import pytest

from kvnode.base.connections.ports import SCHEMES, parse_url
from kvnode.base.errors import ConfigError
from kvnode.client.credentials import Credentials
from kvnode.client.endpoints import parse_endpoints
from kvnode.config.node_config import Config
from kvnode.net.members import Member
from kvnode.net.peers.peer_endpoints import PeerEndpoints
from kvnode.state.members import MemberTable
from tests.support.servers.authority import Authority


@pytest.mark.parametrize(
    ("stored", "given", "is_same"),
    [
        ("http://[fd00::1]:2380", "http://[FD00:0:0:0:0:0:0:01]:2380", True),
        ("http://10.0.0.1:2380", "http://[::ffff:a00:1]:2380", True),
        ("http://a.example:2380", "HTTP://A.Example.:02380/", True),
        ("http://[fe80::1%25eth0]:2380", "http://[FE80::01%eth0]:2380", True),
        ("not a URL", "not a URL", True),
        ("http://[fe80::1%25eth0]:2380", "http://[fe80::1%25ETH0]:2380", False),
        ("http://[fe80::1%25eth0]:2380", "http://[fe80::1]:2380", False),
        ("http://a:2380", "https://a:2380", False),
        ("http://a:2380", "http://a:2381", False),
        ("unix://peer", "unix://PEER", False),
        ("unix://peer", "unix://peer.", False),
    ],
)
def test_a_member_is_found_by_any_spelling(stored: str, given: str, is_same: bool) -> None:
    member = Member(1, "a", (stored,))
    assert MemberTable({1: member}).holder_of([given]) == (member if is_same else None)


def test_two_initial_members_cannot_share_an_address() -> None:
    config = Config(name="a", initial_cluster="a=http://[fd00::1]:1,b=http://[FD00::01]:1")
    with pytest.raises(ConfigError, match="needs a URL of its own"):
        config.cluster_members()


@pytest.mark.parametrize("zone", ["eth0", "Wan.7", "25", "251"])
def test_a_zone_is_decoded_once(zone: str) -> None:
    url = f"http://[fe80::1%25{zone}]:2380"
    for address in (parse_url(url, SCHEMES), *parse_endpoints(url)):
        assert (address.host, address.tls_host) == (f"fe80::1%{zone}", "fe80::1")
    assert parse_endpoints(url)[0].url == url
    assert PeerEndpoints().for_connect(url) == f"tcp://[fe80::1%{zone}]:2380"
    assert parse_url(PeerEndpoints().for_bind(url), ("tcp",)).host == f"fe80::1%{zone}"


def test_a_mapped_loopback_address_is_loopback() -> None:
    assert parse_url("http://[::ffff:127.0.0.1]:1", SCHEMES).is_loopback


@pytest.mark.parametrize(
    ("host", "certified"),
    [("etcd.example.", "etcd.example"), ("[::ffff:10.0.0.1]", "10.0.0.1")],
)
def test_a_certificate_covers_each_spelling_of_its_host(
    tmp_path: Path, host: str, certified: str
) -> None:
    authority = Authority(tmp_path)
    own = authority.member(hosts=[certified])
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(own.cert, own.key)
    client = Credentials(str(authority.root.cert)).context("h2")
    url = f"https://{host}:2379"
    for address in (parse_url(url, SCHEMES), *parse_endpoints(url)):
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        connection = client.wrap_bio(to_client, to_server, server_hostname=address.tls_host)
        for side in (connection, server.wrap_bio(to_server, to_client, server_side=True)):
            with pytest.raises(ssl.SSLWantReadError):
                side.do_handshake()
        connection.do_handshake()
