"""The checks of a waiting node find what would fail at its start."""

import os
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kvnode.base.errors import ConfigError
from kvnode.config.loader import load_config
from kvnode.live_migration import node_checks
from kvnode.net.listening_sockets import open_sockets
from kvnode.net.tls.certificates import PeerCertificates
from kvnode.net.tls.handshake import TlsError, TlsHandshake
from tests.support.servers.authority import Authority
from tests.support.servers.process import free_ports
from tests.unit.live_migration.rig import Rig


@pytest.mark.parametrize(
    ("metrics", "fails"),
    [
        ("http://127.0.0.1:{port}", True),
        ("http://localhost:{port}", True),
        ("http://0.0.0.0:{port}", True),
        ("unix:///missing/socket", True),
        ("http://127.0.0.2:{port}", False),
        ("http://127.0.0.1:0", False),
        ("unix://localhost:1", False),
    ],
)
def test_a_second_listener(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, metrics: str, fails: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    (port,) = free_ports(1)
    flags = [
        f"--listen-client-urls=http://127.0.0.1:{port}",
        f"--listen-metrics-urls={metrics.format(port=port)}",
    ]
    config = load_config(flags, {}).config
    outcome = pytest.raises(ConfigError, match="can't listen") if fails else nullcontext()
    [[first]] = open_sockets(config.listen_client_urls, "").values()
    with first:
        with outcome:
            [[second]] = open_sockets(config.listen_metrics_urls, "").values()
            second.close()
        with outcome:
            node_checks._check_listeners(config, Mock(client_urls=()), has_peers=False)


@pytest.fixture
def check(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Checks a node with further flags. Without any, it could replace etcd."""

    def check(*flags: str) -> None:
        words = [
            "--name=n1",
            "--initial-cluster-state=existing",
            f"--listen-client-urls=http://127.0.0.1:{ports[0]}",
            f"--listen-peer-urls=http://127.0.0.1:{ports[1]}",
            *(flag.format(in_use=f"127.0.0.1:{ports[2]}") for flag in flags),
        ]
        node_checks.check_node(load_config(words, {}).config, rig.directory)

    monkeypatch.setattr(node_checks, "is_log_locked", Mock(return_value=True))
    monkeypatch.setattr(node_checks, "_check_peer", Mock())
    ports = free_ports(3)
    with ExitStack() as listeners:
        for port in ports:
            listeners.enter_context(socket.create_server(("127.0.0.1", port)))
        check()
        yield check


@pytest.mark.full
@pytest.mark.parametrize(
    ("flag", "reason"),
    [
        ("--name=n2", "its --name is 'n2'"),
        ("--force-new-cluster", "would remove all other members"),
        ("--initial-cluster-state=new", "never bootstraps"),
        ("--wal-dir=/other", "its --wal-dir is /other"),
        ("--listen-client-urls=http://127.0.0.1:0", "but etcd serves at"),
        ("--listen-zmq-urls=tcp://{in_use}", "stop what uses it"),
    ],
)
def test_a_wrong_flag(check: Callable[..., None], flag: str, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        check(flag)


@pytest.mark.full
def test_a_wal_that_the_node_cannot_use(check: Callable[..., None]) -> None:
    read_only = patch("os.statvfs", return_value=Mock(f_flag=os.ST_RDONLY))
    with read_only, pytest.raises(ConfigError, match="is read-only"):
        check()
    node_checks.is_log_locked.return_value = False
    with pytest.raises(ConfigError, match="sees no WAL of a running etcd"):
        check()


@pytest.mark.full
def test_a_node_and_its_peer_must_accept_each_other(tmp_path: Path) -> None:
    """In TLS 1.3, a client's handshake ends before the server has checked its certificate."""

    def ask(host: str, own_ca: Authority) -> None:
        own, peer = (
            PeerCertificates(load_config(ca.peer_flags(issuer.member()), {}).config.peer_tls)
            for issuer in (own_ca, ca)
        )
        server = TlsHandshake(peer.context)

        def serve(data: bytes) -> None:
            with suppress(TlsError):
                if server.step(data):
                    server.tls.write(b"a response")

        node_checks._ask_through_tls(Mock(sendall=serve, recv=lambda _: server.output()), own, host)

    ca = Authority(tmp_path)
    ask("127.0.0.1", ca)
    with pytest.raises(OSError, match="is not for elsewhere"):
        ask("elsewhere", ca)
    with pytest.raises(OSError, match="unknown ca"):
        ask("127.0.0.1", Authority(tmp_path, "other"))
