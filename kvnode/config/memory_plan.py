"""Divides a node's memory among its buffers. docs/guides/size-a-node.md has examples.

The processes themselves take a fixed amount. If the rest is too small for all buffers at their
usual sizes, each of them shrinks by the same factor.
"""

from __future__ import annotations

from typing import NamedTuple

from kvnode.base.limits import (
    CLIENT_BYTES_DEFAULT,
    CLIENTS_BYTES_DEFAULT,
    FLUSH_PAGES_BYTES,
    MEMTABLE_BYTES_DEFAULT,
    MIB,
    QUEUE_BYTES,
)

NODE_BYTES = 64 * MIB  # the supervisor, consensus, the applier and a copier
GATEWAY_BYTES = 16 * MIB
CRYPTO_BYTES = 24 * MIB  # OpenSSL and the relay
BUFFERS_BYTES_MIN = 48 * MIB
TABLE_COPIES = 1.5  # a flushed table stays until its last reader has left it
QUEUES = 6  # for the applier, for followers, and the entries in transit
CLIENT_PART = 6  # one client may take a sixth of the memory for all clients


class BufferSizes(NamedTuple):
    """The sizes of a node's buffers in bytes."""

    memtable: int = MEMTABLE_BYTES_DEFAULT
    clients: int = CLIENTS_BYTES_DEFAULT
    flush_pages: int = FLUSH_PAGES_BYTES
    queue: int = QUEUE_BYTES

    @property
    def client(self) -> int:
        """The memory for one client."""
        return min(CLIENT_BYTES_DEFAULT, self.clients // CLIENT_PART)

    @property
    def total(self) -> int:
        """The memory that they take if all are full."""
        tables = int(TABLE_COPIES * self.memtable)
        return tables + self.clients + self.flush_pages + QUEUES * self.queue


def fixed_bytes(gateways: int, uses_crypto: bool) -> int:
    """Returns the memory of a node's processes without their buffers."""
    crypto_bytes = CRYPTO_BYTES if uses_crypto else 0
    return NODE_BYTES + gateways * GATEWAY_BYTES + crypto_bytes


def buffers_within(size: int) -> BufferSizes:
    """Returns the largest buffers that fit in `size` bytes, from the least to the usual ones."""
    usual = BufferSizes()
    total = min(max(size, BUFFERS_BYTES_MIN), usual.total)
    return BufferSizes(*(part * total // usual.total for part in usual))
