"""Disconnects the clients that have stalled while others wait for their memory.

A client that never reads its response, or never finishes its request, keeps that memory for ever.
That harms nobody until the memory runs out. So it is disconnected only once somebody waits for the
same pool. The rule is the same on every port, and needs nothing from a protocol but its traffic.

A connection has *stalled* if it has moved less than STALL_BYTES in STALL_SWEEPS, while only its
client could free the memory. Time is counted in sweeps, so a pause of the gateway is one second.

The largest go first. A paused watch or list holds little, so it is disconnected only if the stalled
clients together have a quarter of that memory.
"""

import fcntl
import sys
import termios
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

from kvnode._core.shared.refusals import report_ended_client
from kvnode.server.gateway.memory.accounts import GENERAL, AccountHolder, MemoryAccounts
from kvnode.server.gateway.memory.pools import PoolNumber

SWEEP_SECONDS = 1.0
STALL_SWEEPS = 10
STALL_BYTES = 4000 * STALL_SWEEPS
STALLED = "it has stalled for 10 s, while other clients waited for its memory"


def moved_bytes(connection: AccountHolder) -> int:
    """Return the bytes that a connection has received, plus those that its client has taken.

    The kernel accepts output in steps of 64 KiB or more, which take a slow link many seconds. So
    what it has not delivered yet is subtracted.
    """
    transport = connection.transport
    assert transport is not None
    unsent = transport.get_write_buffer_size()
    if sock := transport.get_extra_info("socket"):
        with suppress(OSError, ValueError):  # the socket has just been closed
            queued = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4))
            unsent += int.from_bytes(queued, sys.byteorder)
    return connection.traffic_bytes - unsent


@dataclass(slots=True)
class _Stall:
    moved_bytes: int
    """Its connection's total when the stall began."""
    sweeps: Counter[int] = field(default_factory=Counter)
    """For how many sweeps it has held the memory of each pool since."""


class StalledClients:
    """Call `sweep` every SWEEP_SECONDS."""

    def __init__(self, accounts: MemoryAccounts) -> None:
        self.accounts = accounts
        self.stalls: dict[AccountHolder, _Stall] = {}

    def sweep(self) -> None:
        """Update the stalls, and disconnect the largest stalled clients of each contended pool."""
        if self.accounts.overloaded:
            return  # no client is read, so none can send a request or a window update
        awaited = self.accounts.awaited_memory()
        self.stalls = {holder: self._continued(holder, sizes) for holder, sizes in awaited.items()}
        for pool in self.accounts.take_contended():
            stalled = {
                holder: awaited[holder][pool]
                for holder, stall in self.stalls.items()
                if stall.sweeps[pool] >= STALL_SWEEPS
            }
            if 4 * sum(stalled.values()) < self._stream_bytes(pool):
                continue
            largest = max(stalled.values(), default=0)
            for holder, size in stalled.items():
                if size >= largest // 2:
                    self._disconnect(holder)

    def _stream_bytes(self, pool: int) -> int:
        """Return the unread output in the memory that paused streams use, and 0 for other pools."""
        if pool == GENERAL:
            return self.accounts.out_bytes + self.accounts.shared_bytes
        has_chunks = pool in (PoolNumber.CHUNKS, PoolNumber.JSON_CHUNKS)
        return self.accounts.pools.used(pool) if has_chunks else 0

    def _continued(self, holder: AccountHolder, sizes: dict[int, int]) -> _Stall:
        moved = moved_bytes(holder.connection or holder)
        stall = self.stalls.get(holder)
        if stall is None or moved - stall.moved_bytes >= STALL_BYTES:
            return _Stall(moved)
        stall.sweeps = Counter({pool: stall.sweeps[pool] + 1 for pool in sizes})
        return stall

    def _disconnect(self, holder: AccountHolder) -> None:
        del self.stalls[holder]
        if holder.evict is not None:
            report_ended_client(STALLED, holder.remote)
            holder.evict()
