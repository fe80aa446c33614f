"""Parsing and discovery of endpoints: the addresses of a cluster's members."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvnode.base.errors import CallerError

SCHEMES = "tcp", "http", "https"


class Endpoint(NamedTuple):
    """The parts of SCHEME://HOST:PORT."""

    scheme: str
    host: str
    port: int

    @property
    def authority(self) -> str:
        """HOST:PORT, with brackets around an IPv6 address."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        """SCHEME://HOST:PORT."""
        return f"{self.scheme}://{self.authority}"


def parse_endpoints(endpoints: str | Sequence[str]) -> list[Endpoint]:
    """Parses a list of URLs, or a string of comma-separated URLs. Errors: CallerError."""
    texts = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
    found = [_parse(text.strip()) for text in texts if text.strip()]
    if not found:
        raise CallerError(
            "no endpoint given: use http://HOST:2379 (etcd's API) or tcp://HOST:2382 (kvnode's)")
    if len({one.scheme == "tcp" for one in found}) > 1:
        raise CallerError("endpoints of one client must speak one protocol: all tcp://, or none")
    return found


def _parse(text: str) -> Endpoint:
    scheme, separator, rest = text.partition("://")
    if not separator or scheme not in SCHEMES:
        raise CallerError(
            f'endpoint "{text}" is neither tcp://HOST:PORT (kvnode\'s native port is 2382) nor '
            "https://HOST:PORT or http://HOST:PORT (etcd's API, 2379)"
        )
    host, _, port = rest.rstrip("/").rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise CallerError(f'endpoint "{text}" has no host or port: use {scheme}://HOST:PORT')
    return Endpoint(scheme, host, int(port))


def discover(domain: str, name: str = "", *, insecure: bool = True) -> list[str]:
    """Returns the endpoints in a domain's SRV records. Requires the package dnspython.

    It looks up _etcd-client-ssl._tcp and, if `insecure` is set, _etcd-client._tcp. With `name`, the
    services are _etcd-client-ssl-NAME._tcp and _etcd-client-NAME._tcp.

    Blocking: until the system's resolver times out. Errors: CallerError if there are no records.
    """
    from kvnode.net.srv import lookup

    found = []
    for scheme, service in (("https", "etcd-client-ssl"), ("http", "etcd-client")):
        if scheme == "https" or insecure:
            found += [
                f"{scheme}://{host}:{port}"
                for host, port in lookup(f"{service}-{name}" if name else service, domain)]
    if not found:
        raise CallerError(f"{domain} has no SRV records for etcd clients")
    return found
