"""Names the client of a connection, for the stamps of its writes and for the node's log.

An author is one byte, the kind of a Stamp in kv.proto, followed by a name in UTF-8. It goes into
the log with each write. The state machine prefers the request's user (`_core/txn/writer`).
"""

from __future__ import annotations

from kvnode.base.connections.source_address import UNIX_HOST, SocketAddress, host_of
from kvnode.base.limits import NAME_BYTES_MAX

UNKNOWN = b"\0"
USER = b"\1"
CERTIFICATE = b"\2"
ADDRESS = b"\3"
EXPIRY = b"\4"
GRANTOR = b"\5"
"""Only for lease grants, which make no stamp: an address, a zero byte, and a certificate's name."""

ClientIdentity = tuple[int, bytes, bytes, bytes]
"""(user's number, author, address, the name that the client gives itself)"""
NO_CLIENT: ClientIdentity = (0, b"", b"", b"")


def author_of(peer: SocketAddress, common_name: str = "") -> bytes:
    """Returns the author for the name in a verified certificate, or else for an address.

    It is empty if the connection is gone.
    """
    if common_name:
        name = common_name.encode(errors="replace")[:NAME_BYTES_MAX]
        return CERTIFICATE + name.decode(errors="ignore").encode()  # ends with a whole letter
    return b"" if peer is None else ADDRESS + (host_of(peer) or UNIX_HOST).encode()


def author_kind(author: bytes) -> bytes:
    return author[:1]


def author_name(author: bytes) -> bytes:
    return author[1:]


def grantor_of(author: bytes, peer: SocketAddress) -> bytes:
    """Returns the author for a connection's lease grants. It always has the address."""
    if not author.startswith(CERTIFICATE):
        return author
    return GRANTOR + author_name(author_of(peer)) + b"\0" + author_name(author)
