"""The node's listening sockets, which the supervisor opens and its children inherit.

So a gateway's restart refuses no connection, all gateways accept from one queue, and a busy port
is reported before any child starts.
"""

import contextlib
import logging
import os
import socket
from dataclasses import replace

from kvnode.base.connections.ports import has_tls, parse_url
from kvnode.base.errors import ConfigError
from kvnode.config.node_config import Config
from kvnode.net.listening_sockets import listen_all, open_sockets, real_url, remedy
from kvnode.net.peers.peer_endpoints import open_requests

log = logging.getLogger("supervisor")

SocketsByUrl = dict[str, list[socket.socket]]


class ListeningSockets:
    """Opens the sockets of the gateways and the relay. Errors: ConfigError, OSError."""

    def __init__(self, config: Config, run_folder: str) -> None:
        self.client = open_sockets(config.listen_client_urls, "listen-client-urls")
        self.http = open_sockets(config.listen_client_http_urls, "listen-client-http-urls")
        self.metrics = open_sockets(config.listen_metrics_urls, "listen-metrics-urls")
        self.native = _open_native(config)
        self.of_gateways = _all_sockets(self.client, self.http, self.metrics, self.native)
        peers = open_sockets(tuple(filter(has_tls, config.listen_peer_urls)), "listen-peer-urls")
        self.relay_requests = open_requests(run_folder)
        self.of_relay = [self.relay_requests, *_all_sockets(peers)]

    def with_real_ports(self, config: Config) -> Config:
        """Returns `config` with the ports that the kernel has chosen in place of port 0."""
        urls = tuple(self.client)
        if config.advertise_client_urls == config.listen_client_urls:
            config = replace(config, advertise_client_urls=urls)
        return replace(config, listen_client_urls=urls)

    def keep_only_those_of(self, role: str) -> None:
        """Runs in a new child, and closes the sockets of the other roles."""
        if role != "gateway":
            for sock in self.of_gateways:
                sock.close()
        if role != "relay":
            for sock in self.of_relay:
                sock.close()

    def remove_files(self) -> None:
        """Removes the file of each Unix socket."""
        for sock in (*self.of_gateways, *self.of_relay):
            if sock.family == socket.AF_UNIX:
                with contextlib.suppress(OSError):
                    os.unlink(sock.getsockname())


def descriptors(listeners: SocketsByUrl) -> dict[str, list[int]]:
    """Returns the descriptors of each URL's sockets."""
    return {url: [sock.fileno() for sock in socks] for url, socks in listeners.items()}


def _all_sockets(*groups: SocketsByUrl) -> list[socket.socket]:
    return [sock for group in groups for socks in group.values() for sock in socks]


def _open_native(config: Config) -> SocketsByUrl:
    """Opens the listening sockets for each URL of the native protocol.

    If the default port is busy, this logs an error and the node runs without the native protocol.
    """
    opened = {}
    for url in config.listen_zmq_urls:
        address = parse_url(url, ("tcp",))
        try:
            socks = listen_all(address)
            opened[real_url(url, address, socks[0])] = socks
        except OSError as error:
            text = f"can't listen on {url}: {error.strerror or error}"
            if config.listen_zmq_explicit:
                raise ConfigError(
                    f"{text}; {remedy(error.errno, url, 'listen-zmq-urls')}"
                ) from None
            log.error(f"{text}: THE NATIVE PROTOCOL IS NOT SERVED; set --listen-zmq-urls")
    return opened
