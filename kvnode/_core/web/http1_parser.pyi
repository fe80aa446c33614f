from typing import Final

from kvnode.base.errors import PeerError

class HttpError(PeerError):
    status: int
    def __init__(self, status: int, text: str) -> None: ...

def join_headers(pairs: list[tuple[bytes, bytes]]) -> dict[bytes, bytes]: ...

class RequestHead:
    method: Final[str]
    target: Final[bytes]
    headers: Final[dict[bytes, bytes]]
    is_http10: Final[bool]
    is_chunked: Final[bool]
    content_length: Final[int]
    keep_alive: Final[bool]
    wants_websocket: Final[bool]
    awaits_continue: Final[bool]
    def __init__(self, text: bytes) -> None: ...
    @property
    def has_body(self) -> bool: ...

class RequestParser:
    @property
    def unparsed_bytes(self) -> int: ...
    @property
    def in_body(self) -> bool: ...
    def feed(self, data: bytes) -> None: ...
    def read_head(self) -> RequestHead | None: ...
    def read_body(self) -> bytes: ...
