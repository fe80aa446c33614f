"""A small file can't make a reader take much memory or time."""

import hashlib
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from pyrage import x25519

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.change_reader import ChangeReader
from kvnode.backup.files.changes import ChangeFile, write_changes
from kvnode.backup.files.compressed_files import FREE_BYTES, CompressedFiles, zstd
from kvnode.backup.files.encryption import AgeKeys
from kvnode.backup.files.storage import Folder
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.limits import MIB
from tests.support.files.handmade_archives import TIMELINE, MemoryStorage, add_changes, events_at

FILE = ChangeFile(TIMELINE, 1, 3, 1, 1, 0)


@contextmanager
def little_memory() -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < 8 * MIB
    finally:
        tracemalloc.stop()


@pytest.fixture
def keys(tmp_path: Path) -> AgeKeys:
    identity = x25519.Identity.generate()
    (tmp_path / "key").write_text(str(identity))
    return AgeKeys([str(identity.to_public())], [str(tmp_path / "key")])


@pytest.mark.parametrize("extension", [".zst", ".zst.age"])
def test_a_bomb_is_refused_early(tmp_path: Path, keys: AgeKeys, extension: str) -> None:
    stored = zstd.compress(bytes(64 * MIB))
    if extension.endswith(".age"):
        stored = keys.encrypt(stored)
    name = f"a-{hashlib.sha256(stored).hexdigest()}{extension}"
    (tmp_path / name).write_bytes(stored)
    with little_memory(), pytest.raises(CorruptionError, match="too large"):
        CompressedFiles(Folder(str(tmp_path)), keys).read(name, 1 << 31)


@pytest.mark.parametrize(
    "corruption",
    [b"\0", b"\x5a\0", b"\x5a\xff\xff\xff\xff\x07", b"\x22\xff\xff\xff\x07", b"\xff"],
    ids=["zeros", "empty events", "a huge event", "an unknown field", "an endless tag"],
)
def test_reading_stops_at_the_first_corruption(corruption: bytes) -> None:
    archive = Archive(MemoryStorage())
    file = write_changes(
        archive, FILE, events_at(1, [1]) + corruption * (16 * MIB // len(corruption)), {}
    )
    with little_memory(), pytest.raises(CorruptionError, match="malformed"):
        list(ChangeReader(archive, TIMELINE, [file]).read(1, 3))


def test_verify_holds_no_whole_file() -> None:
    archive = Archive(MemoryStorage())
    files = [add_changes(archive, first, [1] * 160, value=bytes(100_000)) for first in (1, 9)]
    other = add_changes(archive, 160, [1])
    with little_memory():
        assert ChangeReader(archive, TIMELINE, files).verify(1, 168)
        with pytest.raises(CorruptionError, match="disagree about the revisions 160 to 160"):
            ChangeReader(archive, TIMELINE, [*files, other]).verify(1, 168)


@pytest.mark.parametrize("piece_bytes", [100, 101, 102, 103, 400])
def test_a_piece_may_end_anywhere(piece_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.backup.files.compressed_files.PIECE_BYTES", piece_bytes)
    archive, leases = Archive(MemoryStorage()), {id: id * 10 for id in range(1, 40)}
    events = events_at(1, [1] * 3, bytes(200))
    whole, cut = (write_changes(archive, FILE, data, leases) for data in (events, events[:-1]))
    (changes,) = ChangeReader(archive, TIMELINE, [whole]).read(1, 3)
    assert changes.data.endswith(events) and changes.leases == leases
    with pytest.raises(CorruptionError, match="malformed"):
        ChangeReader(archive, TIMELINE, [cut]).verify(1, 3)


@pytest.mark.parametrize("size", [0, FREE_BYTES, FREE_BYTES + 5555, 16 * MIB + 1])
def test_whatever_is_written_can_be_read(tmp_path: Path, keys: AgeKeys, size: int) -> None:
    files, data = CompressedFiles(Folder(str(tmp_path)), keys), bytes(size)
    name = files.write("a", data)
    assert files.read(name, size) == data
    assert zstd.decompress(keys.decrypt(files.storage.read(name), name)) == data


def test_the_list_of_recipients_is_bounded(keys: AgeKeys) -> None:
    version, *stanza, rest = keys.encrypt(b"").split(b"\n", 3)
    with pytest.raises(CorruptionError, match="header"):
        keys.decrypt(b"\n".join([version, *stanza * 1000, rest]), "a")
    with pytest.raises(CallerError, match="too many"):
        AgeKeys([str(x25519.Identity.generate().to_public())] * 400)
