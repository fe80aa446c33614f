"""Tells the processes of a node which memtables exist, and keeps the tables alive.

A memtable belongs to one generation. It is a memory file without a name, so another process needs
its descriptor. The applier is the only writer.

The supervisor creates the registry, and its children inherit it. It is a socket pair with one
datagram in its queue. The datagram carries the descriptors of all tables, and the generation that
each belongs to. A reader peeks at it, which gives it copies of the descriptors. The writer sends a
new datagram, and then takes the old one out.

So the tables outlive the applier, and the next applier finds every acknowledged write in them. The
kernel frees a table once it is neither listed nor mapped, also if its readers were killed.

Invariants:
 R1 The first datagram is a valid list at every instant, wherever the writer dies.
 R2 Only the process that holds the writer's lock changes the list.
"""

import mmap
import os
import socket
from array import array
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from kvnode.base.failpoint import hit

TABLES_MAX = 8  # of all generations
_U64_BYTES = 8
_TAG_BYTES = 8  # random, so that the writer recognizes its own datagram

TableListing = list[tuple[int, int]]
"""(generation, descriptor) of each table, newest first."""


class MemtableRegistry:
    """The registry epoch is a shared u64. LayeredStore raises it after each `change`."""

    def __init__(self) -> None:
        self._sender, self._receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._spare_fds: list[int] = []
        self.epoch = mmap.mmap(-1, _U64_BYTES)
        self._sender.send(bytes(_TAG_BYTES))

    def __del__(self) -> None:
        self.close()

    def close(self) -> None:
        """Closes this process's descriptors. The tables go when the last process has done so."""
        self._sender.close()
        self._receiver.close()
        _close_all(self._spare_fds)

    @contextmanager
    def files(self, generation: int) -> Iterator[list[int]]:
        """Lends the descriptors of a generation's tables, newest first. Errors: OSError."""
        with self._listing() as listing:
            yield [fd for owner, fd in listing if owner == generation]

    def change(self, generation: int, new_files: Callable[[list[int]], list[int]]) -> None:
        """Replaces a generation's descriptors by `new_files(descriptors)`."""
        with self._listing() as listing:
            own = new_files([fd for owner, fd in listing if owner == generation])
            others = [(owner, fd) for owner, fd in listing if owner != generation]
            self._replace([(generation, fd) for fd in own] + others)

    def keep_only(self, generation: int) -> None:
        """Withdraws the tables of all other generations.

        The epoch stays, so a reader of such a generation keeps the tables that it has mapped.
        """
        with self._listing() as listing:
            self._replace([(owner, fd) for owner, fd in listing if owner == generation])

    @contextmanager
    def _listing(self) -> Iterator[TableListing]:
        # Clients can use up a gateway's descriptors, so it holds on to a few for this moment.
        _close_all(self._spare_fds)
        fds = array("i")
        try:
            data, control, flags, _ = self._receiver.recvmsg(
                _TAG_BYTES + _U64_BYTES * TABLES_MAX,
                socket.CMSG_SPACE(fds.itemsize * TABLES_MAX),
                socket.MSG_PEEK | socket.MSG_CMSG_CLOEXEC,
            )
            for _, _, descriptors in control:
                fds.frombytes(descriptors)
            if flags & socket.MSG_CTRUNC:
                raise OSError("can't open the memtables: too many open files")
            yield list(zip(array("Q", data[_TAG_BYTES:]), fds, strict=True))
        finally:
            _close_all(fds.tolist())
            with suppress(OSError):
                while len(self._spare_fds) < TABLES_MAX:
                    self._spare_fds.append(os.open(os.devnull, os.O_RDONLY))

    def _replace(self, listing: TableListing) -> None:
        assert len(listing) <= TABLES_MAX
        tag = os.urandom(_TAG_BYTES)
        generations = array("Q", [generation for generation, _ in listing])
        socket.send_fds(self._sender, [tag, generations.tobytes()], [fd for _, fd in listing])
        hit("tables-sent")
        # A writer that died at this point has left one more datagram.
        while self._receiver.recv(_TAG_BYTES, socket.MSG_PEEK) != tag:
            self._receiver.recv(_TAG_BYTES)
        hit("tables-listed")


def _close_all(fds: list[int]) -> None:
    while fds:
        os.close(fds.pop())
