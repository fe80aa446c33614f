"""Identifies the source address of a connection.

Unauthenticated clients are served round-robin by source address, so that one machine with many
connections can't keep the others out.
"""

from ipaddress import IPv6Address, IPv6Network, ip_address
from typing import Any

SocketAddress = tuple[Any, ...] | str | bytes | None
"""What `accept` or `getpeername` has returned, or None if the connection is gone."""
UNIX_HOST = "unix socket"
"""Stands for the address of all clients on Unix sockets."""


def host_of(address: SocketAddress) -> str:
    """Returns the IP address of a connection, or "" if it has none."""
    if not isinstance(address, tuple):
        return ""
    host: str = address[0]
    if ":" not in host:
        return host
    ipv6 = IPv6Address(host.partition("%")[0])
    return str(ipv6.ipv4_mapped or ipv6)


def maybe_host(text: str) -> str | None:
    """Returns UNIX_HOST, or an IP address as `host_of` spells it. Other texts give None."""
    if text == UNIX_HOST:
        return text
    try:
        return host_of((str(ip_address(text)),))
    except ValueError:
        return None


def address_of(address: SocketAddress) -> str:
    """Returns the IP address and the port of a connection, or "" if it has none."""
    if not isinstance(address, tuple):
        return ""
    host = host_of(address)
    port = address[1]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def source_of(host: str) -> str:
    """Returns `host`, or its /64 network for IPv6, where one machine can use all of that."""
    return str(IPv6Network((host, 64), strict=False)) if ":" in host else host
