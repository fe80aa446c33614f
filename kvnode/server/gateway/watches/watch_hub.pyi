from typing import Final

from kvnode.server.gateway.grpc.calls import CallTransport

class WatchHub:
    def __init__(
        self,
        calls: CallTransport,
        *,
        seed: int = 0,
        step_work: int = ...,
        step_bytes: int = ...,
        revision_bytes_max: int = ...,
        fragment_bytes: int = ...,
        progress_us: int = ...,
        watchers_max: int = ...,
        interest_bytes_max: int = ...,
    ) -> None: ...
    def identify(self, cluster: int, member: int) -> None: ...
    def set_term(self, term: int) -> None: ...
    def check(self) -> None: ...
    @property
    def stream_count(self) -> int: ...
    @property
    def slow(self) -> int: ...
    @property
    def pending(self) -> int: ...
    @property
    def next_due_us(self) -> int | None: ...
    events_sent: Final[int]
    events_read: Final[int]
    watchers: Final[int]
    corrupted: Final[int]
