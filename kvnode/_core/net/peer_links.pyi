from collections.abc import Callable

from kvnode._core.net.event_loop import Poller
from kvnode._core.net.peer_header import Header, Incoming
from kvnode._core.net.zmq_io import SocketIO

class PeerLinks(Poller):
    router: SocketIO
    headers: dict[tuple[int, int], bytes]
    accepted: dict[bytes, Header]
    dropped: int
    def __init__(self, router: SocketIO) -> None: ...
    def add_peer(self, peer: int, urgent: SocketIO, bulk: SocketIO, monitor: SocketIO) -> None: ...
    def remove_peer(self, peer: int) -> None: ...
    def send(self, member: int, kind: int, payload: bytes, urgent: bool = False) -> bool: ...
    def receive(self) -> list[Incoming]: ...

def deliver(
    frames: list[Incoming], last_seen: dict[int, float], now: float,
    handlers: dict[int, Callable[[Incoming], None]],
) -> None: ...
