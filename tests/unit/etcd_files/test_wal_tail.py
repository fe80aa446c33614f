"""Follows a WAL while it is written."""

from pathlib import Path

import pytest

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.errors import CorruptionError
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.etcd_files.wal_tail import READ_BYTES, LogGapError, WalTail
from tests.support.files.etcd_wals import commit_record as commit
from tests.support.files.etcd_wals import entry_record as entry
from tests.support.files.etcd_wals import log_of, write_segment

REPLACED = entry(1), entry(2), entry(3), commit(1), entry(2, 2), commit(2), entry(3, 2)


def snapshot(index: int, term: int) -> tuple[int, bytes]:
    return 5, encode_fields([(1, index), (2, term)])


def read(tail: WalTail, is_stopped: bool = False) -> list[tuple[int, int]]:
    return [(entry.position, entry.term) for entry in tail.read(is_stopped)]


@pytest.mark.parametrize("room", [0, 1024])
@pytest.mark.parametrize("after", [0, 1, 2])
def test_only_committed_entries_are_returned(tmp_path: Path, room: int, after: int) -> None:
    data = log_of(*REPLACED)
    path = write_segment(tmp_path, bytes(room))
    tail = WalTail(tmp_path, after)
    found = []
    with path.open("r+b", buffering=0) as file:
        for byte in data:
            file.write(bytes([byte]))
            found += read(tail)
    assert found == [(1, 1), (2, 2)][after:]
    assert [(entry.position, entry.term) for entry in tail.waiting] == [(3, 2)]


def test_a_restarted_etcd_replaces_a_torn_record(tmp_path: Path) -> None:
    write_segment(tmp_path, log_of(entry(1), entry(2, 1, b"x" * 2000))[:512] + bytes(4096))
    tail = WalTail(tmp_path, 0)
    assert read(tail, is_stopped=True) == []
    write_segment(tmp_path, log_of(entry(1), entry(2, 2), commit(2)))
    assert read(tail) == [(1, 1), (2, 2)]


def test_it_reads_in_parts_and_across_segments(tmp_path: Path) -> None:
    first = entry(1, 1, bytes(READ_BYTES)), entry(2), commit(1)
    crc = crc32c(b"".join(data for _, data in first))
    oldest = write_segment(tmp_path, log_of(*first))
    write_segment(tmp_path, log_of(entry(2, 2), commit(2), crc=crc), 1, 3)
    tail, late = WalTail(tmp_path, 0), WalTail(tmp_path, 0)
    reads = [(read(tail), tail.at_end) for _ in range(3)]
    assert reads == [([], False), ([(1, 1)], False), ([(2, 2)], True)]
    oldest.unlink()
    for purged in (late, WalTail(tmp_path, 0)):
        with pytest.raises(LogGapError, match="entry 1"):
            read(purged)


@pytest.mark.parametrize("record", [snapshot(2, 2), snapshot(9, 1), entry(4), commit(3)])
def test_skipped_entries_are_noticed(tmp_path: Path, record: tuple[int, bytes]) -> None:
    write_segment(tmp_path, log_of(entry(1), entry(2), record, commit(2)))
    with pytest.raises(LogGapError):
        read(WalTail(tmp_path, 0))


def test_the_members_own_snapshot_skips_nothing(tmp_path: Path) -> None:
    write_segment(tmp_path, log_of(entry(1), entry(2), snapshot(2, 1), commit(2)))
    assert read(WalTail(tmp_path, 0)) == [(1, 1), (2, 1)]


def test_corruption_is_not_the_end_of_a_stopped_wal(tmp_path: Path) -> None:
    write_segment(tmp_path, log_of(entry(1, 1, b"good"), commit(1)).replace(b"good", b"evil"))
    tail = WalTail(tmp_path, 0)
    assert read(tail) == []
    with pytest.raises(CorruptionError, match="the record is corrupt"):
        read(tail, is_stopped=True)
