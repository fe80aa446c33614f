"""Creates the TLS contexts of a node, and formats their errors.

`ssl.create_default_context` is not used. Since Python 3.13 it refuses certificates that etcd
accepts, and it writes the connections' keys to $SSLKEYLOGFILE.
"""

import re
import ssl
from functools import cached_property
from typing import Any, NoReturn

from kvnode.base.connections.certificate_errors import NOT_PEM
from kvnode.base.connections.system_cas import add_system_cas

CIPHERS = "@SECLEVEL=2:ECDH+AESGCM:ECDH+CHACHA20:ECDH+AES:!aNULL:!eNULL:!aDSS:!SHA1:!AESCCM"
"""The default suites of TLS 1.2. They are Python's, which a distribution may have changed. Level 2
refuses weak keys and digests."""
OP_NO_RX_CERTIFICATE_COMPRESSION = 1 << 33
"""An option of OpenSSL 3.2 that `ssl` has no name for. Older versions ignore it. A compressed chain
could be larger than HANDSHAKE_BYTES_MAX."""
OPTIONS = ssl.OP_NO_RENEGOTIATION | OP_NO_RX_CERTIFICATE_COMPRESSION
_CODE_AND_LOCATION = re.compile(r"^\[.*?\] | \(_ssl\.c:\d+\)$")


class ServerContext(ssl.SSLContext):
    """If it requires certificates, no connection finds or keeps the session of another.

    `ssl` can't switch off OpenSSL's cache of TLS 1.2 sessions, which would keep the chains of
    20,480 clients. But a connection uses the cache of the context that created it, even after it
    has changed to another. So each connection is created by a context of its own, which takes up
    to 17 KiB. Those of `wrap_tls13` share one, because TLS 1.3 never fills the cache.
    """

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        if self.verify_mode == ssl.CERT_NONE:
            return super().wrap_bio(*args, **options)
        return self._adopt(self._new_creator(self.minimum_version).wrap_bio(*args, **options))

    def wrap_tls13(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> ssl.SSLObject | None:
        """Returns a connection that refuses TLS 1.2, or None if that would save no memory."""
        if self.verify_mode == ssl.CERT_NONE or self.maximum_version == ssl.TLSVersion.TLSv1_2:
            return None
        return self._adopt(self._tls13_creator.wrap_bio(incoming, outgoing, server_side=True))

    def _adopt(self, tls: ssl.SSLObject) -> ssl.SSLObject:
        tls.context = self  # ssl takes the certificate, CAs, suites and ALPN from it
        return tls

    @cached_property
    def _tls13_creator(self) -> ssl.SSLContext:
        return self._new_creator(ssl.TLSVersion.TLSv1_3)

    def _new_creator(self, minimum_version: ssl.TLSVersion) -> ssl.SSLContext:
        """Returns a context with the settings that a connection copies when it is created."""
        creator = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        creator.minimum_version = minimum_version
        creator.maximum_version = self.maximum_version
        creator.verify_mode = self.verify_mode
        creator.verify_flags = self.verify_flags
        creator.options = self.options | ssl.OP_NO_TICKET
        creator.num_tickets = 0
        return creator


def new_context(cert: str = "", key: str = "", is_server: bool = False) -> ssl.SSLContext:
    """Returns a context for TLS 1.2 or newer that verifies nothing yet. It presents the chain in
    the PEM file `cert`, if given. Errors: OSError, ValueError."""
    context = (
        ServerContext(ssl.PROTOCOL_TLS_SERVER)
        if is_server
        else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    )
    context.check_hostname = False  # the relay checks names by etcd's rules
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(CIPHERS)
    context.options |= OPTIONS
    if cert or key:
        context.load_cert_chain(cert, key, _refuse_password)
    return context


def _refuse_password() -> NoReturn:
    raise ValueError("the key has a password: remove it with `openssl pkey`")


def require_certificate(context: ssl.SSLContext, path: str) -> None:
    """Makes `context` require a certificate from the CAs in the PEM file `path`, or from the
    system's if that is "". Errors: OSError."""
    if path:
        context.load_verify_locations(path)
    else:
        context.set_default_verify_paths()
        add_system_cas(context)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # intermediate CAs are trusted too
    context.verify_mode = ssl.CERT_REQUIRED


def reason_of(error: Exception) -> str:
    """Returns the text of an error from OpenSSL or the system, such as "ee key too small"."""
    reason = _CODE_AND_LOCATION.sub("", str(getattr(error, "strerror", None) or error))
    return NOT_PEM if reason == "PEM lib" else reason  # `ssl` drops OpenSSL's details
