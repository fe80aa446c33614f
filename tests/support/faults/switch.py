"""A process that carries IP packets between TUN devices, with limited bandwidth and a delay.

tests/support/faults/netns starts it, because not every kernel has netem. Its argument is a JSON
object: `devices` maps each host's address to its descriptor, `hub` is the clients' address, and
`members` and `clients` are each a `Speed`.

Invariants:
  1. A member's bandwidth is shared by all that it sends to other members, as on a network card.
  2. A packet that would wait longer than QUEUE_SECONDS is dropped, as in a router.
"""

import heapq
import json
import os
import select
import socket
import sys
import time
from contextlib import suppress
from typing import NamedTuple

from tests.support.faults.tcp_proxy import Lane

QUEUE_SECONDS = 0.1
PRIORITY = -10  # a wire does not get slower when the machine is busy


class Speed(NamedTuple):
    """The bandwidth of a link in each direction, and its round trip."""

    mbit_per_second: float
    round_trip_ms: float = 0

    def __str__(self) -> str:
        return f"{self.mbit_per_second:g}Mbit,{self.round_trip_ms:g}ms"

    @classmethod
    def parse(cls, text: str) -> Speed:
        """Reads what `str` returns, such as "50Mbit,80ms"."""
        return cls(*map(float, text.removesuffix("ms").split("Mbit,")))

    def seconds_for(self, size: int) -> float:
        """Returns how long it takes to send `size` bytes."""
        return size * 8e-6 / self.mbit_per_second


def carry(devices: dict[bytes, int], hub: bytes, members: Speed, clients: Speed) -> None:
    """Runs until the process is killed."""
    lanes = {
        (source, of_clients): Lane(1 / speed.seconds_for(1), speed.round_trip_ms / 2000)
        for source in devices
        for of_clients, speed in ((False, members), (True, clients))
    }
    flying: list[tuple[float, int, bytes]] = []
    while True:
        timeout = max(0.0, flying[0][0] - time.monotonic()) if flying else None
        for device in select.select(devices.values(), [], [], timeout)[0]:
            packet, now = os.read(device, 65536), time.monotonic()
            source, target = packet[12:16], packet[16:20]
            lane = lanes.get((source, hub in (source, target)))
            if lane and target in devices and lane.free_at - now < QUEUE_SECONDS:
                heapq.heappush(flying, (lane.send(len(packet), now), devices[target], packet))
        while flying and flying[0][0] <= time.monotonic():
            os.write(*heapq.heappop(flying)[1:])


if __name__ == "__main__":
    with suppress(PermissionError):
        os.nice(PRIORITY)
    given = json.loads(sys.argv[1])
    carry(
        {socket.inet_aton(host): device for host, device in given["devices"].items()},
        socket.inet_aton(given["hub"]),
        Speed(*given["members"]),
        Speed(*given["clients"]),
    )
