from collections.abc import Buffer
from typing import Final, NamedTuple

HEADER_BYTES: int
BLOCK_BYTES: int
SEGMENT_HEAD: int
ENTRY: int
HARD_STATE: int
CONFIGURATION: int
SNAPSHOT: int
MARK: int
KIND_NAMES: dict[int, str]
TORN_REASONS: frozenset[int]
CLOSED: int
REASONS: dict[int, str]
ADVICE: str

class DecodedHeader(NamedTuple):
    header_crc: int
    prev_crc: int
    data_crc: int
    length: int
    kind: int
    entry_type: int
    log_index: int
    term: int
    durable_offset: int

def segment_seed(number: int, salt: int) -> int: ...
def decode_vote(data: bytes) -> int: ...
def record_bytes(length: int) -> int: ...
def mark_copy_offset(end: int) -> int: ...
def find_proof(data: Buffer, start: int, seed: int) -> tuple[int, int, int]: ...
def decode_header(data: Buffer, offset: int, seed: int) -> DecodedHeader | None: ...
def read_entries(
    data: Buffer, base: int, seed: int, table: EntryTable, lo: int, hi: int, path: str
) -> list[tuple[int, int, int, bytes]]: ...

class EncodedRecords(Buffer):
    def __len__(self) -> int: ...
    def __buffer__(self, flags: int, /) -> memoryview: ...

class EntryTable:
    first: Final[int]
    floor: Final[int]
    before_term: Final[int]
    last: Final[int]
    def __init__(self, first: int = 1, before_term: int = 0, floor: int = 0) -> None: ...
    def __len__(self) -> int: ...
    def term(self, index: int) -> int | None: ...
    def locate(self, index: int) -> tuple[int, int, int, int] | None: ...
    def span(self, lo: int, hi: int, bytes_max: int) -> tuple[int, int, int, int] | None: ...
    def cut_below(self, first: int) -> None: ...
    def restart(self, floor: int, term: int, last: int) -> None: ...
    def first_in(self, segment: int) -> int: ...

class Encoder:
    crc: Final[int]
    durable_offset: Final[int]
    offset: Final[int]
    pending: Final[int]
    def begin(self, seed: int, crc: int, offset: int, durable_offset: int) -> None: ...
    def on_synced(self, offset: int) -> None: ...
    def record(self, kind: int, index: int, term: int, data: Buffer) -> None: ...
    def hard_state(self, term: int, vote: int, commit: int) -> None: ...
    def entries(
        self,
        entries: list[tuple[int, int, int, bytes]],
        at: int,
        table: EntryTable,
        segment: int,
        limit: int,
        fresh: bool,
    ) -> int: ...
    def take(self) -> EncodedRecords: ...

class Scanner:
    crc: Final[int]
    offset: Final[int]
    durable_offset: Final[int]
    term: Final[int]
    vote: Final[int]
    commit: Final[int]
    record_offset: Final[int]
    record_index: Final[int]
    record_term: Final[int]
    record_length: Final[int]
    record_prev: Final[int]
    records: Final[int]
    reason: Final[int]
    def __init__(
        self,
        data: Buffer,
        seed: int,
        prev_crc: int | None,
        table: EntryTable,
        segment: int,
        term: int = 0,
        vote: int = 0,
        commit: int = 0,
    ) -> None: ...
    def on_snapshot(self, index: int) -> None: ...
    def next(self) -> int: ...
    def record_data(self) -> bytes: ...
