"""Tests building a generation: copying during writes, catching up, switching, interruptions."""

import select
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from kvnode.base.errors import DiskError
from kvnode.base.trees import TREE_KEYS
from kvnode.storage.disk import disk_space
from kvnode.storage.disk.files import DiskFullError, lock_file
from kvnode.storage.generation import GenerationBuilder
from kvnode.storage.layout import CURRENT, USE_LOCK, current_generation, generations, set_current
from kvnode.storage.store import open_database, open_for_write
from tests.support.files.copiers import copiers
from tests.support.files.generations import delete, make_immutable
from tests.support.files.store_reader import Reader
from tests.support.files.writable_database import apply, content
from tests.support.waiting import wait_until


def catch_up(builder: GenerationBuilder, to: int) -> None:
    """Simulates log replay. The data that apply() writes depends only on the index."""
    assert builder.new is not None
    for index in range(builder.keep_from + 1, to + 1):
        apply(builder.new, index)


def test_defrag_while_writing(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    for index in range(1, 101):
        apply(database, index, 300)
    database.flusher.flush_now()
    with database.store.begin_write() as txn:
        for key, _ in list(txn.items(TREE_KEYS)):
            if not key.endswith(b"7"):
                txn.delete(TREE_KEYS, key)
        txn.commit()
    database.flusher.flush_now()
    builder = GenerationBuilder(copiers(), database)
    for index in range(101, 131):
        apply(database, index)
        if index == 115:
            database.flusher.flush_now()
    assert select.select([builder.fileno()], [], [], 60)[0] and builder.open()
    assert builder.keep_from in (100, 115)
    catch_up(builder, 130)
    database.flusher.flush_now()
    expected = content(database.store)
    old = database.folder
    reader = Reader(tmp_path)
    assert reader.generation == 1
    retired = builder.switch()
    assert database.generation == 2 == current_generation(tmp_path)
    assert content(database.store) == expected
    assert (database.folder / "data.mdb").stat().st_size * 2 < (old / "data.mdb").stat().st_size
    assert not delete(retired) and old.exists(), "a reader still has it open"
    assert reader.entries(TREE_KEYS) == len(expected[2])
    reader.close()
    wait_until(retired.poll)  # the copier also holds the lock, until its process has exited
    assert not old.exists()
    for index in range(131, 141):
        apply(database, index)
    expected = content(database.store)
    database.close_clean()
    again = open_for_write(tmp_path)
    assert (again.generation, again.flusher.index) == (2, 140) and content(again.store) == expected
    again.close()


def test_crash_after_the_switch_opens_the_copy_and_replays(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    for index in range(1, 51):
        apply(database, index)
        if index == 40:
            database.flusher.flush_now()
    builder = GenerationBuilder(copiers(), database)
    builder.open()
    catch_up(builder, 50)
    retired = builder.switch()
    apply(database, 51)
    database.close()
    retired.old.close_database()
    again = open_for_write(tmp_path)
    assert again.generation == 2
    assert again.flusher.index == builder.keep_from == 40
    assert generations(tmp_path) == [2], "startup must remove the old generation"
    again.close()


def test_an_interrupted_build_does_no_harm(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    apply(database, 1)
    builder = GenerationBuilder(copiers(), database)
    builder.open().close_database()
    database.close_clean()
    (tmp_path / "00000009").mkdir()
    (tmp_path / "00000009" / "data.mdb").write_bytes(b"half")
    assert generations(tmp_path) == [1, 2, 9]
    again = open_for_write(tmp_path)
    assert generations(tmp_path) == [1] and (again.generation, again.flusher.index) == (1, 1)
    again.close()


def test_current_never_names_an_unfinished_folder(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    (tmp_path / "00000002").mkdir()
    with pytest.raises(Exception, match="00000002"):
        set_current(tmp_path, 2)
    database.close()


def test_rate_limited_build_can_be_abandoned(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    for index in range(1, 101):
        apply(database, index, 300)
    builder = GenerationBuilder(copiers(), database, bytes_per_second=1)
    builder.abandon()
    assert generations(tmp_path) == [1]
    database.close_clean()


def test_insufficient_space_fails_before_writing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = open_for_write(tmp_path)
    monkeypatch.setattr(disk_space.DiskSpace, "free", lambda _: 1 << 20)
    with pytest.raises(DiskFullError, match="are free"):
        GenerationBuilder(copiers(), database)
    assert generations(tmp_path) == [1]
    database.close()


def test_an_unreachable_supervisor_leaves_no_folder(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    with pytest.raises(FileNotFoundError):
        GenerationBuilder("/no/such/socket", database)
    assert generations(tmp_path) == [1]
    database.close()


def test_failed_copy_leaves_the_old_generation_usable(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    apply(database, 1)
    builder = GenerationBuilder(copiers(), database)
    folder = builder.folder
    builder.wait_outcome()
    shutil.rmtree(folder)
    with pytest.raises(Exception, match="00000002"):
        builder.open()
    apply(database, 2)
    database.close_clean()


@pytest.mark.parametrize("corrupted", [b"", b"q\n", b"\xb1\n", "²".encode()])
def test_a_corrupt_current_is_written_again(tmp_path: Path, corrupted: bytes) -> None:
    open_for_write(tmp_path).close()
    intact = (tmp_path / CURRENT).read_bytes()
    (tmp_path / CURRENT).write_bytes(corrupted)
    open_for_write(tmp_path).close()
    assert (tmp_path / CURRENT).read_bytes() == intact
    assert generations(tmp_path) == [1]


def test_a_reader_creates_no_database(tmp_path: Path) -> None:
    with pytest.raises(DiskError, match="no generation yet"):
        open_database(tmp_path)
    assert not list(tmp_path.iterdir())


def test_abandoning_an_open_copy_keeps_the_unflushed_writes(tmp_path: Path) -> None:
    with closing(open_for_write(tmp_path)) as database:
        apply(database, 1)
        database.flusher.flush_now()
        builder = GenerationBuilder(copiers(), database)
        builder.open()
        apply(database, 2)
        expected = content(database.store)
        builder.abandon()
        database.flusher.flush_now()
        assert generations(tmp_path) == [1]
    with closing(open_for_write(tmp_path)) as again:
        assert content(again.store) == expected


def test_a_lock_file_that_cannot_be_opened_delays_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with closing(open_for_write(tmp_path)) as database:
        old = database.folder
        builder = GenerationBuilder(copiers(), database)
        builder.open()
        retired = builder.switch()
        (old / USE_LOCK).unlink()
        (old / USE_LOCK).mkdir()  # permissions would not stop root
        assert not delete(retired) and retired.poll()
    assert caplog.text.count(f"can't remove {old}") == 1
    open_for_write(tmp_path).close()
    assert not old.exists()


@pytest.mark.parametrize("name", ["data.mdb", "flushed"])
def test_a_generation_that_cannot_be_removed_delays_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """The next defragmentation waits until `poll` is true. The next start tries again."""
    with monkeypatch.context() as patch:
        with closing(open_for_write(tmp_path)) as database:
            old = database.folder
            builder = GenerationBuilder(copiers(), database)
            builder.open()
            retired = builder.switch()
            make_immutable(patch, old / name)
            # No removal is tried until the copier has exited, so wait until the lock is free.
            retired.old.close_database()
            lock_file(old / USE_LOCK, exclusive=True, wait_seconds=60).close()
            assert not delete(retired) and retired.poll()
        assert f"can't remove {old}" in caplog.text
        open_for_write(tmp_path).close()
    open_for_write(tmp_path).close()
    assert not old.exists()
