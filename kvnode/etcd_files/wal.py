"""Reads the log of a stopped etcd member, without modifying it.

Caller: etcd_files/data_directory. The folder has segments `<number>-<first index>.wal`, both in 16
hexadecimal digits. A segment is a sequence of records, numbers little-endian:

    0  u64  length of the record; if the highest bit is set, bits 56 to 58 are its padding
    8  walpb.Record: type = 1, crc = 2 (CRC-32C over the data of all records so far), data = 3;
       then the padding, which makes it a multiple of 8

    types: 1 metadata {node = 1, cluster = 2}
           2 raftpb.Entry {type = 1, term = 2, index = 3, data = 4}
           4 the CRC at a segment's start
           5 a snapshot {index = 1, term = 2}; type 3 is not needed here

Invariants:
  1. An entry with a repeated index replaces the earlier entry and all entries after it.
  2. A torn record at the very end was never acknowledged, so the log ends before it. Any other
     damage raises CorruptionError.
  3. If the entry at a snapshot's index has another term than the snapshot, the entries after it
     were never committed and are discarded (Raft, section 7).
"""

from __future__ import annotations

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
_METADATA = 1
_ENTRY = 2
_CRC = 4
_SNAPSHOT = 5
_RECORD = MessageType(type=1, crc=2, data=3)  # walpb.Record
_CONTENTS = {
    _METADATA: MessageType(node_id=1, cluster_id=2),  # etcdserverpb.Metadata
    _ENTRY: MessageType(type=1, term=2, index=3, data=4),  # raftpb.Entry
    _SNAPSHOT: MessageType(index=1, term=2),  # walpb.Snapshot
}
"""The data of each type of record that we read."""


def read_message(data: bytes, message_type: MessageType) -> NamedFields:
    """Decodes a message from one of etcd's files. Errors: CorruptionError."""
    return message_type.read(decode_fields(data, CorruptionError))


class _Segment(NamedTuple):
    number: int
    first_index: int
    path: Path


class EtcdEntry(NamedTuple):
    """An entry of etcd's log. `type` is an ENTRY_* number."""

    position: int
    """Its index in the log."""
    term: int
    type: int
    data: bytes


@dataclass
class EtcdLog:
    """The ids in a log's metadata, and its entries after some index."""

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


def read_log(
    folder: Path,
    after: int,
    received_term: int = 0,
    wanted: Callable[[EtcdEntry], bool] = lambda _: True,
) -> EtcdLog:
    """Reads the entries whose index is greater than `after`. Errors: CorruptionError, OSError.

    `received_term` is the term of a snapshot at `after` that the log may not mention yet, or 0.
    Entries that are not `wanted` are returned without their data.
    """
    found = sorted(
        _Segment(number=int(match[1], 16), first_index=int(match[2], 16), path=path)
        for path in folder.iterdir()
        if (match := _NAME.fullmatch(path.name))
    )
    if not found:
        raise CorruptionError("the folder contains no etcd log", str(folder))
    # Find the last segment that starts at or before `after`, whose term invariant 3 needs.
    start = max((i for i, segment in enumerate(found) if segment.first_index <= after), default=0)
    segments = found[start:]
    if any(later.number != earlier.number + 1 for earlier, later in pairwise(segments)):
        raise CorruptionError("a segment of the log is missing", str(folder))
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
    for kind, data, stored_crc in _records(path, crc, last):
        crc = stored_crc
        if kind not in _CONTENTS:
            continue
        fields = read_message(data, _CONTENTS[kind])
        if kind == _METADATA:
            log.member = fields.integer("node_id")
            log.cluster = fields.integer("cluster_id")
        elif kind == _SNAPSHOT:
            if fields.integer("index") <= after:
                log.note_snapshot(fields.integer("index"), fields.integer("term"))
        elif (index := fields.integer("index")) > after:
            place = index - after - 1
            if place > len(log.entries):
                raise CorruptionError(f"entries before {index} are missing", str(path))
            del log.entries[place:]
            entry = EtcdEntry(
                index, fields.integer("term"), fields.integer("type"), fields.string("data")
            )
            log.entries.append(entry if wanted(entry) else entry._replace(data=b""))
        else:
            log.entries.clear()  # invariant 1 also holds for an entry that is already applied
            log.terms[index] = fields.integer("term")
    return crc


def _records(path: Path, crc: int, last: bool) -> Iterator[tuple[int, bytes, int]]:
    """Yields (type, data, running CRC) for each record."""
    content = path.read_bytes()
    at = 0
    while at + 8 <= len(content):
        head = int.from_bytes(content[at : at + 8], "little")
        if not head:
            return
        size = head & ((1 << 56) - 1)
        is_padded = head >> 63
        padding = (head >> 56) & 7 if is_padded else 0
        end = at + 8 + size
        record = content[at + 8 : end]
        try:
            if end + padding > len(content):
                raise CorruptionError("the record is truncated", str(path), at)
            fields = read_message(record, _RECORD)
            kind = fields.integer("type")
            stored_crc = fields.integer("crc")
            data = fields.string("data")
            if kind == _CRC:
                if crc and stored_crc != crc:
                    raise CorruptionError("the segment does not follow the previous one", str(path))
                crc = stored_crc
            else:
                crc = crc32c(data, crc)
                if crc != stored_crc:
                    raise CorruptionError("the record is damaged", str(path), at)
        except CorruptionError:
            if last and _is_torn(content, at + 8, end + padding):
                return
            raise
        yield kind, data, crc
        at = end + padding


def _is_torn(content: bytes, start: int, end: int) -> bool:
    """Returns whether a sector of the record never reached the disk."""
    sectors = range(start - start % _SECTOR_BYTES, end, _SECTOR_BYTES)
    chunks = (content[max(at, start) : min(at + _SECTOR_BYTES, end)] for at in sectors)
    return end > len(content) or any(chunk and not any(chunk) for chunk in chunks)
