"""Tests the copier and the applier's side of it, with real databases and real processes."""

import os
import random
import signal
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.errors import ConfigError, DiskError
from kvnode.base.limits import MIB
from kvnode.base.trees import TREE_KEYS, TREE_REVS
from kvnode.server import copier
from kvnode.storage.database_copy import CopyRequest, DatabaseCopy
from kvnode.storage.disk import disk_space
from kvnode.storage.disk.files import InUseError, lock_file
from kvnode.storage.layout import DATA, USE_LOCK
from kvnode.storage.store import WritableDatabase, open_for_write
from tests.support.files.copiers import copiers, copiers_parent
from tests.support.files.writable_database import content
from tests.support.servers.process import descendants
from tests.support.waiting import wait_until

WAIT_SECONDS = 60.0


def fill(store: LmdbStore, seed: int) -> None:
    """Writes about 6 MiB, which is more than LMDB's buffers and the pipe hold together."""
    rng = random.Random(seed)
    with store.begin_write() as txn:
        for number in range(600):
            size = rng.choice((0, 5, 300, 2030, 4080, 4081, 9000, 70_000))
            txn.put(rng.choice((TREE_KEYS, TREE_REVS)), b"%07d" % number, rng.randbytes(size))
        txn.commit()


@pytest.fixture
def database(tmp_path: Path) -> Iterator[WritableDatabase]:
    with closing(open_for_write(tmp_path / "state")) as made:
        fill(made.store.base, 1)
        fill(made.store.base, 2)
        yield made


def start(database: WritableDatabase, folder: Path, rate: int = 0) -> closing[DatabaseCopy]:
    folder.mkdir()
    return closing(DatabaseCopy(copiers(), database, folder, rate, 0, True))


def wait_started(copy: DatabaseCopy) -> None:
    wait_until(lambda: os.fstat(copy.file.fileno()).st_size, pause=0.002)


def copier_of(folder: Path) -> int:
    """Returns the pid of the copier that writes to `folder`."""
    for pid in descendants(copiers_parent()):
        with suppress(OSError):
            if any(fd.readlink() == folder / DATA for fd in Path(f"/proc/{pid}/fd").iterdir()):
                return pid
    raise ProcessLookupError(f"no copier writes to {folder}")


def wait_exit(pid: int) -> None:
    wait_until(lambda: not Path(f"/proc/{pid}").exists(), pause=0.002)


def content_of(folder: Path) -> list[list[tuple[bytes, bytes]]]:
    with closing(LmdbStore(folder, 1, create=False)) as store:
        return content(store)


def test_a_copy_has_the_same_content_and_no_free_pages(
    database: WritableDatabase, tmp_path: Path
) -> None:
    with start(database, tmp_path / "copy") as copy:
        crc = copy.wait()
    data = (tmp_path / "copy" / DATA).read_bytes()
    assert crc == crc32c(data)
    assert content_of(tmp_path / "copy") == content(database.store.base)
    with database.store.base.begin_read() as txn:
        # The three extra pages are the two meta pages and the leaf that lists the trees.
        assert len(data) == txn.used_bytes() + 3 * database.store.base.page_bytes
    assert len(data) < (database.folder / DATA).stat().st_size


def test_a_copy_leaves_out_deleted_values(database: WritableDatabase, tmp_path: Path) -> None:
    """Free pages and the gaps in leaves are left out. The ends of overflow pages are not."""
    store, secret = database.store.base, os.urandom(16)
    keys = [b"secret/%d" % number for number in range(200)]
    with store.begin_write() as txn:
        for number, key in enumerate(keys):
            txn.put(TREE_KEYS, key, secret * (1 + 3 * number))
        txn.commit()
    with store.begin_write() as txn:
        for number, key in enumerate(keys):
            txn.delete(TREE_KEYS, key)
            txn.put(TREE_REVS, key, bytes(5 * number))
        txn.commit()
    with start(database, tmp_path / "copy") as copy:
        copy.wait()
    assert (database.folder / DATA).read_bytes().count(secret) > 0
    assert (tmp_path / "copy" / DATA).read_bytes().count(secret) == 0


def test_a_copy_is_no_faster_than_its_rate(database: WritableDatabase, tmp_path: Path) -> None:
    rate, started = 20 * MIB, time.monotonic()
    with start(database, tmp_path / "copy", rate) as copy:
        copy.wait()
    assert time.monotonic() - started >= (tmp_path / "copy" / DATA).stat().st_size / rate


@pytest.mark.full
def test_two_copies_survive_writes_and_growth(database: WritableDatabase, tmp_path: Path) -> None:
    store, expected, pids = database.store.base, {}, []
    with ExitStack() as stack:
        copies = []
        for seed, folder in enumerate((tmp_path / "first", tmp_path / "second")):
            expected[folder] = content(store)
            copies.append(stack.enter_context(start(database, folder, 8 * MIB)))
            wait_started(copies[-1])
            with suppress(ProcessLookupError):  # on a busy machine it may have finished
                pids.append(copier_of(folder))
                os.kill(pids[-1], signal.SIGSTOP)
            store.grow(2 * store.info()["map_bytes"])
            for again in range(4):  # these would reuse the pages of an unpinned transaction
                fill(store, 10 * seed + again)
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
        for copy in copies:
            copy.wait()
    assert {folder: content_of(folder) for folder in expected} == expected


@pytest.mark.parametrize("end", [DatabaseCopy.stop, DatabaseCopy.close])
def test_an_unwanted_copier_ends_its_transaction_and_exits(
    database: WritableDatabase, tmp_path: Path, end: Callable[[DatabaseCopy], None]
) -> None:
    """`close` is what the copier sees when the applier dies."""
    with start(database, tmp_path / "copy", rate=1) as copy:
        wait_started(copy)
        pid = copier_of(tmp_path / "copy")
        end(copy)
        wait_exit(pid)
    assert database.store.base.reader_check() == 0
    assert (tmp_path / "copy" / DATA).stat().st_size == copier.CHUNK_BYTES


def test_a_killed_copier_fails_its_copy(database: WritableDatabase, tmp_path: Path) -> None:
    with start(database, tmp_path / "copy", rate=1) as copy:
        wait_started(copy)
        os.kill(copier_of(tmp_path / "copy"), signal.SIGKILL)
        with pytest.raises(DiskError, match="copier ended"):
            copy.wait()
    assert database.store.base.reader_check() == 1, "the copier must use the node's reader table"


def test_a_flush_frees_what_a_killed_copier_has_pinned(
    database: WritableDatabase, tmp_path: Path
) -> None:
    with start(database, tmp_path / "copy", rate=1) as copy:
        wait_started(copy)
        os.kill(pid := copier_of(tmp_path / "copy"), signal.SIGKILL)
        wait_exit(pid)
    with database.store.begin_write() as txn:
        txn.put(TREE_KEYS, b"key", b"value")
        txn.commit()
    database.flusher.flush_now()
    assert database.store.base.reader_check() == 0


def test_a_generation_stays_locked_until_its_copier_exits(tmp_path: Path) -> None:
    database = open_for_write(tmp_path / "state")
    with start(database, tmp_path / "copy", rate=1) as copy:
        wait_started(copy)
        database.close()
        with pytest.raises(InUseError):
            lock_file(database.folder / USE_LOCK, exclusive=True)
    lock_file(database.folder / USE_LOCK, True, WAIT_SECONDS).close()


def test_a_copy_leaves_the_disks_reserve_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(LmdbStore(tmp_path, 64 * MIB)) as store:
        fill(store, 1)
    monkeypatch.setattr(disk_space.DiskSpace, "free", Mock(side_effect=[1 << 40, 1 << 40, 0]))
    applier, link = socket.socketpair()
    file = (tmp_path / "copy").open("wb")
    with applier, link, file, pytest.raises(DiskError, match="almost full"):
        copier.copy_database(CopyRequest(0, 0, True, bytes(tmp_path)), file.fileno(), link)
    assert (tmp_path / "copy").stat().st_size == 2 * copier.CHUNK_BYTES


def test_corruption_ends_only_the_copy(database: WritableDatabase, tmp_path: Path) -> None:
    page_bytes = database.store.base.page_bytes
    with (database.folder / DATA).open("r+b") as file:
        whole = file.read()
        os.pwrite(file.fileno(), b"\xff" * (len(whole) - 2 * page_bytes), 2 * page_bytes)
        with start(database, tmp_path / "damaged") as copy, pytest.raises(DiskError):
            copy.wait()
        os.pwrite(file.fileno(), whole, 0)
    with start(database, tmp_path / "repaired") as copy:
        copy.wait()


@pytest.mark.parametrize("version", ["0.9.70", "0.10.1", "2.0.0"])
def test_another_series_of_lmdb_is_refused(version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    copier.check_formats()
    monkeypatch.setattr(copier, "engine_version", lambda: f"LMDB {version}: (May 1, 2030)")
    with pytest.raises(ConfigError, match=f"kvnode uses LMDB {version}, but the Python package"):
        copier.check_formats()
