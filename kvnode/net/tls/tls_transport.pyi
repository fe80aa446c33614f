import asyncio
from collections.abc import Callable
from ssl import SSLObject
from typing import Any, final

RECORD_BYTES: int
EXHAUSTED_READ_BYTES: int
SLOW_READ_SECONDS: float

def record_methods(tls: SSLObject) -> tuple[Callable[[int], bytes], Callable[[bytes], int]]: ...

@final
class TlsTransport(asyncio.BufferedProtocol, asyncio.Transport):
    def __init__(
        self,
        handshake: Any,
        protocol: object,
        buffer: memoryview,
        record_bytes: int = ...,
        accounts: Any = None,
    ) -> None: ...
