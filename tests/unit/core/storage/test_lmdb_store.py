"""Tests features specific to LmdbStore: growth, failed commits, other processes, renewal."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvnode._core.storage.lmdb_store import LmdbStore, engine_version
from kvnode._core.storage.store_txn import StoreError
from kvnode.base.errors import CorruptionError
from kvnode.base.trees import TREE_KEYS
from tests.support.paths import ROOT
from tests.support.plugins.skips import need_programs

MIB = 1 << 20


def fill(store: LmdbStore, name: bytes, count: int, size: int = 1000) -> None:
    with store.begin_write() as txn:
        for i in range(count):
            txn.put(TREE_KEYS, b"%s-%d" % (name, i), bytes([i % 251]) * size)
        txn.commit()


def child(code: str, *args: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", code, *args],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def test_engine_is_the_system_library() -> None:
    assert engine_version().startswith(("LMDB 0.9.", "LMDB 1.0."))


def test_full_map_fails_transactions_until_it_is_grown(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, MIB)
    fill(store, b"a", 10)
    with pytest.raises(StoreError, match="MDB_MAP_FULL"):
        fill(store, b"b", 2000)
    assert store.map_full
    with store.begin_read() as txn:
        with pytest.raises(StoreError, match="transactions are active"):
            store.grow(16 * MIB)
        assert txn.entries(TREE_KEYS) == 10
    store.grow(16 * MIB)
    assert not store.map_full
    fill(store, b"b", 2000)
    store.close()


READER = """
import sys
from kvnode._core.storage.lmdb_store import LmdbStore
store = LmdbStore(sys.argv[1], 1 << 20, readonly=True)
held = store.begin_read() if sys.argv[2] == "hold" else None
print("open", flush=True)
sys.stdin.readline()
if held is not None:
    try:
        store.begin_read()
    except Exception as error:
        print(error, flush=True)
    sys.stdin.readline()
    assert held.entries(2) == 10
    held.end()
with store.begin_read() as txn:
    print(txn.entries(2), flush=True)
assert store.info()["map_bytes"] < 64 << 20, "the recorded size may not fit this machine"
"""


@pytest.mark.parametrize("how", ["idle", "hold"])
def test_readers_adopt_a_grown_map(tmp_path: Path, how: str) -> None:
    store = LmdbStore(tmp_path, MIB)
    fill(store, b"a", 10)
    reader = child(READER, str(tmp_path), how)
    assert reader.stdout is not None
    assert reader.stdout.readline() == "open\n"
    store.grow(64 * MIB)
    fill(store, b"b", 5000)
    if how == "hold":
        reader.stdin.write("\n")
        reader.stdin.flush()
        assert "MDB_MAP_RESIZED" in reader.stdout.readline()
    out, _ = reader.communicate("\n", timeout=60)
    assert (reader.returncode, out.split()[-1]) == (0, "5010")
    store.close()


def test_a_failed_commit_changes_nothing(tmp_path: Path) -> None:
    code = """
import resource, signal, sys
from kvnode._core.storage.store_txn import StoreError
from kvnode._core.storage.lmdb_store import LmdbStore
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
store = LmdbStore(sys.argv[1], 64 << 20)
resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, resource.RLIM_INFINITY))
def fill():
    with store.begin_write() as txn:
        for i in range(1000):
            txn.put(2, b"%d" % i, b"x" * 1000)
        txn.commit()
try:
    fill()
except StoreError as error:
    print("commit:", error)
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
print(store.begin_read().entries(2))
fill()
print(store.begin_read().entries(2))
"""
    out, _ = child(code, str(tmp_path)).communicate(timeout=60)
    lines = out.splitlines()
    assert lines[0].startswith("commit: lmdb: commit: ") and lines[1:] == ["0", "1000"], out


READ_DURING_COMMIT = """
import os, sys, threading, time
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.trees import TREE_LEASE_OWNERS

def add_tree():
    with store.begin_write() as txn:
        txn.put(TREE_LEASE_OWNERS, b"k", bytes(1 << 20))
        txn.commit()

store = LmdbStore(sys.argv[1], 16 << 20)
threading.Thread(target=add_tree).start()
while os.path.getsize(sys.argv[1] + "/data.mdb") < 1 << 20:
    time.sleep(0.01)
with store.begin_read() as txn:
    print(txn.entries(TREE_LEASE_OWNERS), flush=True)
"""


@pytest.mark.full
def test_readers_do_not_wait_for_the_commit_that_adds_a_tree(tmp_path: Path) -> None:
    """That commit is a whole flush, and the applier reads for every write."""
    need_programs("strace")
    LmdbStore(tmp_path, 16 * MIB).close()
    slow_sync = ["strace", "-f", "-e", "fdatasync", "-e", "inject=fdatasync:delay_enter=30s"]
    command = [*slow_sync, sys.executable, "-c", READ_DURING_COMMIT, str(tmp_path)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, process_group=0) as process:
        assert process.stdout
        entries = process.stdout.readline()
        os.killpg(process.pid, signal.SIGKILL)
    assert entries == b"0\n"


def test_reader_check_removes_dead_readers(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, 64 * MIB)
    fill(store, b"a", 10)
    reader = child(READER, str(tmp_path), "hold")
    assert reader.stdout is not None and reader.stdout.readline() == "open\n"
    assert store.reader_check() == 0
    os.kill(reader.pid, signal.SIGKILL)
    reader.communicate()
    assert store.reader_check() == 1
    store.close()


def test_snapshots_are_renewed(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, 64 * MIB)
    for _ in range(100):
        with store.begin_read() as first, store.begin_read() as second:
            assert first.entries(TREE_KEYS) == second.entries(TREE_KEYS)
    assert store.info()["readers"] <= 2 and store.info()["reads"] == 0
    store.close()


def test_many_snapshots_at_once(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, 64 * MIB, max_readers=100)
    held = [store.begin_read() for _ in range(100)]
    with pytest.raises(StoreError, match="MDB_READERS_FULL"):
        store.begin_read()
    for txn in held:
        txn.end()
    store.begin_read().end()
    store.close()


def test_close_refuses_while_transactions_are_active(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, 64 * MIB)
    txn = store.begin_read()
    with pytest.raises(StoreError, match="active"):
        store.close()
    txn.end()
    store.close()
    store.close()
    with pytest.raises(StoreError, match="closed"):
        store.begin_read()


def test_read_only_cannot_write(tmp_path: Path) -> None:
    LmdbStore(tmp_path, 64 * MIB).close()
    store = LmdbStore(tmp_path, 64 * MIB, readonly=True)
    with pytest.raises(StoreError, match="read-only"):
        store.begin_write()
    store.close()


def test_invalid_map_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "data.mdb").write_bytes(os.urandom(1) * 40_000)
    with pytest.raises(CorruptionError, match="not an LMDB file"):
        LmdbStore(tmp_path, 64 * MIB)


def mapped_bytes(path: Path) -> int:
    """Returns how many bytes of the database in `path` are resident in this process."""
    inside, found = False, 0
    for line in Path("/proc/self/smaps").read_text().splitlines():
        words = line.split(maxsplit=5)
        if "-" in words[0]:
            inside = words[-1] == str(path / "data.mdb")
        elif inside and words[0] == "Rss:":
            found += int(words[1]) * 1024
    return found


@pytest.mark.skipif("KVNODE_TEST_ARM64" in os.environ, reason="qemu-user shows no resident pages")
def test_released_pages_are_read_again(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, 256 * MIB)
    for _ in range(2):
        fill(store, b"a", 20_000)
        with store.begin_read() as txn:
            before = list(txn.items(TREE_KEYS))
            assert mapped_bytes(tmp_path) > MIB
            store.release()
            assert mapped_bytes(tmp_path) == 0
            assert list(txn.items(TREE_KEYS)) == before
        store.grow(512 * MIB)
    store.release()
    assert mapped_bytes(tmp_path) == 0
    store.close()
