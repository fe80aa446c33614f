"""Names the client of a connection, for the stamps of its writes and for the server log.

A revision's stamp names its author (docs/reference/glossary.md). An author is encoded as one byte,
the kind of a Stamp in kv.proto, followed by a name in UTF-8. For example, a client without a
certificate may be ADDRESS + b"10.0.0.7".

The connection's author goes into the Raft log with each write. If the request has a user, the state
machine puts that user into the stamp instead (`_core/txn/writer`).
"""

from kvnode.base.connections.source_address import UNIX_HOST, SocketAddress, host_of
from kvnode.base.limits import NAME_BYTES_MAX

UNKNOWN = b"\0"
USER = b"\1"
CERTIFICATE = b"\2"
ADDRESS = b"\3"
EXPIRY = b"\4"
"""The author of the deletions when a lease expires."""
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
    """Returns the author for a connection's lease grants. It always has the address.

    A lease's owner is stored with both an address and a name (_core/lease/owners), so that an
    operator can find a client that leaks leases. A CERTIFICATE author has only the name.
    """
    if not author.startswith(CERTIFICATE):
        return author
    return GRANTOR + author_name(author_of(peer)) + b"\0" + author_name(author)
