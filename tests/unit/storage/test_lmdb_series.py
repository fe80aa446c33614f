"""A file of LMDB's other release series is refused, and only a corrupt one is called corrupt."""

import random
from contextlib import closing, suppress
from pathlib import Path

import pytest

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.errors import ConfigError, CorruptionError
from kvnode.storage.layout import DATA, has_snapshot, refuse_other_format
from kvnode.storage.snapshot.file_format import SnapshotFooter, SnapshotID
from kvnode.storage.snapshot.receive import IncomingFolder
from kvnode.storage.store import open_database, open_for_write
from tests.support.faults.flipped_bits import flip
from tests.support.faults.lmdb_layout import PAGE_HEADER_BYTES
from tests.support.files.other_lmdb import OTHER, REFUSAL, empty_database

pytestmark = pytest.mark.full


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """The file of an intact database, whose state folder is `tmp_path`."""
    with closing(open_for_write(tmp_path)) as database:
        return database.folder / DATA


def test_neither_a_writer_nor_a_reader_opens_it(tmp_path: Path, data: Path) -> None:
    data.write_bytes(empty_database(OTHER))
    for open_it in (open_for_write, open_database):
        with pytest.raises(ConfigError, match=REFUSAL):
            open_it(tmp_path)


@pytest.mark.parametrize("name", ["CURRENT", "00000001/flushed"])
def test_a_corrupt_small_file_does_not_hide_it(tmp_path: Path, data: Path, name: str) -> None:
    data.write_bytes(empty_database(OTHER))
    flip(tmp_path / name, 0, 0)
    with pytest.raises(ConfigError, match=REFUSAL):
        refuse_other_format(str(tmp_path))


def test_a_corrupt_header_is_not_taken_for_the_other_series(tmp_path: Path, data: Path) -> None:
    intact, other = data.read_bytes(), empty_database(OTHER)
    page_bytes = len(other) // 2
    for content in (
        b"",
        other[:40],
        bytes(len(intact)),
        random.Random(1).randbytes(len(intact)),
        other[:page_bytes] + intact[page_bytes:],  # a misdirected write
        # One of these moves the magic number to where the other series has it.
        bytes(8) + intact,
        intact[8:] + bytes(8),
    ):
        data.write_bytes(content)
        refuse_other_format(str(tmp_path))
        with pytest.raises(CorruptionError):
            open_for_write(tmp_path)


def test_a_flipped_flag_of_the_file_is_harmless_or_corruption(tmp_path: Path, data: Path) -> None:
    """LMDB 1.0 has an error of its own for the flag that says that the file is encrypted."""
    flags_at = PAGE_HEADER_BYTES + 28
    for bit in range(8):
        flip(data, flags_at + 1, bit)
        with suppress(CorruptionError):
            open_database(tmp_path)[0].close()
        flip(data, flags_at + 1, bit)


def test_a_snapshot_is_refused_at_its_first_chunk(tmp_path: Path) -> None:
    with closing(IncomingFolder(tmp_path, 77, SnapshotID(60, 1, 5, size=1 << 20))) as folder:
        folder.open()
        with pytest.raises(ConfigError, match=f"the leader's database {REFUSAL}"):
            folder.write(0, empty_database(OTHER))


def test_the_advice_for_a_snapshot_is_to_replace_the_member(tmp_path: Path) -> None:
    """The leader's build alone would refuse the member's own database, and advise the reverse."""
    with closing(IncomingFolder(tmp_path, 77, SnapshotID(60, 1, 5, size=1 << 20))) as folder:
        folder.open()
        with pytest.raises(ConfigError, match=f"replace this member .* built with LMDB {OTHER}"):
            folder.write(0, empty_database(OTHER))


def test_a_snapshot_is_refused_even_if_its_first_chunk_has_passed(tmp_path: Path) -> None:
    database = empty_database(OTHER)
    file = database + SnapshotFooter(crc32c(database), 60, 1, 77, 5, len(database)).encode()
    with closing(IncomingFolder(tmp_path, 77, SnapshotID(60, 1, 5, len(file)))) as folder:
        folder.open()
        folder.write(0, file[:10])
        folder.write(10, file[10:])
        with pytest.raises(ConfigError, match=REFUSAL):
            folder.finish()
    assert not has_snapshot(tmp_path, 60, 1)
