from collections.abc import Callable
from typing import Final

from kvnode._core.admission.admission import Admission
from kvnode._core.http2.calls import CallTransport, MethodHandler
from kvnode._core.mvcc.range_reader import RangeReader

METHODS: tuple[tuple[bytes, int, bool], ...]

class LeaseBatch: ...
class ListingJob: ...

class LeaseCalls(MethodHandler):
    awake: Final[bool]
    keep_alives: Final[int]
    wants_turn: Final[bool]
    open_count: Final[int]
    def __init__(
        self,
        calls: CallTransport,
        wake: Callable[[], None],
        admission: Admission | None = None,
        *,
        cluster: int,
        member: int,
        open_max: int = ...,
    ) -> None: ...
    def submit(
        self,
        kind: int,
        body: bytes,
        done: Callable[[int, bytes], None],
        user: int = ...,
        is_wanted: Callable[[], bool] | None = None,
    ) -> None: ...
    def take_requests(
        self, reader: RangeReader | None, term: int, deadline: float = ...
    ) -> list[tuple[int, bytes]]: ...
    def requests_to_resend(self) -> list[tuple[int, bytes, float]]: ...
    def give_up(self, now: float, code: int) -> None: ...
    def on_response(self, payload: bytes) -> None: ...
    def serve_replies(self, reader: RangeReader) -> None: ...
    def refuse_all(self, code: int) -> None: ...
    def finish_streams(self) -> None: ...
    def check(self) -> None: ...
