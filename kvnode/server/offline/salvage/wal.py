"""Finds the entries after the database's last flush in a WAL that may be corrupt anywhere.

Recovery (storage/wal/recover) stops at the first corrupt record. This reader searches for the next
intact header instead. Headers have a checksum that depends on their segment, so neither a value
nor an old record in a reused file can pass for one.

Invariants:
  1. The entries continue the database without a gap. Those after a lost entry are left out, because
     their results may depend on it.
  2. The WAL counts as complete only if an unbroken chain of checksums leads from its last entry to
     the last sync mark. Otherwise the corrupt bytes may have held further entries.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, takewhile

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.wal import wal_records
from kvnode._core.wal.wal_records import (
    BLOCK_BYTES,
    HEADER_BYTES,
    DecodedHeader,
    decode_header,
    record_bytes,
)
from kvnode.base.errors import CallerError
from kvnode.base.files.file_types import is_folder
from kvnode.base.files.safe_paths import closing_fd
from kvnode.raft.types import Entry
from kvnode.storage.wal.state import LogState, Segment, decode_head, decode_snapshot, parse_name

ALIGNMENT = 8  # of records


class SalvagedWal:
    """Reads the WAL in `folder`, which may be missing, for a database at the index `applied`.

    Blocking. Errors: OSError; CallerError if it is not the WAL of `cluster_id`, unless that is 0.
    """

    def __init__(self, folder: str, applied: int, cluster_id: int) -> None:
        self._applied = applied
        self._cluster_id = cluster_id
        self._found: dict[int, Entry] = {}  # the intact entries after `applied`
        self._terms: dict[int, int] = {}  # of all entries with an intact header
        self._last = 0  # the highest index that the WAL is known to have had
        self._crc = 0  # of the previous header
        self._chained: int | None = None  # the last index, unless the chain has broken since
        self._marked: int | None = None  # what `_chained` was at the last sync mark
        self._may_be_replaced = False
        names = sorted(os.listdir(folder)) if is_folder(folder) else []
        segments = [segment for name in names if (segment := parse_name(folder, name))]
        for segment in segments:
            self._read_segment(segment)
        indexes = takewhile(self._found.__contains__, count(applied + 1))
        self.entries = [self._found[index] for index in indexes]
        self.problem = self._problem() if segments else f"there is no WAL in {folder}"
        """Why writes after `entries` may be missing, or "" if none are."""

    def _problem(self) -> str:
        reached = self._applied + len(self.entries)
        if reached < self._last:
            return f"entry {reached + 1} of {self._last} in the WAL is corrupt or missing"
        if self._marked != reached:
            return "the end of the WAL is corrupt, or the node crashed during a write"
        if self._may_be_replaced:
            return "a corrupt part of the WAL may have replaced some of the entries before it"
        return ""

    def _read_segment(self, segment: Segment) -> None:
        data = _read_blocks(segment.path)
        chained_at: dict[int, int | None] = {}
        marked_end = 0
        for offset, header, body in _records(data, segment.seed):
            if header.kind == wal_records.MARK:
                marked_end = max(marked_end, header.durable_offset)
                continue
            if header.prev_crc != self._crc:
                self._chained = None
            self._crc = header.header_crc
            if header.kind == wal_records.ENTRY:
                self._on_entry(header, body)
            elif header.kind == wal_records.SEGMENT_HEAD:
                self._on_head(segment, header, body)
            elif header.kind == wal_records.SNAPSHOT:
                self._on_snapshot(header, body)
            chained_at[offset + record_bytes(header.length)] = self._chained
        # A stale block ends with an earlier mark. The copy of the last one is in another block.
        _, synced_end, _ = wal_records.find_proof(data, marked_end, segment.seed)
        self._marked = None if synced_end > marked_end else chained_at.get(marked_end)

    def _on_entry(self, header: DecodedHeader, body: bytes | None) -> None:
        index, term = header.log_index, header.term
        # The same index and term mean the same entry, which a misdirected write may have copied.
        if self._terms.get(index, term) != term:
            self._truncate(index - 1)
        self._follow(index - 1, term)
        self._terms[index] = term
        self._last = max(self._last, index)
        self._chained = index
        if index > self._applied and body is not None:
            self._found[index] = Entry._make((index, term, header.entry_type, body))

    def _on_head(self, segment: Segment, header: DecodedHeader, body: bytes | None) -> None:
        if body is not None:
            state = decode_head(body, header.log_index, header.term, header.prev_crc).state
            if self._cluster_id not in (0, state.cluster_id):
                raise CallerError(
                    f"{segment.path} belongs to cluster {state.cluster_id:x}, but the database to "
                    f"{self._cluster_id:x}: mount this member's WAL, or move that one away"
                )
        self._follow(header.log_index - 1, header.term)
        self._chained = header.log_index - 1
        self._last = max(self._last, self._chained)

    def _on_snapshot(self, header: DecodedHeader, body: bytes | None) -> None:
        """A leader's snapshot replaces the entries up to its index, and perhaps all others."""
        index = header.log_index
        if index > self._applied:
            self._found.clear()
        self._chained = None
        if body is not None:
            _, self._chained = decode_snapshot(body, index, header.term, LogState(0, 0))
        self._truncate(self._chained or index)

    def _follow(self, index: int, term: int) -> None:
        """Notes that a record of `term` follows the entry `index`.

        If the term has changed within a corrupt part, a new leader may have replaced that entry.
        """
        if self._chained is None and index in self._found and self._terms[index] != term:
            self._may_be_replaced = True

    def _truncate(self, last: int) -> None:
        for index in range(last + 1, self._last + 1):
            self._terms.pop(index, None)
            self._found.pop(index, None)
        self._last = last


def _read_blocks(path: str) -> memoryview:
    """Returns the content of a file, with zeros for each block that the disk can't read."""
    with closing_fd(os.open(path, os.O_RDONLY)) as fd:
        data = memoryview(bytearray(os.fstat(fd).st_size))
        for offset in range(0, len(data), BLOCK_BYTES):
            with suppress(OSError):
                os.preadv(fd, [data[offset : offset + BLOCK_BYTES]], offset)
    return data


def _records(data: memoryview, seed: int) -> Iterator[tuple[int, DecodedHeader, bytes | None]]:
    """Yields the offset, the header and the data of each record. Corrupt data is None."""
    _, _, end = wal_records.find_proof(data, 0, seed)
    offset = expected = 0
    while offset <= max(end, expected):
        header = decode_header(data, offset, seed)
        if header is None and offset == expected:
            header = _maybe_corrected(data[offset : offset + HEADER_BYTES], seed)
        if header is None:
            offset += ALIGNMENT
            continue
        expected = offset + record_bytes(header.length)
        body = data[offset + HEADER_BYTES : expected]
        is_intact = crc32c(body) == header.data_crc
        yield offset, header, bytes(body[: header.length]) if is_intact else None
        # If the header is misplaced, its length would skip intact records.
        offset = expected if is_intact else offset + HEADER_BYTES


def _maybe_corrected(corrupt: memoryview, seed: int) -> DecodedHeader | None:
    """Returns the header that differs from these bytes in one bit.

    Without it, one bit in the last record would leave open whether a write is lost. The result is
    unique, because any two headers with a correct CRC32C differ in at least six bits.
    """
    number = int.from_bytes(corrupt)
    for bit in range(8 * len(corrupt)):
        if header := decode_header((number ^ 1 << bit).to_bytes(len(corrupt)), 0, seed):
            return header
    return None
