"""Finds out, while etcd still serves, whether a node could take its place.

The node can't simply try to start: etcd has its ports, and the migrator has its directory. But a
start that fails after etcd's stop leaves both stores down. So this checks flags, folders, addresses
and certificates, and connects to each other member's etcd as the node will later connect to its
kvnode.

An ordinary start only warns of a certificate that the other members will refuse, because the rest
of the cluster serves meanwhile. In a migration all members change at once, so here it is an error.

Invariant: no check disturbs etcd, or writes outside the folder of the waiting node.
"""

import errno
import os
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from kvnode.base.connections.peer_certificate import is_for
from kvnode.base.connections.ports import ANY_HOSTS, SCHEMES, Address, has_tls, parse_url
from kvnode.base.errors import ConfigError
from kvnode.config.node_config import Config
from kvnode.etcd_files.data_directory import is_log_locked
from kvnode.live_migration.directory import MigrationDirectory, Setup
from kvnode.net.listening_sockets import bind_targets, new_socket, remedy
from kvnode.net.members import Member
from kvnode.net.tls.certificate_fields import names_of
from kvnode.net.tls.certificates import PeerCertificates, certificates_in, load_used
from kvnode.net.tls.contexts import reason_of
from kvnode.net.tls.handshake import TlsHandshake
from kvnode.server.bootstrap.data_directory import log_folder
from kvnode.server.supervisor.credential_checks import check_keys

PEER_SECONDS = 5.0
_READ_BYTES = 16384
_REQUEST = b"GET /version HTTP/1.0\r\n\r\n"  # etcd's peer port answers this, and logs nothing


def check_node(config: Config, directory: MigrationDirectory) -> None:
    """Raises the first problem. Blocking: on the network. Errors: KvnodeError, OSError."""
    setup = directory.read(Setup)
    own = setup.table.members[setup.member]
    peers = [member for member in setup.table.members.values() if member != own]
    _check_settings(config, own)
    _check_own_log(config, directory)
    _check_etcd_log(setup)
    _check_listeners(config, own, has_peers=bool(peers))
    check_keys(config)
    # --auto-tls writes into the data directory, which still belongs to the migrator.
    certificates = _checked_certificates(replace(config, data_dir=str(directory.waiting)))
    if peers:
        _check_own_name(certificates, own)
    for member in peers:
        _check_peer(certificates, member)


def _check_settings(config: Config, own: Member) -> None:
    if config.name != own.name:
        raise ConfigError(f"its --name is {config.name!r}, not {own.name!r}: give it etcd's flags")
    if config.force_new_cluster:
        raise ConfigError("--force-new-cluster would remove all other members: leave it out")
    if config.initial_cluster_state != "existing":
        # For example, the operator deletes the directory to start again, and reboots. The node
        # might then get the ports before etcd does, and serve an empty store.
        raise ConfigError(
            "it needs --initial-cluster-state existing, so that it never bootstraps an"
            " empty cluster"
        )


def _check_own_log(config: Config, directory: MigrationDirectory) -> None:
    """Requires that the node will look for its WAL where the migrator puts it, and may write."""
    is_separate = os.path.islink(directory.replica.wal)
    folder = log_folder(directory.replica)
    final_folder = folder if is_separate else directory.node.wal
    if config.wal_dir and os.path.realpath(config.wal_dir) != final_folder:
        raise ConfigError(
            f"its --wal-dir is {config.wal_dir}, but the migrator puts its WAL into "
            f"{final_folder}: start it with --wal-dir={final_folder}"
        )
    if os.statvfs(folder).f_flag & os.ST_RDONLY:
        raise ConfigError(f"{final_folder} is read-only: add it to the unit's ReadWritePaths=")


def _check_etcd_log(setup: Setup) -> None:
    """The node needs that WAL to notice an etcd that has come back."""
    if not is_log_locked(setup.etcd_log):
        raise ConfigError(
            f"it sees no WAL of a running etcd in {setup.etcd_log}: start etcd, and let the node "
            "read that folder"
        )


# --- addresses ------------------------------------------------------------------------------------


def _check_listeners(config: Config, own: Member, has_peers: bool) -> None:
    _check_replaces("listen-client-urls", config.listen_client_urls, own.client_urls)
    if has_peers:
        _check_replaces("listen-peer-urls", config.listen_peer_urls, own.peer_urls)
    earlier: list[str] = []
    for flag, urls in (
        ("listen-client-urls", config.listen_client_urls),
        ("listen-client-http-urls", config.listen_client_http_urls),
        ("listen-metrics-urls", config.listen_metrics_urls),
        ("listen-peer-urls", config.listen_peer_urls),
        ("listen-zmq-urls", config.listen_zmq_urls if config.listen_zmq_explicit else ()),
    ):
        for url in urls:
            # etcd will free its own ports, but it has none for the native protocol.
            if _is_in_use(url, flag) and flag == "listen-zmq-urls":
                raise ConfigError(f"can't listen on {url}: stop what uses it, or set --{flag}")
            if clashing := next((taken for taken in earlier if _overlap(url, taken)), None):
                raise ConfigError(f"can't listen on both {clashing} and {url}: change --{flag}")
            earlier.append(url)


def _overlap(*urls: str) -> bool:
    """Returns whether two listeners need the same socket, as 0.0.0.0:2379 and 127.0.0.1:2379 do.

    Binding them would not tell. While etcd has the port, both fail, whether they overlap or not.
    """
    first, second = (parse_url(url, (*SCHEMES, "tcp")) for url in urls)
    if first.is_unix or second.is_unix:
        return first.is_unix == second.is_unix and first.host == second.host
    if not first.port or first.port != second.port:
        return False
    if first.host in ANY_HOSTS or second.host in ANY_HOSTS:
        return True
    return not set(bind_targets(first)).isdisjoint(bind_targets(second))


def _check_replaces(flag: str, urls: Sequence[str], advertised_urls: Sequence[str]) -> None:
    """Requires that the node will listen where etcd does. Then both can't run on one machine."""
    is_reachable = all(_serves(urls, advertised) for advertised in advertised_urls)
    if not is_reachable or not any(_is_in_use(url, flag) for url in urls):
        raise ConfigError(
            f"its --{flag} is {','.join(urls)}, but etcd serves at {','.join(advertised_urls)}: "
            "give it etcd's flags"
        )


def _serves(urls: Sequence[str], advertised_url: str) -> bool:
    """Returns False if the listeners at a URL's port have the wrong scheme, or only loopback.

    A URL with another port proves nothing, because a proxy or a container may map it.
    """
    wanted = parse_url(advertised_url, SCHEMES)
    may_be_local = wanted.is_loopback or wanted.needs_dns
    fits = [
        address.scheme == wanted.scheme and (may_be_local or not address.is_loopback)
        for address in (parse_url(url, SCHEMES) for url in urls)
        if address.port == wanted.port
    ]
    return any(fits) or not fits


def _is_in_use(url: str, flag: str) -> bool:
    """Returns whether something listens there. Errors: ConfigError if the node never could."""
    address = parse_url(url, (*SCHEMES, "tcp"))
    if address.is_unix:
        if not os.access(os.path.dirname(address.host) or ".", os.W_OK):
            raise ConfigError(f"can't listen on {url}: let the node write to that folder")
        return os.path.exists(address.host)
    try:
        family, target = min(bind_targets(address))  # IPv4 first, because a machine may lack IPv6
        with new_socket(family) as sock:
            # With SO_REUSEADDR and without `listen`, an etcd that is starting still gets the port.
            sock.bind(target)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return True
        raise ConfigError(
            f"can't listen on {url}: {error.strerror}; {remedy(error.errno, url, flag)}"
        ) from None
    return False


# --- certificates and peers -----------------------------------------------------------------------


def _checked_certificates(config: Config) -> PeerCertificates:
    """Raises the first problem of any certificate. Returns those for connecting to members."""
    for certificates in load_used(config.client_tls, config.peer_tls):
        if problem := next(certificates.problems(), ""):
            raise ConfigError(problem)
    return PeerCertificates(config.peer_tls)


def _check_own_name(certificates: PeerCertificates, own: Member) -> None:
    """Requires that the peer certificate is for this member's host.

    The checks on the other machines can't find that out. They connect to this machine's etcd, and
    the node may have been given another certificate.
    """
    options = certificates.options
    hosts = [parse_url(url, SCHEMES).tls_host for url in own.peer_urls if has_tls(url)]
    if hosts and options.used and not options.auto:
        names = names_of(certificates_in(options.cert_file)[0].der)
        if not any(is_for(names, host) for host in hosts):
            raise ConfigError(f"--peer-cert-file {options.cert_file} is not for {hosts[0]}")


def _check_peer(certificates: PeerCertificates, member: Member) -> None:
    """Requires that this node can connect to a member at one of its peer URLs.

    A healthy etcd does not prove that. It serves even if a firewall lets only one of two members
    dial the other, but kvnode needs both ways.
    """
    failures = []
    for url in member.peer_urls:
        address = parse_url(url, SCHEMES)
        try:
            with _connect(address) as sock:
                if has_tls(url):
                    _ask_through_tls(sock, certificates, address.tls_host)
                else:
                    _exchange(sock, _REQUEST)
            return
        except OSError as error:
            failures.append(f"{url}: {reason_of(error)}")
    raise ConfigError(f"it can't connect to {member.name} at {'; '.join(failures)}")


def _connect(address: Address) -> socket.socket:
    if not address.is_unix:
        return socket.create_connection((address.host, address.port), PEER_SECONDS)
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(PEER_SECONDS)
        sock.connect(address.host)
        return sock.dup()  # The block closes the original, also after an error.


def _exchange(sock: socket.socket, data: bytes) -> bytes:
    sock.sendall(data)
    if received := sock.recv(_READ_BYTES):
        return received
    raise ConnectionResetError("it closed the connection, and its log may say why")


def _ask_through_tls(sock: socket.socket, certificates: PeerCertificates, host: str) -> None:
    handshake = TlsHandshake(certificates.outgoing, host)
    received = b""
    while not handshake.step(received):
        received = _exchange(sock, handshake.output())
    certificates.check_server(handshake, host)
    # In TLS 1.3, only a response shows that the server has accepted this side's certificate.
    handshake.tls.write(_REQUEST)
    while True:
        with suppress(ssl.SSLWantReadError):
            if handshake.tls.read():
                return
        handshake.incoming.write(_exchange(sock, handshake.output()))
