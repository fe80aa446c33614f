from collections.abc import Iterator, Sequence
from typing import Any, Final, final

import numpy as np

from kvnode.loadgen.sending.requests import LoadRequest, RequestTemplate
from kvnode.loadgen.sending.tally import Tally
from kvnode.loadgen.sending.watch_stream import LoadWatchStream

def clock_ns() -> int: ...

class PolledConnection:
    calls: Any
    metadata: tuple[bytes, ...]
    events: list[tuple[Any, int, bytes]]
    fd: int
    ready: bool
    wants_write: bool
    has_input: bool

@final
class RequestSource:
    def __init__(self, plans: Iterator[np.ndarray], rate: float, clients: int) -> None: ...

@final
class LoadClient(LoadRequest):
    def __init__(self, source: RequestSource, home: int) -> None: ...

@final
class SendLoop:
    end_ns: Final[int]
    written_bytes_max: Final[int]
    written_bytes: Final[int]
    answered_bytes: Final[int]
    full: Final[bool]
    idle_ns: Final[int]
    longest_gap_ns: Final[int]
    conflicts: Final[int]
    delayed: Final[int]
    queued: Final[int]
    gaps: Final[list[tuple[int, int]]]
    def __init__(
        self,
        templates: list[RequestTemplate],
        sources: list[RequestSource],
        links: Sequence[PolledConnection],
        streams: list[LoadWatchStream],
        watch_links: Sequence[PolledConnection],
        tally: Tally,
        timeout_ns: int,
    ) -> None: ...
    def limit_writes(self, written_bytes_max: int) -> None: ...
    def stop(self) -> None: ...
    def run(self, warm_up_ns: int, duration_ns: int, total: int) -> None: ...
