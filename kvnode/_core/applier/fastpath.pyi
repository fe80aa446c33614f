from collections.abc import Callable

from kvnode._core.shared.counters import SharedCounters
from kvnode._core.state.machine import Machine
from kvnode.net.link import Endpoint, Peer

class FastPath:
    entries: int
    hold_ms: int
    def __init__(
        self,
        poll_fd: int,
        after_commit: Callable[[int, list[int]], object],
        entries_max: int,
        counters: SharedCounters,
        on_leases: Callable[[], object],
        send_head: Callable[[], object],
        reload: Callable[[bytes], object],
    ) -> None: ...
    def disarm(self) -> None: ...
    def wait(self, timeout: float) -> list[int]: ...
    def arm(
        self, endpoint: Endpoint, consensus: Peer, machine: Machine, gateways: dict[int, Peer]
    ) -> None: ...
