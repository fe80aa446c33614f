"""Maps peer URLs to the ZeroMQ endpoints that net/peers/peer_sockets binds and connects to.

ZeroMQ handles http:// and unix:// URLs itself. URLs with TLS go through the relay process
(server/relay), over these Unix sockets in the node's private folder:

    peers   libzmq's ROUTER listens here for the connections that the relay has accepted.
    to-N    libzmq's DEALERs connect here to reach one URL.
    relay   The relay receives one datagram for each connection to a `to-N`. It contains the URL,
            and carries the connection's descriptor.

Invariant: `to-N` and `relay` outlive a relay. So its death refuses no connection, and no member is
reported as gone.
"""

import os
import re
import socket
import threading
import time
from collections.abc import Iterable
from contextlib import suppress

from kvnode.base.connections.ports import (
    SCHEMES,
    decode_zone,
    has_tls,
    parse_url,
    valid_addresses,
    zmq_endpoint,
)
from kvnode.base.errors import ConfigError
from kvnode.base.system.thread_signals import leave_signals_to_main_thread

BACKLOG = 64
URL_BYTES_MAX = 65536
CONNECT_SECONDS = 2.0  # for a TCP connection to a member
REDIAL_SECONDS_MAX = 0.5  # a member that returns is found before its election timeout
SEND_SECONDS = 1.0
ACCEPT_AGAIN_SECONDS = 0.1

# libzmq gives other characters a meaning, such as `;` and `*`, and Python's resolver raises
# UnicodeError for an empty or long label.
_HOST_NAME = re.compile(r"(?=.{1,254}$)([\w-]{1,63}(\.|$))++", re.ASCII)


def host_to_look_up(url: str) -> str | None:
    """Returns the host of a URL if it is a valid name, and no relay looks it up."""
    for address in valid_addresses([url]):
        if address.scheme == "http" and address.needs_dns and _HOST_NAME.fullmatch(address.host):
            return address.host
    return None


def with_host(url: str, host: str) -> str:
    """Returns a valid TCP URL with another host."""
    address = parse_url(url, SCHEMES)
    return f"{address.scheme}://{address._replace(host=host).netloc}"


def router_path(folder: str) -> str:
    """Returns the path to which the relay passes incoming connections."""
    return os.path.join(folder, "peers")


def _requests_path(folder: str) -> str:
    return os.path.join(folder, "relay")


def open_requests(folder: str) -> socket.socket:
    """Binds the socket on which the relay receives outgoing connections."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    sock.bind(_requests_path(folder))
    return sock


def receive_request(requests: socket.socket) -> tuple[socket.socket, str] | None:
    """Returns the next outgoing connection and its URL, or None if there is none."""
    with suppress(BlockingIOError):
        url, descriptors, _, _ = socket.recv_fds(requests, URL_BYTES_MAX, 1)
        if descriptors:  # the kernel drops it if this process has too many
            return socket.socket(fileno=descriptors[0]), url.decode()
    return None


class _Tunnel:
    """Listens at `path`, and sends each connection to the relay. Its thread sleeps in between."""

    def __init__(self, path: str, url: str, relay_path: str) -> None:
        self.path = path
        self.closed = False
        with suppress(FileNotFoundError):
            os.unlink(path)  # left over from a killed process
        self.listener = socket.create_server(path, family=socket.AF_UNIX, backlog=BACKLOG)
        self.thread = threading.Thread(
            target=self._run, args=(url, relay_path), name="tunnel", daemon=True
        )
        self.thread.start()

    def _run(self, url: str, relay_path: str) -> None:
        leave_signals_to_main_thread()
        while not self.closed:
            try:
                local, _ = self.listener.accept()
            except OSError:
                time.sleep(0 if self.closed else ACCEPT_AGAIN_SECONDS)
                continue
            # After a failure, the connection closes and libzmq tries again.
            with local, suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.settimeout(SEND_SECONDS)
                sock.connect(relay_path)
                socket.send_fds(sock, [url.encode()], [local.fileno()])
        self.listener.close()

    def close(self) -> None:
        """Makes the thread end. Established connections stay open."""
        self.closed = True
        with suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)
        os.unlink(self.path)


class PeerEndpoints:
    """The peer endpoints of one process."""

    def __init__(self, folder: str = "") -> None:
        """URLs with TLS need the node's private `folder`, and a relay that serves it."""
        self.folder = folder
        self.tunnels: dict[str, _Tunnel] = {}
        self.tunnel_count = 0

    def for_connect(self, url: str) -> str:
        """Returns the endpoint that leads to the member at `url`. Errors: ConfigError, OSError."""
        address = parse_url(url, SCHEMES)
        if address.needs_dns and not _HOST_NAME.fullmatch(address.host):
            raise ConfigError(f'"{url}" has no valid host name')
        if not has_tls(url):
            endpoint = zmq_endpoint(address)
            return endpoint if address.is_unix else decode_zone(endpoint)
        if url not in self.tunnels:
            self.tunnel_count += 1
            path = os.path.join(self._tls_folder(), f"to-{self.tunnel_count}")
            self.tunnels[url] = _Tunnel(path, url, _requests_path(self.folder))
        return f"ipc://{self.tunnels[url].path}"

    def for_bind(self, url: str) -> str:
        """Returns the endpoint at which connections to `url` arrive."""
        if has_tls(url):
            return f"ipc://{router_path(self._tls_folder())}"
        return zmq_endpoint(parse_url(url, SCHEMES))

    def _tls_folder(self) -> str:
        if not self.folder:
            raise ConfigError("a peer URL uses TLS, but TLS between members is not configured")
        return self.folder

    def keep(self, urls: Iterable[str]) -> None:
        """Removes the tunnels to all other URLs. Blocking: never."""
        for url in self.tunnels.keys() - set(urls):
            self.tunnels.pop(url).close()

    def close(self) -> None:
        """Removes all tunnels, and waits for their threads."""
        tunnels = list(self.tunnels.values())
        self.keep(())
        for tunnel in tunnels:
            tunnel.thread.join()
