"""Spreads the connections of clients evenly over the gateways of a node.

All gateways accept from the same listening sockets, and the first to wake up would take a whole
burst. So while another gateway has fewer connections, a gateway leaves the new one to it (`defer`).
The connection stays in the kernel's accept queue, and the gateway looks again after DEFER_SECONDS.
Connections are compared by the memory that is charged for them.

Invariants:
  1. The gateway with the fewest connections never leaves one to another.
  2. A gateway that was left a connection DEFERRALS_MAX times, and has reported no progress, is
     ignored until it reports some. So a frozen or dead gateway delays new connections only once.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from kvnode._core.shared import metrics
from kvnode._core.shared.counters import LISTENER_PROGRESS, SharedCounters, gateway_slot
from kvnode._core.shared.meters import Region

DEFER_SECONDS = 0.001
DEFERRALS_MAX = 50
TOLERANCE_PART = 8
"""A gateway may lead by an eighth, so that it can accept a connection storm in batches."""


@dataclass
class _OtherGateway:
    region: Region
    progress_slot: int
    progress: int = 0
    deferrals: int = 0
    """How often this gateway has left it a connection since `progress` changed."""


class ConnectionBalancer:
    """Decides for gateway `number`. `regions` has the metrics of each gateway, by number.

    `bytes_max` is the memory that the connections of one gateway may take.
    """

    def __init__(
        self, counters: SharedCounters, regions: Sequence[Region], number: int, bytes_max: int
    ) -> None:
        self.counters = counters
        self.progress_slot = gateway_slot(LISTENER_PROGRESS, number)
        self.bytes_max = bytes_max
        self.others = [
            _OtherGateway(region, gateway_slot(LISTENER_PROGRESS, other))
            for other, region in enumerate(regions)
            if other != number
        ]

    def report_progress(self) -> None:
        """Show that this gateway is running. Call it after each accept, and periodically."""
        self.counters.set(self.progress_slot, self.counters.get(self.progress_slot) + 1)

    def defer(self, own_bytes: int) -> bool:
        """Leave the next connection to other gateways that have fewer. Return whether there are."""
        # A full gateway would close an idle connection, although another gateway has room.
        is_full = own_bytes >= self.bytes_max
        fewer_bytes = self.bytes_max if is_full else own_bytes - own_bytes // TOLERANCE_PART
        has_deferred = False
        for other in self.others:
            progress = self.counters.get(other.progress_slot)
            if progress != other.progress:
                other.progress = progress
                other.deferrals = 0
            (other_bytes,) = other.region.read(metrics.CONNECTIONS_BYTES)
            if other_bytes < fewer_bytes and other.deferrals < DEFERRALS_MAX:
                other.deferrals += 1
                has_deferred = True
        return has_deferred
