"""Tests that the scrubber and verify accept intact stores and detect each kind of corruption."""

import random
import shutil
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.trees import TREE_HIST, TREE_KEYS, TREE_LEASE_KEYS, TREE_REVS, TREE_TAILS
from kvnode.storage import scrub
from kvnode.storage.disk.files import InUseError
from kvnode.storage.flusher import FlushPolicy
from kvnode.storage.scrub import Finding, ScanTotals, Scrubber, check_counts, verify
from kvnode.storage.store import open_for_write
from tests.ext.memory_store import MemStore
from tests.oracle import key_index
from tests.support.in_memory.mvcc_writer import Writer
from tests.support.paths import ROOT

LONG = b"p" * 511
NO_CACHE, SMALL_CACHE = 1, 400 * scrub.CACHE_PART  # sizes of the memory


def history(store, seed: int = 3) -> Writer:
    """Fills the store with short, long, deleted and compacted keys, and chunked values."""
    rng = random.Random(seed)
    writer = Writer(store)
    keys = [b"k%d" % i for i in range(40)] + [LONG + b"%d" % i for i in range(12)]
    for step in range(600):
        key = rng.choice(keys)
        if rng.random() < 0.2:
            writer.write((key, None))
        else:
            big = 200_000 if step % 150 == 7 else 30
            writer.write((key, rng.randbytes(big), rng.randrange(3)), (b"hot", b"%d" % step))
    writer.compact(200)
    writer.free(0, 200)
    writer.commit()
    return writer


@pytest.fixture(params=["memory", "lmdb"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MemStore | LmdbStore]:
    if request.param == "memory":
        yield MemStore()
        return
    database = LmdbStore(tmp_path, 1 << 30)
    yield database
    database.close()


def scan(store, memory_bytes: int = 0) -> tuple[ScanTotals, list[Finding]]:
    totals = ScanTotals()
    steps = scrub.scan(store, totals, memory_bytes=memory_bytes)
    return totals, [finding for found, _ in steps for finding in found]


def test_a_good_store_has_no_findings(store, monkeypatch: pytest.MonkeyPatch) -> None:
    history(store).close()
    totals, found = scan(store)
    assert found == [] and check_counts(store, totals) == []
    assert totals.records > 500 and totals.sparse >= 3 and totals.deleted_keys > 0
    monkeypatch.setattr(scrub, "STEP_RANGE_BYTES", 1)
    monkeypatch.setattr(scrub, "STEP_KEYS", 1)
    stepped, found = scan(store)
    assert found == [] and stepped == totals


def corrupt(writer: Writer, how: str) -> None:
    """Corrupts the store. `how` is a key of CORRUPTION."""
    txn = writer.txn
    revs, keys = list(txn.items(TREE_REVS)), dict(txn.items(TREE_KEYS))
    single = [k for k, v in revs if k[12:] == bytes(4) and not v[5] and len(v) < 1000]
    chunk = next(k for k, v in revs if k[12:] != bytes(4))
    hot = key_index.decode(keys[b"hot"])
    name = struct.pack(">QII", hot.main, hot.sub, 0)
    value = dict(revs)[name]
    match how:
        case "flip":
            key = random.Random(how).choice(single)
            changed = bytearray(dict(revs)[key])
            changed[random.Random(how).randrange(len(changed))] ^= 16
            txn.put(TREE_REVS, key, bytes(changed))
        case "chunk":
            changed = bytearray(dict(revs)[chunk])
            changed[-1] ^= 1
            txn.put(TREE_REVS, chunk, bytes(changed))
        case "no chunk":
            txn.delete(TREE_REVS, chunk)
        case "stray chunk":
            txn.put(TREE_REVS, single[-1][:12] + b"\x00\x00\x00\x05", b"stray")
        case "stray first chunk":
            txn.put(TREE_REVS, struct.pack(">QII", 1, 0, 5), b"stray")
        case "no record":
            txn.delete(TREE_REVS, name)
        case "no key":
            txn.delete(TREE_KEYS, b"hot")
        case "stray key":
            txn.put(TREE_KEYS, b"hou", keys[b"hot"])
        case "future key":
            txn.put(TREE_KEYS, b"hot", key_index.encode(hot._replace(sub=hot.sub + 1)))
        case "stray lease key":
            txn.put(TREE_LEASE_KEYS, struct.pack(">qQI", 1, hot.main, hot.sub), b"")
        case "history of another depth":
            txn.put(TREE_HIST, struct.pack(">Q", key_index.hash64(b"hot")) + name[:12], b"")
        case "old key":
            older = next(k for k in single if k[8:12] == name[8:12] and k != name)
            hot = hot._replace(main=int.from_bytes(older[:8], "big"))
            txn.put(TREE_KEYS, b"hot", key_index.encode(hot))
        case "version" | "lease" | "depth" | "deleted":
            hot = hot._replace(**{how: getattr(hot, how) ^ 1})
            txn.put(TREE_KEYS, b"hot", key_index.encode(hot))
        case "moved":
            txn.put(TREE_REVS, struct.pack(">QII", hot.main + 5, 0, 0), value)
        case "history":
            txn.delete(TREE_HIST, next(k for k, _ in txn.items(TREE_HIST)))
        case "stray history":
            txn.put(TREE_HIST, bytes(20), b"")
        case "odd key":
            txn.put(TREE_REVS, b"\x00odd", b"x")
        case "short link" | "link's count":
            name = LONG[:510] + b"\0"
            miscounted = keys[name][:13] + b"\1" + keys[name][14:]
            txn.put(TREE_KEYS, name, keys[name][:-1] if how == "short link" else miscounted)
        case "no tail":
            txn.delete(TREE_TAILS, next(k for k, _ in txn.items(TREE_TAILS)))
        case _:
            raise AssertionError(how)
    writer.commit()


CORRUPTION = {
    "flip": "corrupt",
    "chunk": "chunk",
    "no chunk": "chunk",
    "stray chunk": "belongs to no",
    "no record": "missing",
    "no key": "not in the key tree",
    "stray key": "a record of another key",
    "future key": "latest record is missing",
    "stray lease key": "another lease",
    "history of another depth": "not a 64th version",
    "old key": "newer than",
    "version": "disagree in create",
    "lease": "disagree in create",
    "depth": "disagree in depth",
    "deleted": "whether the key is deleted",
    "moved": "another revision",
    "history": "missing in the history",
    "stray history": "points to a record",
    "odd key": "revision",
    "short link": "corrupt",
    "link's count": "corrupt",
    "no tail": "not in the key tree",
    "stray first chunk": "belongs to no",
}


@pytest.mark.parametrize("how", CORRUPTION)
def test_corruption_is_detected(store, how: str) -> None:
    writer = history(store)
    corrupt(writer, how)
    writer.close()
    _, found = scan(store)
    assert any(CORRUPTION[how] in f.text for f in found), found
    assert all(str(f).startswith(f"tree {f.tree}") for f in found)


def test_a_pass_follows_no_pointer_to_a_record() -> None:
    """Beyond memory, each would be a random read from the disk."""
    store, rng = MemStore(), random.Random(1)
    writer = Writer(store)
    for _ in range(1000):
        key = b"k%d" % rng.randrange(200)
        change = (key, None) if rng.random() < 0.2 else (key, b"v", rng.randrange(50))
        writer.write(change, (b"hot", b"v"))
    writer.compact(300)
    writer.free(0, 300)
    writer.commit()
    writer.close()

    def pointers_followed(memory_bytes: int) -> int:
        before = store.lookups(TREE_REVS)
        totals, found = scan(store, memory_bytes)
        assert found == []
        # The check of the tree's structure searches for each record as it passes it.
        return store.lookups(TREE_REVS) - before - totals.records

    assert pointers_followed(NO_CACHE) > pointers_followed(SMALL_CACHE) > 1000
    assert pointers_followed(1 << 30) <= 1


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", range(20))
def test_the_cache_hides_no_corruption(seed: int) -> None:
    """Changes one entry at random, and compares the first finding with and without a cache."""
    intact, rng = MemStore(), random.Random(seed)
    history(intact, seed).close()
    with intact.begin_read() as reading:
        trees = TREE_REVS, TREE_KEYS, TREE_TAILS, TREE_HIST, TREE_LEASE_KEYS
        entries = {tree: list(reading.items(tree)) for tree in trees}

    def flipped(data: bytes) -> bytes:
        return (int.from_bytes(data) ^ 1 << rng.randrange(8 * len(data))).to_bytes(len(data))

    for _ in range(30):
        store, tree = intact.clone(), rng.choice(trees)
        (key, value), (_, other_value) = rng.sample(entries[tree], 2)
        with store.begin_write() as txn:
            if rng.random() < 0.5:
                txn.delete(tree, key)
            changes = (flipped(key), value), (key, value and flipped(value)), (key, other_value)
            if rng.random() < 0.8:
                txn.put(tree, *rng.choice(changes))
            txn.commit()
        (_, cached), (_, uncached) = scan(store), scan(store, NO_CACHE)
        assert cached[:1] == uncached[:1], (tree, key)


def time_a_pass(period: float, step_seconds: float) -> tuple[float, float]:
    """Returns how long a pass works and rests, if each step of a cursor takes `step_seconds`."""
    store = MemStore()
    history(store).close()
    scrubber = Scrubber(store, period, clock=lambda: store.cursor_steps * step_seconds)
    started, rested = scrubber.clock(), 0.0
    while not scrubber.passes:
        rested += scrubber.rest_seconds
        assert scrubber.run_step() == []
    return scrubber.clock() - started, rested


def test_a_pass_is_spread_over_its_period() -> None:
    assert 1 < sum(time_a_pass(period=2.0, step_seconds=5e-6)) < 2


def test_a_small_store_is_checked_sooner() -> None:
    assert sum(time_a_pass(period=3600.0, step_seconds=1e-6)) < 2


def test_on_a_slow_disk_the_scrubber_mostly_rests() -> None:
    worked, rested = time_a_pass(period=0.05, step_seconds=1e-4)
    assert rested == pytest.approx(19 * worked)


def test_scrubber_detects_corruption_within_a_pass_during_writes(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, 1 << 30)
    writer = history(store)
    scrubber = Scrubber(store, period=1.0)
    for step in range(50):
        assert scrubber.run_step() == []
        writer.write((b"k1", b"%d" % step))
        writer.commit()
    corrupt(writer, "flip")
    writer.close()
    passes, found = scrubber.passes, []
    while scrubber.passes < passes + 2:
        found += scrubber.run_step()
    assert found
    store.close()


def test_a_pass_ends_although_writes_outrun_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the scrubber would follow the newest records, and never check the rest again."""
    monkeypatch.setattr(scrub, "STEP_RANGE_BYTES", 1)
    monkeypatch.setattr(scrub, "STEP_KEYS", 1000)
    store = MemStore()
    writer = Writer(store)
    scrubber = Scrubber(store, period=1.0)
    for _ in range(10_000):
        if scrubber.passes:
            break
        writer.write((b"a", b"1"), (b"b", b"2"))
        writer.commit()
        assert scrubber.run_step() == []
    writer.close()
    assert scrubber.passes


# --- verify -------------------------------------------------------------------------------------


def make_state(root: Path) -> None:
    database = open_for_write(root, policy=FlushPolicy(3600.0))
    writer = history(database.store)
    writer.close()
    database.close_clean()


def test_verify_a_stopped_state(tmp_path: Path) -> None:
    make_state(tmp_path)
    data = (tmp_path / "00000001" / "data.mdb").read_bytes()
    report = verify(tmp_path)
    assert report.ok, report.findings
    assert report.generation == 1 and report.index > 5000
    assert report.totals.heads == report.totals.keys > 40
    assert (tmp_path / "00000001" / "data.mdb").read_bytes() == data


def test_verify_refuses_a_running_node_and_an_empty_folder(tmp_path: Path) -> None:
    with pytest.raises(DiskError, match="no generation"):
        verify(tmp_path)
    database = open_for_write(tmp_path)
    with pytest.raises(InUseError):
        verify(tmp_path)
    database.close()


def test_verify_refuses_a_corrupt_position(tmp_path: Path) -> None:
    make_state(tmp_path)
    path = tmp_path / "00000001" / "flushed"
    data = bytearray(path.read_bytes())
    data[24] ^= 1
    path.write_bytes(data)
    with pytest.raises(CorruptionError, match="corrupt"):
        verify(tmp_path)


VERIFY = """
import sys
from pathlib import Path
from kvnode.base.errors import DiskError
from kvnode.storage.scrub import verify
try:
    report = verify(Path(sys.argv[1]))
except DiskError as error:
    print(error)
    sys.exit(3)
print(*report.findings, sep="\\n")
sys.exit(0 if report.ok else 3)
"""


@pytest.mark.full
def test_flipped_bytes_in_live_records_are_found(tmp_path: Path) -> None:
    """Runs verify in a subprocess, because a malformed page could crash it."""
    make_state(tmp_path / "good")
    data = (tmp_path / "good" / "00000001" / "data.mdb").read_bytes()
    store = LmdbStore(tmp_path / "good" / "00000001", 1 << 30, readonly=True)
    with store.begin_read() as txn:
        records = [v for k, v in txn.items(TREE_REVS) if k[12:] == bytes(4) and len(v) > 40]
    store.close()
    rng = random.Random(5)
    for number in range(6):
        value = rng.choice(records)
        root = tmp_path / f"bad{number}"
        shutil.copytree(tmp_path / "good", root)
        path = root / "00000001" / "data.mdb"
        changed = bytearray(data)
        offset = rng.randrange(len(value))
        at = data.find(value)
        while at >= 0:
            changed[at + offset] ^= 1 << rng.randrange(8)
            at = data.find(value, at + 1)
        path.write_bytes(changed)
        done = subprocess.run(
            [sys.executable, "-c", VERIFY, str(root)],
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 3, (number, done)
