from collections.abc import Iterator, Sequence
from typing import Any, Final, final

import numpy as np

from kvnode._core.loadgen.requests import Request, Template
from kvnode._core.loadgen.tally import Tally
from kvnode._core.loadgen.watch_stream import WatchStream

def clock_ns() -> int: ...

class Link:
    calls: Any
    metadata: tuple[bytes, ...]
    events: list[tuple[Any, int, bytes]]
    fd: int
    ready: bool
    wants_write: bool
    has_input: bool

@final
class Source:
    def __init__(self, plans: Iterator[np.ndarray], rate: float, clients: int) -> None: ...

@final
class Client(Request): ...

@final
class SendLoop:
    end_ns: Final[int]
    written_bytes_max: int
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
        templates: list[Template],
        sources: list[Source],
        links: Sequence[Link],
        streams: list[WatchStream],
        watch_links: Sequence[Link],
        tally: Tally,
        timeout_ns: int,
    ) -> None: ...
    def stop(self) -> None: ...
    def run(self, warm_up_ns: int, duration_ns: int, total: int) -> None: ...
