from enum import IntEnum
from typing import Final

class FrameKind(IntEnum):
    GREETING = 0
    HANDSHAKE = 1
    HEARTBEAT = 2
    MESSAGE = 3

class ClientFrames:
    commands: Final[int]
    def __init__(self, encrypted: bool, message_bytes_max: int) -> None: ...
    def take(self, data: bytes) -> tuple[FrameKind, int, int] | None: ...

class RouterFrames:
    commands: Final[int]
    has_refused: Final[bool]
    pongs: Final[int]
    message_bytes: Final[int]
    def __init__(self, encrypted: bool) -> None: ...
    def scan(self, data: bytes) -> None: ...
