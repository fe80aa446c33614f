"""Requests that wait to become an entry of the log.

Proposals are kept in order of arrival. Each has an origin and a batch (codec/envelope). The origin
is a gateway's `Peer`, REMOTE, or None for consensus itself.
"""

from libc.stdint cimport uint32_t, uint64_t

from kvnode._core.codec.envelope cimport ENV_ITEM, env_check_batch

from kvnode._core.net.process_links import Peer
from kvnode.base import versions
from kvnode.base.errors import DecodeError
from kvnode.base.limits import ENTRY_BYTES_MAX

Proposal = tuple            # (origin, batch)
REMOTE = Peer("remote")     # forwarded by another member


cdef class Proposals:
    """Read `waiting` and `bytes` freely; change them through the methods."""

    def __init__(self):
        self.waiting = []

    cpdef add(self, peer, bytes batch):
        """Appends a proposal."""
        self.waiting.append((peer, batch))
        self.bytes += <size_t> len(batch)

    def add_forwarded(self, bytes batch not None):
        """Appends another member's proposal.

        Errors: DecodeError if it would spoil its entry or stop the appliers.
        """
        cdef uint32_t groups
        cdef uint64_t requests
        if env_check_batch(batch, len(batch), &groups, &requests) != ENV_ITEM:
            raise DecodeError("its proposal is malformed")
        if batch[0] > versions.FORMAT or len(batch) > ENTRY_BYTES_MAX:
            raise DecodeError("its proposal has a newer format or is too large")
        self.add(REMOTE, batch)

    cdef list first(self, size_t bytes_max):
        """Returns the first proposals that fit into `bytes_max`, but at least one."""
        cdef size_t size = 0, at = 0
        for _, batch in self.waiting:
            size += <size_t> len(batch)
            if at and size > bytes_max:
                break
            at += 1
        return self.waiting[:at]

    cdef int drop(self, size_t count) except -1:
        """Removes the first `count` proposals."""
        for i in range(count):
            self.bytes -= <size_t> len(self.waiting[i][1])
        del self.waiting[:count]
        return 0

    def keep(self, wanted):
        """Removes and returns the proposals for which `wanted(peer, batch)` is false."""
        taken = [proposal for proposal in self.waiting if not wanted(*proposal)]
        for proposal in taken:
            self.waiting.remove(proposal)
            self.bytes -= <size_t> len(proposal[1])
        return taken

    def on_gone(self, peer):
        """Removes the proposals of a peer that has disconnected."""
        self.keep(lambda other, _: other is not peer)
