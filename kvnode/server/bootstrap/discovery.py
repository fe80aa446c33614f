"""Finds the members of a new cluster, for a node whose data directory is empty.

They come from --initial-cluster, from the SRV records of --discovery-srv, or from the discovery
service at --discovery-endpoints.

_etcd-server._tcp.DOMAIN lists the peer URLs. With --discovery-srv-name NAME, the service is
_etcd-server-NAME. Records with "-ssl" after "server" list https:// URLs.

The discovery service is any etcd or kvnode cluster with these keys:

    /_etcd/registry/TOKEN/_config/size    the number of members, written by an operator
    /_etcd/registry/TOKEN/members/ID      NAME=PEER-URL,...; the first to register are the members

Invariant: every member finds the same list. SRV records contain no names, so members found through
DNS have no name until they start and announce it.
"""

import hashlib
import logging
import socket
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from kvnode.base.backoff import Backoff
from kvnode.base.connections.ports import SCHEMES, Address, has_tls, parse_url
from kvnode.base.errors import ConfigError, UnavailableError, UncertainError
from kvnode.base.limits import QUORUM_WAIT_SECONDS
from kvnode.base.system.clock import random_fraction
from kvnode.base.system.repeats import Repeats
from kvnode.config.node_config import Config
from kvnode.net import srv

if TYPE_CHECKING:
    from kvnode.client.client import Client
    from kvnode.client.credentials import Credentials

log = logging.getLogger("supervisor")

BACKOFF = Backoff(0.3, 30.0)


class DiscoveredMember(NamedTuple):
    """A discovered member. `own` is true for this node."""

    name: str
    peer_urls: tuple[str, ...]
    own: bool


def members_of(config: Config) -> list[DiscoveredMember]:
    """Returns all members. Errors: ConfigError. Blocking: on DNS or the discovery service."""
    if config.discovery_srv:
        return by_dns(config)
    if config.discovery_endpoints:
        return by_service(config)
    return [
        DiscoveredMember(name, tuple(sorted(urls)), own=name == config.name)
        for name, urls in config.cluster_members().items()
    ]


def by_dns(config: Config) -> list[DiscoveredMember]:
    """Returns the members that the domain's SRV records list."""
    domain = config.discovery_srv
    suffix = f"-{config.discovery_srv_name}" if config.discovery_srv_name else ""
    urls = [
        f"{scheme}://{Address(scheme, host, port).netloc}"
        for scheme, service in (("https", "etcd-server-ssl"), ("http", "etcd-server"))
        for host, port in srv.lookup(f"{service}{suffix}", domain)
    ]
    own = resolve(config.initial_advertise_peer_urls)
    members = [
        DiscoveredMember(name="", peer_urls=(url,), own=not own.isdisjoint(resolve([url])))
        for url in urls
    ]
    if sum(member.own for member in members) != 1:
        raise ConfigError(
            f"--discovery-srv {domain}: one record of _etcd-server-ssl{suffix} or "
            f"_etcd-server{suffix} has to be this member's --initial-advertise-peer-urls "
            f"{','.join(config.initial_advertise_peer_urls)}; there are {', '.join(urls) or 'none'}"
        )
    return members


def hash_id(*parts: str) -> int:
    """Derives an ID that is never 0 and fits 63 bits."""
    digest = hashlib.sha256("|".join(parts).encode()).digest()
    return int.from_bytes(digest[:8], "big") >> 1 or 1


def member_id(urls: Iterable[str], token: str) -> int:
    """Derives a member's ID from its peer URLs and the cluster's token."""
    return hash_id("|".join(sorted(urls)), token)


def service_of(config: Config) -> tuple[list[str], Credentials]:
    """Returns the discovery service's URLs and credentials. Any TLS flag makes HOST:PORT use TLS.

    Errors: ConfigError if a TLS flag is set and a URL has none. etcd would send plain text.
    """
    from kvnode.client.credentials import Credentials

    credentials = Credentials(
        config.discovery_cacert,
        config.discovery_cert,
        config.discovery_key,
        insecure=config.discovery_insecure_skip_tls_verify,
    )
    tls = credentials.imply_tls or not config.discovery_insecure_transport
    scheme = "https://" if tls else "http://"
    urls = [url if "://" in url else scheme + url for url in config.discovery_endpoints]
    plain = [url for url in urls if not has_tls(url)]
    if tls and plain:
        raise ConfigError(
            f"--discovery-endpoints {plain[0]} would not be encrypted: use https://, "
            "or leave out the --discovery-* flags for TLS"
        )
    return urls, credentials


def by_service(config: Config) -> list[DiscoveredMember]:
    """Registers this member. Blocking: until all other members have registered too."""
    from kvnode.client.client import Client  # Most nodes never need the client.

    endpoints, credentials = service_of(config)
    failures = 0
    repeats = Repeats()
    log_at = time.monotonic() + QUORUM_WAIT_SECONDS
    user, _, password = config.discovery_user.partition(":")
    password = config.discovery_password or password
    with Client(endpoints, user=user, password=password, credentials=credentials) as client:
        while True:
            try:
                if members := register(client, config):
                    return members
                failures = 0
                if time.monotonic() >= log_at and repeats.should_log():
                    log.warning(
                        "this member is not ready: it waits for the others to register. "
                        "Start them with the same --discovery-token"
                    )
            except (UnavailableError, UncertainError) as error:  # `register` reads first
                log.warning(f"the discovery service does not respond: {error}")
                failures += 1
            time.sleep(BACKOFF.pause(failures, random_fraction()))


def register(client: Client, config: Config) -> list[DiscoveredMember]:
    """Registers this member if necessary. Returns all members, or [] while some are missing.

    Errors: ConfigError, UnavailableError, UncertainError.
    """
    place = f"/_etcd/registry/{config.discovery_token}"
    urls = config.initial_advertise_peer_urls
    own = f"{place}/members/{member_id(urls, config.discovery_token):x}".encode()
    size = client.get(f"{place}/_config/size")
    if size is None or not size.value.isdigit() or not int(size.value):
        raise ConfigError(
            f"--discovery-token {config.discovery_token}: put the number of members into "
            f"{place}/_config/size of the discovery service first"
        )
    wanted = int(size.value)
    rows = client.range(
        f"{place}/members/", prefix=True, sort_order="ASCEND", sort_target="CREATE"
    ).kvs
    first = rows[:wanted]
    if own not in [row.key for row in first]:
        if len(first) == wanted:
            raise ConfigError(
                f"--discovery-token {config.discovery_token}: its cluster has its {wanted} members "
                "already: use another token, or `kvnode member add`"
            )
        client.put(own, ",".join(f"{config.name}={url}" for url in urls))
    if len(first) < wanted:
        return []
    members = []
    for row in first:
        parts = [part.partition("=") for part in row.value.decode().split(",")]
        name, _, _ = parts[0]
        peer_urls = tuple(sorted(url for _, _, url in parts))
        members.append(DiscoveredMember(name, peer_urls, own=row.key == own))
    return members


def resolve(urls: Iterable[str]) -> set[tuple[str, int]]:
    """Returns every (address, port) that the URLs resolve to."""
    addresses = set()
    for address in (parse_url(url, SCHEMES) for url in urls):
        if not address.is_unix:
            try:
                rows = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
            except socket.gaierror as error:
                raise ConfigError(f"{address.host} has no address: {error.strerror}") from None
            addresses |= {(str(host), address.port) for *_, (host, *_) in rows}
    return addresses
