"""Opens the listening sockets for client and peer URLs, and peeks into their connections."""

from __future__ import annotations

import errno
import os
import socket
import stat
from typing import Any

from kvnode.base.connections.ports import SCHEMES, Address, parse_url
from kvnode.base.errors import ConfigError


def open_sockets(urls: tuple[str, ...], flag: str) -> dict[str, list[socket.socket]]:
    """Returns the listening sockets for each URL of `flag`, with port 0 replaced by a free port.

    A URL has one socket per address, so localhost may have two. Errors: ConfigError.
    """
    opened: dict[str, list[socket.socket]] = {}
    for url in urls:
        address = parse_url(url, SCHEMES)
        try:
            socks = listen_all(address)
        except OSError as error:
            raise ConfigError(
                f"can't listen on {url}: {error.strerror or error}; {remedy(error, flag)}"
            ) from None
        opened[real_url(url, address, socks[0])] = socks
    return opened


def listen_all(address: Address) -> list[socket.socket]:
    """Returns a listening socket for each address of a host. Errors: OSError."""
    socks = []
    unavailable = OSError()
    for family, kind, proto, _, target in _resolve(address):
        try:
            socks.append(_listen(family, kind, proto, target))
        except OSError as error:
            # A machine may have only one of IPv4 and IPv6.
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                raise
            unavailable = error
    if not socks:
        raise unavailable
    return socks


def _resolve(address: Address) -> list[Any]:
    """Returns the socket addresses to bind, in getaddrinfo's format."""
    if address.is_unix:
        _remove_stale(address.host)
        return [(socket.AF_UNIX, socket.SOCK_STREAM, 0, "", address.host)]
    rows = socket.getaddrinfo(
        address.host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    # With port 0, two addresses would get two different ports.
    return list(dict.fromkeys(rows)) if address.port else rows[:1]


def _remove_stale(path: str) -> None:
    """Deletes the Unix socket of a process that was killed."""
    if os.path.exists(path) and stat.S_ISSOCK(os.stat(path).st_mode):
        with socket.socket(socket.AF_UNIX) as sock:
            try:
                sock.connect(path)
            except ConnectionRefusedError:
                os.unlink(path)


def real_url(url: str, address: Address, sock: socket.socket) -> str:
    """Returns `url` with the port that the system chose for port 0."""
    if address.is_unix or address.port:
        return url
    return f"{address.scheme}://{address._replace(port=sock.getsockname()[1]).netloc}"


def remedy(error: OSError, flag: str) -> str:
    """Returns advice for the user when a listener can't be opened."""
    if error.errno == errno.EADDRINUSE:
        return f"stop what uses it, or set --{flag}"
    if error.errno == errno.EACCES:
        return f"run as a privileged user, or set --{flag} to a port of 1024 or above"
    return f"set --{flag} to an address of this machine"


def _listen(family: int, kind: int, proto: int, target: Any) -> socket.socket:
    sock = socket.socket(family, kind, proto)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            # As in Go, [::] also accepts IPv4, and any other address accepts only IPv6.
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(target[0] != "::"))
        sock.bind(target)
        sock.listen(4096)
    except OSError:
        sock.close()
        raise
    return sock


def peek(connection: socket.socket) -> bytes | None:
    """Returns the next byte of an accepted connection, and leaves it unread. It never waits.

    The result is empty if the connection has ended, and None if nothing has arrived.
    """
    try:
        return connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return None
    except OSError:
        return b""
