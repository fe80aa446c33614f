"""Opens the listening sockets for client and peer URLs, and peeks into their connections."""

import errno
import os
import socket
import stat
from ipaddress import IPv4Address
from typing import Any

from kvnode.base.connections.ports import ANY_HOSTS, SCHEMES, ZMQ_PORT_OFFSET, Address, parse_url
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
            advice = remedy(error.errno, url, flag)
            raise ConfigError(
                f"can't listen on {url}: {error.strerror or error}; {advice}"
            ) from None
        opened[real_url(url, address, socks[0])] = socks
    return opened


def listen_all(address: Address) -> list[socket.socket]:
    """Returns a listening socket for each address of a host. Errors: OSError."""
    if address.is_unix:
        _remove_stale(address.host)
        return [_listen(socket.AF_UNIX, address.host)]
    socks = []
    unavailable = OSError()
    for family, target in bind_targets(address):
        try:
            socks.append(_listen(family, target))
        except OSError as error:
            # A machine may have only one of IPv4 and IPv6.
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                raise
            unavailable = error
    if not socks:
        raise unavailable
    return socks


def bind_targets(address: Address) -> list[tuple[int, Any]]:
    """Returns the family and the socket address of each TCP socket to bind. Errors: OSError."""
    host = address.host
    if host in ANY_HOSTS:
        # As in Go, 0.0.0.0 and [::] are the same: one socket that accepts both families.
        host = "::" if _has_ipv6() else "0.0.0.0"
    _refuse_ambiguous_ipv4(host)
    try:
        rows = socket.getaddrinfo(host, address.port, type=socket.SOCK_STREAM)
    except UnicodeError:
        raise OSError(errno.EINVAL, "the host name is not valid") from None
    targets: list[tuple[int, Any]] = [(family, target) for family, *_, target in rows]
    # With port 0, two addresses would get two different ports.
    return list(dict.fromkeys(targets)) if address.port else targets[:1]


def _has_ipv6() -> bool:
    """Returns whether the kernel and the sandbox allow a socket for both families."""
    try:
        with new_socket(socket.AF_INET6) as sock:
            sock.bind(("::", 0))
    except OSError:
        return False
    return True


def _refuse_ambiguous_ipv4(host: str) -> None:
    """Raises OSError for a host such as 010.0.0.1, which the C library would read as 8.0.0.1."""
    try:
        address = IPv4Address(socket.inet_aton(host))
    except OSError:
        return
    if str(address) != host:
        raise OSError(errno.EINVAL, "an IPv4 address must be four numbers without leading zeros")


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


def remedy(code: int | None, url: str, flag: str) -> str:
    """Returns advice for the user when the listener for a URL of `flag` fails with this errno."""
    if code == errno.EADDRINUSE:
        advice = f"stop what uses it, or set --{flag}"
        if url.startswith("unix"):
            return advice
        return (
            f"{advice}. It may be a kvnode's native port, which by default is its client port plus "
            f"{ZMQ_PORT_OFFSET}: start that node with --listen-zmq-urls=off"
        )
    if code == errno.EACCES:
        return f"run as a privileged user, or set --{flag} to a port of 1024 or above"
    return f"set --{flag} to an address of this machine"


def new_socket(family: int) -> socket.socket:
    """Returns an unbound socket with the options of a listener. Errors: OSError."""
    # asyncio sets TCP_NODELAY only on the connections of a socket that names its protocol.
    protocol = 0 if family == socket.AF_UNIX else socket.IPPROTO_TCP
    sock = socket.socket(family, socket.SOCK_STREAM, protocol)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            # Otherwise net.ipv6.bindv6only would decide whether [::] accepts IPv4.
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    except OSError:
        sock.close()
        raise
    return sock


def _listen(family: int, target: Any) -> socket.socket:
    sock = new_socket(family)
    try:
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
