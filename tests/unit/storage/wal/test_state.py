"""The bytes of segment heads and snapshot records, as the tables in state.py give them."""

import pytest

from kvnode._core.wal.wal_records import HEADER_BYTES, SEGMENT_HEAD, decode_header, segment_seed
from kvnode.base.errors import DecodeError
from kvnode.storage.wal.state import (
    LogState,
    Segment,
    SegmentHead,
    decode_head,
    decode_snapshot,
    encode_head,
    encode_snapshot,
)
from tests.support.in_memory.logs import make
from tests.support.in_memory.memory_disk import MemDisk

pytestmark = pytest.mark.full

STATE = LogState(2, 3, 4, 5, 6, b"voters", 9, 7, 8, "g")
HEAD = bytes.fromhex(
    "0100000000000000 0200000000000000 0300000000000000 0400000000000000"
    "0500000000000000 0600000000000000 0700000000000000 0800000000000000"
    "0900000000000000 0a00000000000000 0b00000000000000 0c000000 01000000"
    "06000000 01000000 766f74657273 67"
)
SNAPSHOT = bytes.fromhex("0a00000000000000 0900000000000000 06000000 01000000 766f74657273 67")


def test_golden_head() -> None:
    segment = Segment.in_folder("/wal", number=1, first=13, salt=12)
    assert segment.path == "/wal/0000000000000001-000000000000000d-0000000c.wal"
    assert segment.seed == segment_seed(1, 12)
    assert encode_head(segment, STATE, previous_end=10, segment_bytes=11) == HEAD
    assert decode_head(HEAD, 13, 14, 15) == SegmentHead(1, 12, 10, 15, 13, 14, STATE, 11)


def test_golden_snapshot() -> None:
    assert encode_snapshot(10, b"voters", 9, "g") == SNAPSHOT
    assert decode_snapshot(SNAPSHOT, 7, 8, LogState(2, 3, 4, 5)) == (STATE._replace(commit=7), 10)


def test_a_snapshot_may_have_no_configuration_and_no_generation() -> None:
    state, _ = decode_snapshot(encode_snapshot(7, b"", 0, ""), 7, 8, STATE)
    assert (state.configuration, state.generation) == (b"", "")


def test_a_new_wal_has_no_vote_no_commit_and_no_predecessor() -> None:
    disk = MemDisk()
    (segment,) = make(disk).segments
    data = bytes(disk.names[segment.path].data)
    header = decode_header(data, 0, segment.seed)
    assert (header.kind, header.durable_offset) == (SEGMENT_HEAD, 0)
    body = data[HEADER_BYTES:][: header.length]
    head = decode_head(body, header.log_index, header.term, header.prev_crc)
    state = LogState(0xC1, 0xA1, 0, 0, 0, b"", 0, 0, 0, "")
    assert head == SegmentHead(1, segment.salt, 0, 0, 1, 0, state, len(data))


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (HEAD[:103], "too short"),
        (HEAD[:-1], "length does not match"),
        (HEAD + b"g", "length does not match"),
        (HEAD[:92] + b"\0" + HEAD[93:], "has version 0"),
        (HEAD[:92] + b"\2" + HEAD[93:], "has version 2"),
    ],
    ids=["short", "one byte less", "one byte more", "older", "newer"],
)
def test_a_malformed_head_is_refused(data: bytes, reason: str) -> None:
    with pytest.raises(DecodeError, match=reason):
        decode_head(data, 1, 0, 0)
