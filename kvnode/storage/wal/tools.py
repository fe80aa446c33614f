"""The implementation of `kvnode wal dump` and `kvnode wal verify`.

_core/wal/wal_records.pyx describes the fields that a dump shows.

Both only read. Run them on a copy, or on the folder of a stopped node.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, TextIO

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.wal import wal_records
from kvnode._core.wal.wal_records import CLOSED, HEADER_BYTES, KIND_NAMES, REASONS, decode_header
from kvnode.base.errors import CorruptionError, DecodeError, text_with_remedy
from kvnode.base.text.sizes import format_size
from kvnode.storage.wal.disk import Disk
from kvnode.storage.wal.recover import (
    LogScan,
    close_segments,
    list_segments,
    read_segment,
    scan_log,
)
from kvnode.storage.wal.state import LogState, Segment, decode_head, decode_snapshot

PREVIEW_BYTES = 16


@dataclass(slots=True)
class LogReport:
    """The result of `verify`: the scan of an intact WAL, without open files, or the error."""

    result: LogScan | CorruptionError

    @property
    def ok(self) -> bool:
        return isinstance(self.result, LogScan)

    def text(self) -> str:
        """Return a summary for the user."""
        if isinstance(self.result, CorruptionError):
            return f"corrupt: {text_with_remedy(self.result)}"
        scan = self.result
        tail = "torn (the next start removes it)" if scan.torn else "intact"
        return (
            f"intact: {len(scan.segments)} segments, {scan.records} records, "
            f"{format_size(scan.bytes)}, "
            f"entries {scan.table.first} to {scan.table.last}, tail {tail}, "
            f"{'all fsynced' if scan.reason == CLOSED else 'not closed by a sync mark'}"
        )


def verify(disk: Disk, path: str, known_durable_index: int = 0) -> LogReport:
    """Check every record and every rule of recover.py. Corruption is reported, not raised.

    `known_durable_index` is the index up to which the database has applied the WAL. The WAL must
    reach it, and must not begin later than the entry after it.
    """
    try:
        scan = scan_log(disk, path, known_durable_index)
    except CorruptionError as error:
        return LogReport(error)
    scan.close(disk)
    return LogReport(scan)


def dump(
    disk: Disk, path: str, out: TextIO, as_json: bool = False, known_durable_index: int = 0
) -> int:
    """Write one line per record, including corrupt ones. Return the number of corrupt parts.

    The output for a segment ends at a sync mark, at zeros, or at a corrupt header.
    `known_durable_index` is as for `verify`.
    """
    corrupted = 0
    # A torn write can also leave a whole header with half of its data. Only the rules of recovery
    # can tell that from corruption of a durable record.
    is_intact = verify(disk, path, known_durable_index).ok
    segments = list_segments(disk, path)
    for segment in segments:
        segment.handle = disk.open(segment.path, write=False)
        try:
            last = segment is segments[-1]
            for record in records(disk, segment):
                is_tail = last and (is_intact or record["kind"] == "end")
                if "damage" in record and not is_tail:
                    corrupted += 1
                out.write((json.dumps(record) if as_json else _line(record)) + "\n")
        finally:
            close_segments(disk, [segment])
    # Some corruption is not visible in any record, such as a missing segment.
    return corrupted if is_intact else max(corrupted, 1)


def records(disk: Disk, segment: Segment) -> Iterator[dict[str, Any]]:
    """Yield the records of an open segment. The last is a sync mark, or an "end" with a reason."""
    data = read_segment(disk, segment)
    offset = 0
    last_crc = None
    while True:
        # Checksums start from the segment's seed, so the old records in a reused file are invalid.
        header = decode_header(data, offset, segment.seed)
        where = {"segment": segment.number, "offset": offset}
        if header is None:
            if any(data[offset : offset + HEADER_BYTES]):
                yield {**where, "kind": "end", "damage": REASONS[0]}  # "no record header"
            else:
                yield {**where, "kind": "end"}
            return
        crc, previous, data_crc, length, kind, entry_type, index, term, durable = header
        record: dict[str, Any] = {
            **where,
            "kind": KIND_NAMES.get(kind, f"kind {kind}"),
            "index": index,
            "term": term,
            "length": length,
            "durable_offset": durable,  # how far the segment was fsynced when this was encoded
        }
        if last_crc is not None and previous != last_crc:
            yield {**record, "kind": "end", "damage": "does not follow the previous record"}
            return
        size = wal_records.record_bytes(length)
        body = data[offset + HEADER_BYTES : offset + size]
        if len(body) != size - HEADER_BYTES or crc32c(body) != data_crc:
            record["damage"] = "data corrupt or incomplete"
        else:
            record.update(_detail(kind, entry_type, index, term, previous, bytes(body[:length])))
        yield record
        if kind == wal_records.MARK:
            return
        offset += size
        last_crc = crc


def _detail(
    kind: int, entry_type: int, index: int, term: int, previous_crc: int, body: bytes
) -> dict[str, Any]:
    """Decode a record's data for display."""
    try:
        if kind == wal_records.ENTRY:
            return {"type": entry_type, "data": body[:PREVIEW_BYTES].hex()}
        if kind == wal_records.HARD_STATE:
            return {"vote": wal_records.decode_vote(body), "commit": index}
        if kind == wal_records.CONFIGURATION:
            return {"configuration": body.hex()}
        if kind == wal_records.SEGMENT_HEAD:
            state = decode_head(body, index, term, previous_crc).state
            return {"state": {**state._asdict(), "configuration": state.configuration.hex()}}
        if kind == wal_records.SNAPSHOT:
            state, last = decode_snapshot(body, index, term, LogState(cluster_id=0, member_id=0))
            # The WAL's last index after this record, and the name of the received database.
            return {"last": last, "generation": state.generation}
    except DecodeError as error:
        return {"damage": str(error)}
    return {}


def _line(record: dict[str, Any]) -> str:
    head = f"{record.pop('segment'):>4} {record.pop('offset'):>10} {record.pop('kind'):<13}"
    return head + "".join(f" {name}={value}" for name, value in record.items() if name != "state")
