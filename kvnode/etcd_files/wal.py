"""Reads the WAL of a stopped etcd member, without modifying it.

The directory has segments `<number>-<first index>.wal`, both in 16 hexadecimal digits. A segment is
a sequence of records, numbers little-endian:

    0  u64  length of the record; if the highest bit is set, bits 56 to 58 are its padding
    8  walpb.Record: type = 1, crc = 2 (CRC-32C over the data of all records so far), data = 3;
       then the padding, which makes it a multiple of 8

    types: 1 metadata {node = 1, cluster = 2}
           2 raftpb.Entry {type = 1, term = 2, index = 3, data = 4}
           3 raftpb.HardState {commit = 3}
           4 the CRC at a segment's start
           5 a snapshot {index = 1, term = 2}

Invariants:
  1. An entry with a repeated index replaces the earlier entry and all entries after it.
  2. A torn record at the very end was never acknowledged, so the WAL ends before it. Any other
     corruption raises CorruptionError.
  3. If the entry at a snapshot's index has another term than the snapshot, the entries after it
     were never committed and are discarded (Raft, section 7).
"""

import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.codec.messages import decode_fields
from kvnode.base.errors import CorruptionError
from kvnode.base.wire.protobuf_wire import MessageType, NamedFields

ENTRY_NORMAL = 0  # a request, or empty
ENTRY_CONF_CHANGE = 1  # a change of the members

_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")
_SECTOR_BYTES = 512
RECORD_METADATA = 1
RECORD_ENTRY = 2
RECORD_STATE = 3
RECORD_CRC = 4
RECORD_SNAPSHOT = 5
_RECORD = MessageType(type=1, crc=2, data=3)  # walpb.Record
_CONTENTS = {
    RECORD_METADATA: MessageType(node_id=1, cluster_id=2),  # etcdserverpb.Metadata
    RECORD_ENTRY: MessageType(type=1, term=2, index=3, data=4),  # raftpb.Entry
    RECORD_STATE: MessageType(commit=3),  # raftpb.HardState
    RECORD_SNAPSHOT: MessageType(index=1, term=2),  # walpb.Snapshot
}
"""The data of each type of record that we read."""
_NO_FIELDS = MessageType().read(())


def read_message(data: bytes, message_type: MessageType) -> NamedFields:
    """Decodes a message from one of etcd's files. Errors: CorruptionError."""
    return message_type.read(decode_fields(data, CorruptionError))


class Segment(NamedTuple):
    number: int
    first_index: int
    path: Path


class EtcdEntry(NamedTuple):
    """An entry of etcd's WAL. `type` is an ENTRY_* number."""

    position: int
    """Its index in the WAL."""
    term: int
    type: int
    data: bytes

    @classmethod
    def of(cls, fields: NamedFields) -> EtcdEntry:
        """Returns the entry in a record."""
        index, term, kind = map(fields.integer, ("index", "term", "type"))
        return cls(index, term, kind, fields.string("data"))


class Cursor(NamedTuple):
    """A position between two records of a segment, and the running CRC there (0 if unknown)."""

    offset: int = 0
    crc: int = 0


@dataclass
class EtcdLog:
    """The ids in a WAL's metadata, and its entries after some index."""

    member: int = 0
    cluster: int = 0
    entries: list[EtcdEntry] = field(default_factory=list)
    terms: dict[int, int] = field(default_factory=dict)
    """The last term read for each index that precedes `entries`."""

    def note_snapshot(self, index: int, term: int) -> None:
        """Applies invariant 3 for a snapshot whose index precedes `entries`."""
        if self.terms.get(index, term) != term:
            self.entries.clear()
        self.terms[index] = term

    @property
    def rank(self) -> tuple[int, int]:
        """The last (term, index), by which Raft decides whose log is more up to date."""
        return (self.entries[-1].term, self.entries[-1].position) if self.entries else (0, 0)


def list_segments(folder: Path) -> list[Segment]:
    """Lists all segments, oldest first. Errors: CorruptionError if there is none, OSError."""
    segments = sorted(
        Segment(number=int(match[1], 16), first_index=int(match[2], 16), path=path)
        for path in folder.iterdir()
        if (match := _NAME.fullmatch(path.name))
    )
    if not segments:
        raise CorruptionError("the folder contains no etcd WAL", str(folder))
    return segments


def segments_after(folder: Path, after: int) -> list[Segment]:
    """Lists the segments that may have entries after an index. Errors: CorruptionError, OSError."""
    listed = list_segments(folder)
    # Find the last segment that starts at or before `after`, whose term invariant 3 needs.
    start = max((i for i, segment in enumerate(listed) if segment.first_index <= after), default=0)
    segments = listed[start:]
    if any(later.number != earlier.number + 1 for earlier, later in pairwise(segments)):
        raise CorruptionError("a segment of the WAL is missing", str(folder))
    return segments


def read_log(
    folder: Path,
    after: int,
    received_term: int = 0,
    wanted: Callable[[EtcdEntry], bool] = lambda _: True,
) -> EtcdLog:
    """Reads the entries whose index is greater than `after`. Errors: CorruptionError, OSError.

    `received_term` is the term of a snapshot at `after` that the WAL may not mention yet, or 0.
    Entries that are not `wanted` are returned without their data.
    """
    segments = segments_after(folder, after)
    log = EtcdLog()
    crc = 0
    for segment in segments:
        is_last = segment is segments[-1]
        crc = _read_segment(log, segment.path, crc, after, is_last, wanted)
    if received_term:
        log.note_snapshot(after, received_term)
    return log


def _read_segment(
    log: EtcdLog, path: Path, crc: int, after: int, last: bool, wanted: Callable[[EtcdEntry], bool]
) -> int:
    """Adds a segment's records to `log` and returns the running CRC."""
    for kind, fields, cursor in read_records(path, Cursor(crc=crc), last):
        crc = cursor.crc
        if kind == RECORD_METADATA:
            log.member = fields.integer("node_id")
            log.cluster = fields.integer("cluster_id")
        elif kind == RECORD_SNAPSHOT:
            if fields.integer("index") <= after:
                log.note_snapshot(fields.integer("index"), fields.integer("term"))
        elif kind != RECORD_ENTRY:
            continue
        elif (index := fields.integer("index")) > after:
            place = index - after - 1
            if place > len(log.entries):
                raise CorruptionError(f"entries before {index} are missing", str(path))
            del log.entries[place:]
            entry = EtcdEntry.of(fields)
            log.entries.append(entry if wanted(entry) else entry._replace(data=b""))
        else:
            log.entries.clear()  # invariant 1 also holds for an entry that is already applied
            log.terms[index] = fields.integer("term")
    return crc


def read_records(
    path: Path, cursor: Cursor, last: bool
) -> Iterator[tuple[int, NamedFields, Cursor]]:
    """Yields the type and the contents of each record from `cursor` on, and the position after it.

    Only the `last` segment may end with a torn record. Errors: CorruptionError, OSError.
    """
    at, crc = cursor
    with path.open("rb") as file:
        file_bytes = os.fstat(file.fileno()).st_size
        file.seek(at)
        while at + 8 <= file_bytes and (head := int.from_bytes(file.read(8), "little")):
            size = head & ((1 << 56) - 1)
            is_padded = head >> 63
            padding = (head >> 56) & 7 if is_padded else 0
            end = at + 8 + size + padding
            if end > file_bytes:
                if last:
                    return
                raise CorruptionError("the record is truncated", str(path), at)
            padded = file.read(size + padding)
            try:
                kind, data, crc = _check_record(padded[:size], crc)
            except CorruptionError as error:
                if last and _is_torn(padded, at + 8):
                    return
                raise CorruptionError(str(error), str(path), at) from None
            at = end
            fields = read_message(data, _CONTENTS[kind]) if kind in _CONTENTS else _NO_FIELDS
            yield kind, fields, Cursor(at, crc)


def _check_record(record: bytes, crc: int) -> tuple[int, bytes, int]:
    """Returns a record's type and data, and the running CRC. Errors: CorruptionError."""
    fields = read_message(record, _RECORD)
    kind = fields.integer("type")
    stored_crc = fields.integer("crc")
    data = fields.string("data")
    if kind == RECORD_CRC:
        if crc and stored_crc != crc:
            raise CorruptionError("the segment does not follow the previous one")
    elif crc32c(data, crc) != stored_crc:
        raise CorruptionError("the record is corrupt")
    return kind, data, stored_crc


def _is_torn(record: bytes, offset: int) -> bool:
    """Returns whether a sector of the record at this offset never reached the disk.

    etcd allocates a segment in advance, so such a sector reads as zeros.
    """
    sectors = range(-(offset % _SECTOR_BYTES), len(record), _SECTOR_BYTES)
    chunks = (record[max(at, 0) : at + _SECTOR_BYTES] for at in sectors)
    return any(chunk and not any(chunk) for chunk in chunks)
