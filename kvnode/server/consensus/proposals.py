"""Requests that wait to become an entry of the Raft log.

The leader merges the waiting proposals into one entry, so that they share one fsync and one message
to each follower.

Proposals are kept in order of arrival. Each has an origin and a batch (codec/envelope). The origin
is a gateway's `Peer`, REMOTE, or None for consensus itself.
"""

from collections.abc import Callable

from kvnode._core.codec.envelope import batch_format, is_batch
from kvnode.base import versions
from kvnode.base.errors import DecodeError
from kvnode.base.limits import ENTRY_BYTES_MAX
from kvnode.net.link import Peer

Proposal = tuple[Peer | None, bytes]  # (origin, batch)
REMOTE = Peer("remote")  # forwarded by another member


class Proposals:
    """Read `waiting` and `size` freely; change them through the methods."""

    def __init__(self) -> None:
        self.waiting: list[Proposal] = []
        self.size = 0  # the bytes of their batches

    def add(self, peer: Peer | None, batch: bytes) -> None:
        """Append a proposal."""
        self.waiting.append((peer, batch))
        self.size += len(batch)

    def add_own(self, batch: bytes) -> None:
        """Append a proposal of consensus itself."""
        self.add(None, batch)

    def add_forwarded(self, batch: bytes) -> None:
        """Append another member's proposal.

        Errors: DecodeError if it would spoil its entry or stop the appliers.
        """
        if not is_batch(batch):
            raise DecodeError("its proposal is malformed")
        format = batch_format(batch)
        if format > versions.FORMAT or len(batch) > ENTRY_BYTES_MAX:
            raise DecodeError("its proposal has a newer format or is too large")
        self.add(REMOTE, batch)

    def first(self, bytes_max: int) -> tuple[list[bytes], int]:
        """Return the first batches that fit into `bytes_max`, but at least one, and their size."""
        batches: list[bytes] = []
        size = 0
        for _, batch in self.waiting:
            if batches and size + len(batch) > bytes_max:
                break
            batches.append(batch)
            size += len(batch)
        return batches, size

    def take(self, count: int) -> list[Proposal]:
        """Remove and return the first `count` proposals."""
        taken = self.waiting[:count]
        del self.waiting[:count]
        for _, batch in taken:
            self.size -= len(batch)
        return taken

    def keep(self, wanted: Callable[[Peer | None, bytes], bool]) -> list[Proposal]:
        """Remove and return the proposals for which `wanted(peer, batch)` is false."""
        taken = [proposal for proposal in self.waiting if not wanted(*proposal)]
        for proposal in taken:
            self.waiting.remove(proposal)
            self.size -= len(proposal[1])
        return taken

    def on_gone(self, peer: Peer) -> None:
        """Remove the proposals of a peer that has disconnected."""
        self.keep(lambda origin, _: origin is not peer)

    def check(self) -> None:
        """Assert that `size` matches the queue. For tests."""
        assert self.size == sum(len(batch) for _, batch in self.waiting)
