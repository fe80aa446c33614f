from collections.abc import Callable

from kvnode._core.gateway.admission import Admission
from kvnode._core.http2.calls import Calls
from kvnode._core.mvcc.ranges import RangeReader

METHODS: tuple[tuple[bytes, int, bool], ...]

class LeaseCalls:
    keep_alives: int
    wants_turn: bool
    open_count: int
    next_token: int
    def __init__(
        self,
        calls: Calls,
        wake: Callable[[], None],
        admission: Admission | None = None,
        *,
        cluster: int,
        member: int,
        most: int = ...,
    ) -> None: ...
    def submit(
        self, kind: int, body: bytes, done: Callable[[int, bytes], None], user: int = ...
    ) -> None: ...
    def take_requests(self, reader: RangeReader | None, term: int) -> list[tuple[int, bytes]]: ...
    def requests_to_resend(self) -> list[tuple[int, bytes]]: ...
    def give_up(self, below: int, code: int) -> None: ...
    def on_response(self, payload: bytes) -> None: ...
    def serve_late(self, reader: RangeReader) -> bool: ...
    def finish_streams(self) -> None: ...
