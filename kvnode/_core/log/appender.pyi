from collections.abc import Sequence

from typing_extensions import Buffer

from kvnode._core.log.log_records import Chunk, Encoder, EntryTable
from kvnode.base.errors import DiskError

STATE_BYTES: int

class Written:
    ticket: int
    offset: int
    segment: object
    chunk: Chunk

class LogEnd:
    encoder: Encoder
    table: EntryTable
    writer: object
    segments: Sequence[object]
    in_flight: list[Written]
    segment_bytes: int
    head_end: int
    ticket: int
    done: int
    durable_index: int
    term_saved: int
    vote_saved: int
    commit_saved: int
    failed: DiskError | None
    closed: bool
    spares: object
    def __init__(
        self, table: EntryTable, segments: Sequence[object], writer: object, spares: object,
        segment_bytes: int, head_end: int,
    ) -> None: ...
    @property
    def last_index(self) -> int: ...
    def lower_durable(self, last: int) -> None: ...
    def check(self) -> None: ...
    def reserve_space(self, size: int) -> bool: ...
    def append(self, entries: Sequence[tuple[int, int, int, Buffer]]) -> None: ...
    def save_hard_state(self, term: int, vote: int, commit: int) -> None: ...
    def submit(self, here: bool = False) -> int: ...
    def completed(self) -> int: ...
    def collect(self) -> None: ...
