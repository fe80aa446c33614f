"""Connects to a server whose chain Python's `ssl` has refused, but etcdctl may accept (net/trust).

It needs pyOpenSSL, which comes with the `server` extra. Caller: grpc_channel.
"""

from __future__ import annotations

import asyncio
import socket

from OpenSSL import SSL

from kvnode.base.certificate_errors import for_client
from kvnode.base.peer_certificate import is_for
from kvnode.client.credentials import Credentials
from kvnode.client.endpoints import Endpoint
from kvnode.net import tls
from kvnode.net.trust import SERVER, UNREADABLE, Trust

READ_BYTES = 65536


async def connect(
    protocol: asyncio.BaseProtocol, host: str, address: Endpoint, credentials: Credentials
) -> None:
    """Connects `protocol` to `host`, at the IP address in `address`. Errors: OSError."""
    cert = credentials.cert
    try:
        context = tls.new_context(cert, credentials.key or cert) if cert else tls.new_context()
        Trust(context, credentials.cacert, SERVER)
    except (SSL.Error, *UNREADABLE) as error:
        raise tls.TlsError(tls.reason_of(error)) from None
    context.set_alpn_protos([b"h2"])
    loop, handshake = asyncio.get_running_loop(), tls.Handshake(context, host)
    buffer = memoryview(bytearray(READ_BYTES))
    sock = socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET)
    try:
        sock.setblocking(False)
        await loop.sock_connect(sock, (address.host, address.port))
        await handshake.run(sock)
        if not is_for(handshake.certificate or {}, host):
            raise tls.CertificateError(f"its certificate is not for {host}")
    except tls.CertificateError as error:
        sock.close()
        raise OSError(for_client(f"certificate verify failed: {error}", error.remedy)) from None
    except BaseException:
        sock.close()
        raise
    await loop.create_connection(
        lambda: tls.TlsTransport(handshake, protocol, lambda: buffer), sock=sock)
