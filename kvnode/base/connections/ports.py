"""Default ports, URLs and ZeroMQ endpoints. Nothing here resolves a name or binds a socket.

One address has many spellings, such as [fd00::1] and [FD00:0:0:0:0:0:0:1]. A URL is stored as it
was given, and IDs are derived from that text. To compare URLs, use `canonical_urls`.

A link-local IPv6 address has a zone, which names its network interface. A URL escapes the percent
sign before the zone, as in http://[fe80::1%25eth0]:2380. Sockets and libzmq take fe80::1%eth0, and
a certificate has fe80::1.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from typing import NamedTuple
from urllib.parse import urlsplit

from kvnode.base.errors import ConfigError

CLIENT_PORT = 2379
PEER_PORT = 2380
ZMQ_PORT = 2382
ZMQ_PORT_OFFSET = ZMQ_PORT - CLIENT_PORT
"""By default the native protocol listens on loopback, this far above the client port."""
ANY_HOSTS = frozenset({"0.0.0.0", "::", "*"})
"""A listener with one of these hosts accepts connections on all interfaces, in IPv4 and IPv6."""

DEFAULT_ENDPOINT = f"tcp://127.0.0.1:{ZMQ_PORT}"


SCHEMES = ("http", "https", "unix", "unixs")
"""The schemes of client and peer URLs. https and unixs use TLS."""


def decode_zone(text: str) -> str:
    """Returns an IPv6 host or a TCP URL with a plain percent sign before its zone."""
    return re.sub(r"%25(?=[^\]])", "%", text, count=1)


def certified_host(host: str) -> str:
    """Returns a host as a certificate names it: without a zone, an IPv4 mapping or a final dot."""
    return _canonical_host(host.partition("%")[0]).removesuffix(".")


def join_host_port(host: str, port: int) -> str:
    """Returns HOST:PORT for a URL. An IPv6 address gets brackets, and its zone is escaped."""
    return f"[{host.replace('%', '%25')}]:{port}" if ":" in host else f"{host}:{port}"


class Address(NamedTuple):
    """A parsed URL: scheme, host without brackets, and port (0: any free port).

    An IP address has its shortest spelling, and a decoded zone. For a Unix socket, `host` is the
    path.
    """

    scheme: str
    host: str
    port: int

    @property
    def is_unix(self) -> bool:
        """Whether it is a Unix socket."""
        return self.scheme in ("unix", "unixs")

    @property
    def netloc(self) -> str:
        """HOST:PORT, with brackets around an IPv6 address."""
        return join_host_port(self.host, self.port)

    @property
    def tls_host(self) -> str:
        """The name that a server's certificate must have."""
        return "localhost" if self.is_unix else certified_host(self.host)

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach it."""
        if self.is_unix or self.host == "localhost":
            return True
        try:
            return ip_address(self.host).is_loopback
        except ValueError:
            return False

    @property
    def needs_dns(self) -> bool:
        """Whether the host is a name that must be looked up."""
        try:
            ip_address(self.host)
        except ValueError:
            return not self.is_loopback
        return False


def plain_url(url: str) -> str:
    """Returns `url` with a lower-case scheme, the form in which it is stored."""
    scheme, colon, rest = url.partition(":")
    return scheme.lower() + colon + rest


def has_tls(url: str) -> bool:
    """Returns whether a URL uses TLS."""
    return url.startswith(("https:", "unixs:"))


def parse_url(text: str, schemes: tuple[str, ...]) -> Address:
    """Parses SCHEME://HOST:PORT or unix:PATH. Errors: ConfigError."""
    if not text.isprintable():
        raise ConfigError(f"{text!r} contains a control character")
    try:
        split = urlsplit(text)
    except ValueError as error:
        raise ConfigError(f'"{text}" is not a URL: {error}') from None
    if split.scheme not in schemes:
        raise ConfigError(f'"{text}" must begin with {" or ".join(s + "://" for s in schemes)}')
    if split.scheme in ("unix", "unixs"):
        path = split.netloc + split.path
        if not path:
            raise ConfigError(f'"{text}" has no path')
        return Address(split.scheme, path, 0)
    if split.path not in ("", "/"):
        raise ConfigError(f'"{text}" must be {split.scheme}://HOST:PORT and nothing more')
    try:
        port = split.port
    except ValueError:
        port = None
    if port is None:
        raise ConfigError(f'"{text}" has no port from 0 to 65535')
    if not split.hostname:
        raise ConfigError(f'"{text}" has no host; to listen on all interfaces write 0.0.0.0')
    return Address(split.scheme, _canonical_host(split.hostname), port)


def _canonical_host(host: str) -> str:
    """Returns the shortest spelling of an IPv6 address, or the IPv4 address that it maps."""
    try:
        address = IPv6Address(decode_zone(host))
    except ValueError:
        return host
    return str(address.ipv4_mapped or address)


def canonical_urls(urls: Iterable[str]) -> set[str]:
    """Returns one spelling for each address that these client or peer URLs name.

    Two URLs name the same address if their results are equal. Names are not looked up, so the
    answer is the same on every machine. A malformed URL equals only itself.
    """
    return set(map(_canonical_url, urls))


def _canonical_url(url: str) -> str:
    try:
        address = parse_url(url, SCHEMES)
    except ConfigError:
        return url
    if address.is_unix:
        return f"{address.scheme}://{address.host}"
    return f"{address.scheme}://{join_host_port(address.host.removesuffix('.'), address.port)}"


def valid_addresses(urls: Iterable[str]) -> list[Address]:
    """Parses stored URLs, and skips the malformed ones. A migrated etcd may have accepted any."""
    addresses = []
    for url in urls:
        with suppress(ConfigError):
            addresses.append(parse_url(url, SCHEMES))
    return addresses


def zmq_endpoint(address: Address) -> str:
    """Returns the ZeroMQ endpoint for an address. ZeroMQ cannot bind to the name "localhost".

    The result is a URL, so libzmq can connect to it only after `decode_zone`.
    """
    if address.is_unix:
        return f"ipc://{address.host}"
    host = "127.0.0.1" if address.host == "localhost" else address.host
    return f"tcp://{join_host_port(host, address.port)}"


def default_zmq_url(client_url: str) -> str:
    """Returns the default native listener for a TCP client URL. It is always on loopback, because
    the native protocol is not encrypted by default."""
    address = parse_url(client_url, SCHEMES)
    if not address.is_loopback:
        address = address._replace(host="127.0.0.1")
    port = address.port + ZMQ_PORT_OFFSET if address.port else 0  # 0 picks a free port
    if port > 65535:
        raise ConfigError(f'"{client_url}": native port {port} is too high: set --listen-zmq-urls')
    return zmq_endpoint(Address("tcp", address.host, port))


def reachable_zmq_urls(
    listeners: Iterable[str], peer_urls: Iterable[str], client_urls: Iterable[str]
) -> tuple[str, ...]:
    """Returns the native URLs that a member advertises.

    A listener on all interfaces is advertised with the hosts of the client URLs. A loopback
    listener is advertised only if all the member's URLs are on loopback. Otherwise a remote client
    could receive the address, and would connect to its own machine.
    """
    clients = [parse_url(url, SCHEMES) for url in client_urls]
    peers = valid_addresses(peer_urls)
    own = [parse_url(url, ("tcp",)) for url in listeners]
    on_one_machine = all(address.is_loopback for address in own + peers + clients)
    candidates = set()
    for address in own:
        hosts = [address.host]
        if address.host in ANY_HOSTS:
            hosts = [client.host for client in clients if not client.is_unix]
        candidates |= {address._replace(host=host) for host in hosts if host not in ANY_HOSTS}
    reachable = [address for address in candidates if on_one_machine or not address.is_loopback]
    return tuple(sorted(map(zmq_endpoint, reachable)))
