"""Parsing and discovery of endpoints: the addresses of a cluster's members."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from kvnode.base.connections.ports import certified_host, decode_zone, join_host_port
from kvnode.base.errors import CallerError, SettingError
from kvnode.client.arguments import public
from kvnode.client.concurrency.threads import in_thread

SCHEMES = "tcp", "http", "https"
ETCD_PORTS = 2379, 2380  # for clients, and for other members
NATIVE_PORT = 2382
VARIABLE = "KVNODE_ENDPOINTS"


class Endpoint(NamedTuple):
    """The parts of SCHEME://HOST:PORT."""

    scheme: str
    host: str
    port: int

    @property
    def authority(self) -> str:
        """HOST:PORT, with brackets around an IPv6 address."""
        return join_host_port(self.host, self.port)

    @property
    def tls_host(self) -> str:
        """The name that the server's certificate must have."""
        return certified_host(self.host)

    @property
    def url(self) -> str:
        """SCHEME://HOST:PORT."""
        return f"{self.scheme}://{self.authority}"


def endpoints_in_environment() -> str:
    """Returns the value of VARIABLE. Errors: CallerError, as a default could be the wrong store."""
    if text := os.getenv(VARIABLE):
        return text
    raise CallerError(f'no endpoint given: pass one such as "localhost:2379", or set {VARIABLE}')


def with_scheme(address: str, tls: bool) -> str:
    """Returns the URL for an address. HOST:PORT means etcd's API."""
    scheme = "https" if tls else "http"
    return address if "://" in address else f"{scheme}://{address}"


def port_advice(endpoints: Sequence[Endpoint]) -> str:
    """Returns advice if an endpoint has the usual port of another protocol, or else ""."""
    for scheme, _, port in endpoints:
        if scheme != "tcp" and port == NATIVE_PORT:
            return f"{port} is usually kvnode's native port, which needs tcp://"
        if scheme == "tcp" and port in ETCD_PORTS:
            return f"tcp:// means ZeroMQ, which kvnode usually serves on {NATIVE_PORT}, not {port}"
    return ""


def parse_endpoints(endpoints: str | Sequence[str], tls: bool = False) -> list[Endpoint]:
    """Parses a list of addresses, or a string with commas between them. Errors: CallerError.

    tls: an address without a scheme gets https:// instead of http://.
    """
    texts = (endpoints if isinstance(endpoints, str) else ",".join(endpoints)).split(",")
    refuse_logins(texts)
    parsed = [_parse(with_scheme(text.strip(), tls)) for text in texts if text.strip()]
    if not parsed:
        raise CallerError(
            "no endpoint given: use http://HOST:2379 (etcd's API) or tcp://HOST:2382 (kvnode's)"
        )
    if len({endpoint.scheme == "tcp" for endpoint in parsed}) > 1:
        raise CallerError("endpoints of one client must speak one protocol: all tcp://, or none")
    return parsed


def refuse_logins(urls: Sequence[str]) -> None:
    """Raises CallerError if a URL contains a login. The message does not show it."""
    if any("@" in url for url in urls):
        raise SettingError(
            "an endpoint can't contain a user or a password: pass them as `user` and `password`"
        )


def _parse(text: str) -> Endpoint:
    scheme, _, rest = text.partition("://")
    if scheme not in SCHEMES:
        raise CallerError(
            f'endpoint "{text}" is neither tcp://HOST:PORT (kvnode\'s native port is 2382) nor '
            "https://HOST:PORT or http://HOST:PORT (etcd's API, 2379)"
        )
    authority = rest.rstrip("/")
    host, _, port = authority.rpartition(":")
    if re.search(r"[/\s;]", authority):
        raise CallerError(
            f'endpoint "{text}" is not {scheme}://HOST:PORT: leave out any path, and '
            "separate endpoints with commas"
        )
    host = decode_zone(host.removeprefix("[").removesuffix("]"))
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise CallerError(f'endpoint "{text}" has no host or port: use {scheme}://HOST:PORT')
    try:
        host.encode("idna")  # as each look-up does
    except UnicodeError:
        raise CallerError(
            f'endpoint "{text}" has no valid host name: each part between dots '
            "needs 1 to 63 letters, digits or hyphens"
        ) from None
    return Endpoint(scheme, host, int(port))


async def look_up(endpoint: Endpoint) -> list[Endpoint]:
    """Returns an endpoint for each IP address of the host. Errors: OSError."""
    find = partial(socket.getaddrinfo, endpoint.host, endpoint.port, type=socket.SOCK_STREAM)
    if ":" in endpoint.host or re.fullmatch(r"(\d+\.){3}\d+", endpoint.host):
        return [endpoint]
    try:
        addresses = [address for *_, address in await in_thread(find)]
        return [endpoint._replace(host=str(host)) for host, *_ in addresses]
    except UnicodeError as error:
        raise socket.gaierror(socket.EAI_NONAME, "the host name is not valid") from error


@public
def discover(domain: str, name: str = "", *, insecure: bool = True) -> list[str]:
    """Returns the endpoints in a domain's SRV records. Requires the package dnspython.

    It blocks until the system's resolver answers or times out.

    domain: the domain whose service _etcd-client-ssl._tcp is looked up.
    name: a suffix for the service names, as in _etcd-client-ssl-NAME._tcp.
    insecure: True also looks up _etcd-client._tcp, the endpoints without TLS.

    Errors: CallerError if there are no records.
    """
    from kvnode.net.srv import lookup

    urls = []
    for scheme, service in (("https", "etcd-client-ssl"), ("http", "etcd-client")):
        if scheme == "https" or insecure:
            urls += [
                f"{scheme}://{host}:{port}"
                for host, port in lookup(f"{service}-{name}" if name else service, domain)
            ]
    if not urls:
        raise CallerError(f"{domain} has no SRV records for etcd clients")
    return urls
