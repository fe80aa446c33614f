"""Finds out what a port speaks, after a command got no response from it.

The client sees only a closed connection or silence, which a restarting node also causes. So this
asks the port in each protocol. It sends no credentials.
"""

import socket
import ssl
from contextlib import suppress

from kvnode.client.endpoints import Endpoint

_SECONDS = 0.5
_PEER_PORT = 2380


def hint_for_port(endpoint: Endpoint) -> str:
    """Returns advice if the endpoint's scheme or port is wrong, or "". Blocking: up to 3 s."""
    place = endpoint.authority
    scheme = _scheme_of(endpoint)
    if endpoint.port == _PEER_PORT and scheme:
        return f"port {_PEER_PORT} is usually for other members; clients use 2379"
    if scheme in ("", endpoint.scheme):
        return ""
    return {
        "tcp": f"this port speaks ZeroMQ: use tcp://{place} if it is the native port, or the port "
        "of etcd's API, which is usually 2379",
        "https": f"this port speaks TLS: use https://{place}, with --cacert",
        "http": f"this port serves etcd's API without TLS: use http://{place}",
        "other": "this port does not answer like kvnode or etcd, which usually listen on 2379",
    }[scheme]


def _scheme_of(endpoint: Endpoint) -> str:
    """Returns the scheme that the port speaks, "other", or "" if it says nothing."""
    address = endpoint.host, endpoint.port
    with suppress(OSError), socket.create_connection(address, _SECONDS) as connection:
        with suppress(ssl.SSLCertVerificationError):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.wrap_socket(connection, server_hostname=endpoint.tls_host).close()
        return "https"
    with suppress(OSError), socket.create_connection(address, _SECONDS) as connection:
        connection.sendall(b"GET /version HTTP/1.0\r\nHost: localhost\r\n\r\n")
        with connection.makefile("rb") as reply:
            page = reply.read(4096)
            if page.startswith(b"HTTP/"):
                return "http" if b"etcdserver" in page else "other"
    with suppress(OSError), socket.create_connection(address, _SECONDS) as connection:
        if connection.recv(1) == b"\xff":
            return "tcp"
    return ""
