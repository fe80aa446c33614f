"""Tests opening a real generation: after a stop, a crash, a restart of the writer, or damage."""

from __future__ import annotations

import os
import random
import shutil
import stat
from pathlib import Path

import pytest

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import TREE_KEYS, StoreError
from kvnode.base.errors import ConfigError, CorruptionError, NewerFormatError
from kvnode.storage import store as env_store
from kvnode.storage.disk.files import InUseError
from kvnode.storage.flushed import Flushed, read_flushed
from kvnode.storage.flusher import Policy
from kvnode.storage.layout import current_generation
from kvnode.storage.store import open_database, open_for_write
from kvnode.storage.table_registry import TableRegistry
from tests.fuzz import fuzz_flushed
from tests.support.files.opened import applied, apply, content
from tests.support.files.store_reader import Reader

QUIET = {"policy": Policy(3600.0)}


def test_first_start_creates_a_complete_generation(tmp_path: Path) -> None:
    root = tmp_path / "state"
    opened = open_for_write(root)
    assert (opened.generation, opened.flusher.index, read_flushed(opened.folder).index) == (1, 0, 0)
    modes = {
        path.name: stat.S_IMODE(path.stat().st_mode)
        for path in [root, opened.folder, *opened.folder.iterdir(), *root.iterdir()]
    }
    assert {name for name, mode in modes.items() if mode & 0o077} == set()
    opened.close()


def test_after_a_crash_the_state_is_that_of_the_last_flush(tmp_path: Path) -> None:
    opened = open_for_write(tmp_path)
    for index in range(1, 21):
        apply(opened, index)
    opened.flusher.flush_now()
    expected = content(opened.store)
    for index in range(21, 41):
        apply(opened, index)
    after = content(opened.store)
    opened.close()
    again = open_for_write(tmp_path)
    assert again.flusher.index == 20 == applied(again)
    assert content(again.store) == expected
    for index in range(21, 41):
        apply(again, index)
    assert content(again.store) == after
    again.close()


def test_a_clean_stop_keeps_everything(tmp_path: Path) -> None:
    opened = open_for_write(tmp_path)
    for index in range(1, 6):
        apply(opened, index)
    expected = content(opened.store)
    opened.close_clean()
    again = open_for_write(tmp_path)
    assert again.flusher.index == 5 and content(again.store) == expected
    again.close()


def test_a_new_writer_takes_over_the_tables_and_flushes_them(tmp_path: Path) -> None:
    registry = TableRegistry()
    opened = open_for_write(tmp_path, registry=registry)
    with Reader(tmp_path):
        for index in (1, 2):
            apply(opened, index)
            expected = content(opened.store)
            opened.close()
            opened = open_for_write(tmp_path, registry=registry)
            assert opened.flusher.index == 0 and content(opened.store) == expected
    assert opened.flusher.must_wait(), "a fourth table must never be needed"
    opened.flusher.flush_now()
    assert opened.flusher.index == 2 and content(opened.store.base) == expected
    opened.close()


def test_a_new_writer_sees_a_commit_in_which_the_last_one_died(tmp_path: Path) -> None:
    """LMDB writes the meta page, and then tells readers through its lock file. The child undoes
    the second step, and dies with the write lock."""
    registry = TableRegistry()
    open_for_write(tmp_path, registry=registry).close()
    with Reader(tmp_path):  # like a gateway, it keeps the lock file from being reset
        if (pid := os.fork()) == 0:
            try:
                opened = open_for_write(tmp_path, registry=registry)
                with (opened.folder / "lock.mdb").open("r+b", buffering=0) as lock_file:
                    txn = opened.store.base.begin_write()
                    txn.put(TREE_KEYS, b"key", b"value")
                    before = lock_file.read()
                    txn.commit()
                    txn = opened.store.base.begin_write()
                    os.pwrite(lock_file.fileno(), before, 0)
                    os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(pid, 0)[1] == 0
        opened = open_for_write(tmp_path, registry=registry)
        assert content(opened.store)[-1] == [(b"key", b"value")]
        opened.close()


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
    opened = open_for_write(tmp_path)
    with pytest.raises(InUseError, match="a node is running"):
        open_for_write(tmp_path)
    with pytest.raises(StoreError, match="open already"):
        open_database(tmp_path)
    reader = Reader(tmp_path)
    opened.close()
    with pytest.raises(InUseError, match=r"use\.lock"):
        open_for_write(tmp_path)
    reader.close()
    open_for_write(tmp_path).close()


def test_interrupted_first_start_is_redone(tmp_path: Path) -> None:
    (tmp_path / "00000001").mkdir()
    (tmp_path / "00000001" / "data.mdb").write_bytes(b"half")
    opened = open_for_write(tmp_path)
    assert current_generation(tmp_path) == 1 and opened.flusher.index == 0
    opened.close()


def test_a_missing_current_file_is_restored_but_never_guessed(tmp_path: Path) -> None:
    opened = open_for_write(tmp_path)
    apply(opened, 1)
    opened.close_clean()
    (tmp_path / "CURRENT").unlink()
    opened = open_for_write(tmp_path)
    assert opened.flusher.index == 1
    opened.close()
    shutil.copytree(opened.folder, tmp_path / "00000002")
    (tmp_path / "CURRENT").unlink()
    with pytest.raises(CorruptionError, match="CURRENT is missing"):
        open_for_write(tmp_path)


@pytest.mark.parametrize("has_another", [False, True])
def test_a_database_that_lost_its_small_files_is_kept(tmp_path: Path, has_another: bool) -> None:
    opened = open_for_write(tmp_path)
    if has_another:
        env_store.create_generation(tmp_path, 2, 1 << 20)
    apply(opened, 1)
    opened.close_clean()
    before = (opened.folder / "data.mdb").read_bytes()
    (tmp_path / "CURRENT").unlink()
    (opened.folder / "flushed").unlink()
    with pytest.raises(CorruptionError, match="generation 1 has no file flushed"):
        open_for_write(tmp_path)
    assert (opened.folder / "data.mdb").read_bytes() == before


def test_truncated_map_is_refused(tmp_path: Path) -> None:
    opened = open_for_write(tmp_path, **QUIET)
    for index in range(1, 20):
        apply(opened, index)
    opened.flusher.flush_now()
    folder = opened.folder
    opened.close()
    os.truncate(folder / "data.mdb", 4096 * 3)
    with pytest.raises(CorruptionError, match="shorter than at its last flush"):
        open_for_write(tmp_path)


def test_a_database_that_has_lost_a_flush_is_refused(tmp_path: Path) -> None:
    opened = open_for_write(tmp_path)
    path = opened.folder / "data.mdb"
    before = path.read_bytes()
    apply(opened, 1)
    opened.close_clean()
    with path.open("r+b") as file:
        file.write(before)
    with pytest.raises(CorruptionError, match="at index 0, but 1 was flushed"):
        open_for_write(tmp_path)


@pytest.mark.parametrize("place", [0, 8, 12, 20, 28, -1])
def test_a_damaged_position_is_refused(tmp_path: Path, place: int) -> None:
    opened = open_for_write(tmp_path)
    path = opened.folder / "flushed"
    opened.close()
    data = bytearray(path.read_bytes())
    data[place] ^= 1
    path.write_bytes(data)
    with pytest.raises(CorruptionError):
        open_for_write(tmp_path)


def test_other_storage_formats_are_refused(tmp_path: Path) -> None:
    opened = open_for_write(tmp_path)
    path = opened.folder / "flushed"
    opened.close()
    newer = b"KVNFLUSH\x06\0\0\0 and anything"
    path.write_bytes(newer + crc32c(newer).to_bytes(4, "little"))
    with pytest.raises(NewerFormatError, match="has format 6, this kvnode reads formats up to 5"):
        open_for_write(tmp_path)
    older = b"KVNFLUSH\x03\0\0\0" + bytes(24)
    path.write_bytes(older + crc32c(older).to_bytes(4, "little"))
    with pytest.raises(ConfigError, match="has format 3, this kvnode reads only format 5"):
        open_for_write(tmp_path)


def test_flushed_file_golden() -> None:
    saved = Flushed(300, 2, 65536)
    assert saved.encode()[:-4] == bytes.fromhex(
        "4b564e464c555348 05000000 2c01000000000000 0200000000000000 0000010000000000"
    )
    assert Flushed.decode(saved.encode()) == saved


def test_mutated_flushed_files() -> None:
    whole = Flushed(300, 2, 65536).encode()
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
