"""Opens a real generation after a shutdown, a crash, a restart of the writer, or corruption."""

import os
import random
import shutil
import stat
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import StoreError
from kvnode.base.errors import ConfigError, CorruptionError, NewerFormatError
from kvnode.base.trees import TREE_KEYS
from kvnode.storage import store as env_store
from kvnode.storage.disk.files import InUseError
from kvnode.storage.flush_position import FlushPosition, read_flushed
from kvnode.storage.flusher import FlushPolicy
from kvnode.storage.layout import current_generation
from kvnode.storage.memtable_registry import MemtableRegistry
from kvnode.storage.store import open_database, open_for_write
from tests.fuzz import fuzz_flushed
from tests.support.files.store_reader import Reader
from tests.support.files.writable_database import applied, apply, content

QUIET = {"policy": FlushPolicy(3600.0)}


def test_first_start_creates_a_complete_generation(tmp_path: Path) -> None:
    root = tmp_path / "state"
    database = open_for_write(root)
    assert (database.generation, database.flusher.index, read_flushed(database.folder).index) == (
        1,
        0,
        0,
    )
    modes = {
        path.name: stat.S_IMODE(path.stat().st_mode)
        for path in [root, database.folder, *database.folder.iterdir(), *root.iterdir()]
    }
    assert {name for name, mode in modes.items() if mode & 0o077} == set()
    database.close()


def test_after_a_crash_the_state_is_that_of_the_last_flush(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    for index in range(1, 21):
        apply(database, index)
    database.flusher.flush_now()
    expected = content(database.store)
    for index in range(21, 41):
        apply(database, index)
    after = content(database.store)
    database.close()
    again = open_for_write(tmp_path)
    assert again.flusher.index == 20 == applied(again)
    assert content(again.store) == expected
    for index in range(21, 41):
        apply(again, index)
    assert content(again.store) == after
    again.close()


def test_a_clean_stop_keeps_everything(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    for index in range(1, 6):
        apply(database, index)
    expected = content(database.store)
    database.close_clean()
    again = open_for_write(tmp_path)
    assert again.flusher.index == 5 and content(again.store) == expected
    again.close()


def test_a_new_writer_takes_over_the_tables_and_flushes_them(tmp_path: Path) -> None:
    registry = MemtableRegistry()
    database = open_for_write(tmp_path, registry=registry)
    with Reader(tmp_path):
        for index in (1, 2):
            apply(database, index)
            expected = content(database.store)
            database.close()
            database = open_for_write(tmp_path, registry=registry)
            assert database.flusher.index == 0 and content(database.store) == expected
    assert database.flusher.must_wait(), "a fourth table must never be needed"
    database.flusher.flush_now()
    assert database.flusher.index == 2 and content(database.store.base) == expected
    database.close()


def test_a_new_writer_sees_a_commit_in_which_the_last_one_died(tmp_path: Path) -> None:
    """LMDB writes the meta page, and then tells readers through its lock file. The child undoes
    the second step, and dies with the write lock."""
    registry = MemtableRegistry()
    open_for_write(tmp_path, registry=registry).close()
    with Reader(tmp_path):  # like a gateway, it keeps the lock file from being reset
        if (pid := os.fork()) == 0:
            try:
                database = open_for_write(tmp_path, registry=registry)
                with (database.folder / "lock.mdb").open("r+b", buffering=0) as lock_file:
                    txn = database.store.base.begin_write()
                    txn.put(TREE_KEYS, b"key", b"value")
                    before = lock_file.read()
                    txn.commit()
                    txn = database.store.base.begin_write()
                    os.pwrite(lock_file.fileno(), before, 0)
                    os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(pid, 0)[1] == 0
        database = open_for_write(tmp_path, registry=registry)
        assert content(database.store)[-1] == [(b"key", b"value")]
        database.close()


def test_freeing_a_closed_store_does_not_allow_a_second_open(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, 1 << 20)
    store.close()
    store = LmdbStore(tmp_path, 1 << 20)  # frees the closed one
    with pytest.raises(StoreError, match="open already"):
        LmdbStore(tmp_path, 1 << 20)
    store.close()


def test_a_second_writer_and_a_start_under_readers_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(env_store, "LOCK_WAIT_SECONDS", 0.0)
    database = open_for_write(tmp_path)
    with pytest.raises(InUseError, match="a node is running"):
        open_for_write(tmp_path)
    with pytest.raises(StoreError, match="open already"):
        open_database(tmp_path)
    reader = Reader(tmp_path)
    database.close()
    with pytest.raises(InUseError, match=r"use\.lock"):
        open_for_write(tmp_path)
    reader.close()
    open_for_write(tmp_path).close()


def test_interrupted_first_start_is_redone(tmp_path: Path) -> None:
    (tmp_path / "00000001").mkdir()
    (tmp_path / "00000001" / "data.mdb").write_bytes(b"half")
    database = open_for_write(tmp_path)
    assert current_generation(tmp_path) == 1 and database.flusher.index == 0
    database.close()


def test_a_missing_current_file_is_restored_but_never_guessed(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    apply(database, 1)
    database.close_clean()
    (tmp_path / "CURRENT").unlink()
    database = open_for_write(tmp_path)
    assert database.flusher.index == 1
    database.close()
    shutil.copytree(database.folder, tmp_path / "00000002")
    (tmp_path / "CURRENT").unlink()
    with pytest.raises(CorruptionError, match="CURRENT is missing"):
        open_for_write(tmp_path)


@pytest.mark.parametrize("has_another", [False, True])
def test_a_database_that_lost_its_small_files_is_kept(tmp_path: Path, has_another: bool) -> None:
    database = open_for_write(tmp_path)
    if has_another:
        env_store.create_generation(tmp_path, 2, 1 << 20)
    apply(database, 1)
    database.close_clean()
    before = (database.folder / "data.mdb").read_bytes()
    (tmp_path / "CURRENT").unlink()
    (database.folder / "flushed").unlink()
    with pytest.raises(CorruptionError, match="generation 1 has no file flushed"):
        open_for_write(tmp_path)
    assert (database.folder / "data.mdb").read_bytes() == before


def test_truncated_map_is_refused(tmp_path: Path) -> None:
    database = open_for_write(tmp_path, **QUIET)
    for index in range(1, 20):
        apply(database, index)
    database.flusher.flush_now()
    folder = database.folder
    database.close()
    os.truncate(folder / "data.mdb", 4096 * 3)
    with pytest.raises(CorruptionError, match="shorter than at its last flush"):
        open_for_write(tmp_path)


def test_a_database_that_has_lost_a_flush_is_refused(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    path = database.folder / "data.mdb"
    before = path.read_bytes()
    apply(database, 1)
    database.close_clean()
    with path.open("r+b") as file:
        file.write(before)
    with pytest.raises(CorruptionError, match="at index 0, but 1 was flushed"):
        open_for_write(tmp_path)


@pytest.mark.parametrize("place", [0, 8, 12, 20, 28, -1])
def test_a_corrupt_position_is_refused(tmp_path: Path, place: int) -> None:
    database = open_for_write(tmp_path)
    path = database.folder / "flushed"
    database.close()
    data = bytearray(path.read_bytes())
    data[place] ^= 1
    path.write_bytes(data)
    with pytest.raises(CorruptionError, match="the position of the last flush is corrupt"):
        open_for_write(tmp_path)


def test_other_storage_formats_are_refused(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    path = database.folder / "flushed"
    database.close()
    newer = b"KVNFLUSH\x06\0\0\0 and anything"
    path.write_bytes(newer + crc32c(newer).to_bytes(4, "little"))
    with pytest.raises(NewerFormatError, match="has format 6, this kvnode reads formats up to 5"):
        open_for_write(tmp_path)
    older = b"KVNFLUSH\x03\0\0\0" + bytes(24)
    path.write_bytes(older + crc32c(older).to_bytes(4, "little"))
    with pytest.raises(ConfigError, match="has format 3, this kvnode reads only format 5"):
        open_for_write(tmp_path)


@pytest.mark.full
def test_a_database_that_cannot_be_removed_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_for_write(tmp_path).close()
    old = tmp_path / "00000002"
    old.mkdir()
    with monkeypatch.context() as patch:
        patch.setattr("kvnode.base.system.repeats.monotonic_us", lambda: 0)
        patch.setattr("os.rmdir", Mock(side_effect=PermissionError))
        for _ in range(2):
            open_for_write(tmp_path).close()
    (line,) = caplog.messages
    assert f"can't remove {old}" in line


def test_flushed_file_golden() -> None:
    saved = FlushPosition(300, 2, 65536)
    assert saved.encode()[:-4] == bytes.fromhex(
        "4b564e464c555348 05000000 2c01000000000000 0200000000000000 0000010000000000"
    )
    assert FlushPosition.decode(saved.encode()) == saved


def test_mutated_flushed_files() -> None:
    whole = FlushPosition(300, 2, 65536).encode()
    rng = random.Random(11)
    for _ in range(2000):
        data = bytearray(whole)
        for _ in range(rng.randrange(1, 4)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        if rng.random() < 0.3:
            del data[rng.randrange(len(data)) :]
        if rng.random() < 0.5 and len(data) > 4:
            data[-4:] = crc32c(bytes(data[:-4])).to_bytes(4, "little")
        fuzz_flushed.fuzz(bytes(data))
