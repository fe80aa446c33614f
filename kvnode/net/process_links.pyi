"""Types of process_links.pyx."""

from typing import NamedTuple

from kvnode.net.event_loop import Poller
from kvnode.net.zeromq.zmq_io import SocketIO

GONE: int

class Peer:
    queued_bytes: int
    def __init__(self, key: object) -> None: ...
    @property
    def key(self) -> object: ...

class LinkMessage(NamedTuple):
    peer: Peer
    kind: int
    payload: bytes

class ProcessLinks(Poller):
    io: SocketIO
    peers: dict[object, Peer]
    inbox: list[LinkMessage]
    def __init__(self, io: SocketIO, routed: bool) -> None: ...
    def receive(self) -> list[LinkMessage]: ...
    def send(self, peer: Peer, kind: int, *parts: bytes | memoryview) -> None: ...
