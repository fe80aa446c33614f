"""Reading and writing etcd's database and reading its WAL, including corrupt files."""

import gzip
import random
from contextlib import closing
from pathlib import Path

import pytest

from kvnode._core.mvcc.hashkv import HistoryHash
from kvnode._core.mvcc.meta_values import require_index_checksums
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.codes import Kind
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.trees import TREE_AUTH, TREE_LEASES
from kvnode.client.reads.snapshot_download import save
from kvnode.client.results import SnapshotPart
from kvnode.etcd_files.buckets import fill_store, small_buckets
from kvnode.etcd_files.exporter import Exporter
from kvnode.etcd_files.wal import read_log
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
from kvnode.proto import kv_pb2
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.offline.restore import new_identity, restore
from kvnode.storage import scrub
from tests.ext.bolt_probe import build
from tests.fuzz import fuzz_bolt_reader
from tests.fuzz.fuzz_bolt_reader import opened, with_checksum
from tests.oracle.requests import Delete, Group
from tests.support.files.etcd_databases import META, database, record
from tests.support.files.etcd_wals import log_of, varint
from tests.support.in_memory.state_machine import LogMaker, Pair, contents, encode_entry
from tests.support.paths import DATA


def test_buckets_survive_a_round_trip(tmp_path: Path) -> None:
    rng = random.Random(5)
    buckets = {b"empty": [], b"one": [(b"k", b"")]}
    for name, count, size in ((b"small", 9000, 9), (b"large", 90, 9000), (b"mixed", 900, 3000)):
        keys = sorted({rng.randbytes(rng.randrange(1, 40)) for _ in range(count)})
        buckets[name] = [(key, rng.randbytes(rng.randrange(size))) for key in keys]
    with opened(build(buckets)) as file:
        assert {name: [row[:2] for row in file.walk(name)] for name in file.buckets} == buckets


@pytest.mark.parametrize("seed", range(4))
def test_random_states_survive_export_and_import(tmp_path: Path, seed: int) -> None:
    stores = []
    for name in "ab":
        (tmp_path / name).mkdir()
        stores.append(LmdbStore(tmp_path / name, 1 << 28))
    pair, maker = Pair(stores[0], format=4 - seed % 3), LogMaker(seed)
    pair.apply([maker.opening()])
    for _ in range(60):
        pair.apply([maker.entry() for _ in range(4)])
        maker.saw(pair.machine)
        pair.machine.free_some(3)
    with stores[0].begin_read() as txn:
        exporter = Exporter(txn, small_buckets(txn, []))
        length = exporter.plan()
        data = b"".join(iter(lambda: exporter.read(1000), b""))
    assert len(data) == length
    if pair.format == 4:  # The file lacks the member table, so it does not say so.
        with stores[1].begin_write() as txn:
            require_index_checksums(txn)
            txn.commit()
    with opened(data) as file:
        fill_store(stores[1], file)
    Machine(stores[1], 1, 1)
    found, expected = contents(stores[1]), contents(stores[0])
    for state in (found, expected):
        state["meta"].pop(b"hash")  # type: ignore[attr-defined]
        state["meta"].pop(b"eras")  # type: ignore[attr-defined]
        state["meta"].pop(b"stored", None)  # type: ignore[attr-defined]
        state["meta"].pop(b"unchecked", None)
        state["meta"].setdefault(b"alarms", b"")  # type: ignore[attr-defined]
        # A restore forgets at which index a lease was granted.
        state["leases"] = {id: value[4:24] for id, value in state["leases"].items()}
    assert found == expected
    assert not any(findings for findings, _ in scrub.scan(stores[1], scrub.ScanTotals()))
    for store in stores:
        store.close()


def test_imported_keys_are_counted_at_every_revision(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, 1 << 28)
    records = [record(2 + i, b"k%04d" % (i * 7 % 6000), b"v") for i in range(6000)]
    with opened(build({b"key": records, b"meta": sorted(META.items())})) as file:
        fill_store(store, file)
    machine = Machine(store, 1, 1)
    machine.apply(
        encode_entry(machine.applied_index + 1, machine.applied_term, [Group([Delete(b"k3000")])])
    )
    reader = RangeReader(store)
    reader.refresh()
    for revision, count in ((0, 5999), (6001, 6000), (101, 100)):
        request = rpcpb.RangeRequest(key=b"k", range_end=b"l", revision=revision, count_only=True)
        _, body = reader.serve(Kind.RANGE, request.SerializeToString())
        assert rpcpb.RangeResponse.FromString(body).count == count
    reader.close()
    assert not any(findings for findings, _ in scrub.scan(store, scrub.ScanTotals()))
    store.close()


def test_many_pages_of_stamps_are_exported_beside_their_records(tmp_path: Path) -> None:
    revisions = range(2, 20_000)
    records = [record(revision, b"k%d" % revision, b"v") for revision in revisions]
    stamps = [
        (revision.to_bytes(8), kv_pb2.Stamp(time_ms=10**12 + revision).SerializeToString())
        for revision in revisions
    ]
    stamps.append((revisions.stop.to_bytes(8), b""))
    buckets = {b"key": records, b"kvnode_stamps": stamps}
    with closing(LmdbStore(tmp_path, 1 << 28)) as store:
        with opened(build(buckets | {b"meta": sorted(META.items())})) as file:
            fill_store(store, file)
        with store.begin_read() as txn:
            exporter = Exporter(txn, small_buckets(txn, []))
            data = exporter.read(exporter.plan())
    with opened(data) as file:
        assert {name: list(file.entries(name).items()) for name in buckets} == buckets
    assert data.index(stamps[0][1]) < data.index(records[1000][1]), "they took a walk of their own"


# The checksums are the output of `endpoint hashkv` at the time of `snapshot save`. Each snapshot
# has 46 revisions, is compacted at 20, and contains a lease, two users and a role.
@pytest.mark.parametrize(("version", "crc"), [("3.5", 2011512929), ("3.6", 2694484909)])
def test_snapshots_of_older_etcd_are_read(tmp_path: Path, version: str, crc: int) -> None:
    path, state = tmp_path / "s.db", tmp_path / "state"
    path.write_bytes(gzip.decompress((DATA / f"etcd-{version}.db.gz").read_bytes()))
    state.mkdir()
    store, source = LmdbStore(state, 1 << 28), EtcdDatabaseFile(path)
    source.check()
    fill_store(store, source.file)
    source.close()
    reader = RangeReader(store)
    reader.refresh()
    hashing = HistoryHash(reader)
    while not hashing.step(1 << 30):
        pass
    assert (hashing.crc, hashing.revision, hashing.compact_revision) == (crc, 46, 20)
    with store.begin_read() as txn:
        names = [key for key, _ in txn.items(TREE_AUTH)]
        assert len(list(txn.items(TREE_LEASES))) == 1
    assert {b"uann", b"uroot", b"rreader"} <= set(names)
    reader.close()
    store.close()


def test_a_corrupt_snapshot_is_refused_and_leaves_nothing(tmp_path: Path) -> None:
    intact = with_checksum(database())
    path, rng = tmp_path / "s.db", random.Random(3)
    _, identity = new_identity({"name": "n", "data_dir": str(tmp_path / "data")})
    flips = [rng.randrange(len(intact)) for _ in range(20)]
    reasons = {
        b"": "the file is empty",
        intact[:1]: "not an etcd database",
        intact[:31]: "not an etcd database",
        intact[:4096]: "the database is truncated",
        intact[:-32]: "has no checksum",
        intact[:-1]: "has no checksum",
    }
    for at in flips:
        flipped = intact[:at] + bytes([intact[at] ^ 4]) + intact[at + 1 :]
        # Opening the file reads its root page, before the checksum is verified.
        reasons[flipped] = f"does not match its checksum|offset {at - at % 4096}: this page"
    for data, reason in reasons.items():
        path.write_bytes(data)
        with (
            pytest.raises(CorruptionError, match=reason),
            closing(EtcdDatabaseFile(path)) as source,
        ):
            restore(source, str(tmp_path / "data"), identity, 0)
        assert [entry.name for entry in tmp_path.iterdir()] == ["s.db"]
    path.write_bytes(with_checksum(database(version=b"3.8.0")))
    source = EtcdDatabaseFile(path)
    with pytest.raises(CallerError, match=r"etcd 3\.8\.0 wrote it"):
        restore(source, str(tmp_path / "data"), identity, 0)
    source.close()
    assert [entry.name for entry in tmp_path.iterdir()] == ["s.db"]
    path.write_bytes(intact)
    with closing(EtcdDatabaseFile(path)) as source:
        source.check()


def test_a_restore_may_exceed_the_map_of_the_default_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.storage.store.map_bytes", lambda quota_bytes: 1 << 20)
    (tmp_path / "s.db").write_bytes(with_checksum(database(keys=15_000)))
    data_dir, identity = new_identity({"name": "n", "data_dir": str(tmp_path / "data")})
    with closing(EtcdDatabaseFile(tmp_path / "s.db")) as source:
        restore(source, data_dir, identity, 0)
    assert next(tmp_path.rglob("data.mdb")).stat().st_size > 1 << 20


def test_a_malformed_alarm_is_reported_as_corruption(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, 1 << 28)
    data = build({b"alarm": [(b"\x08", b"")], b"key": [], b"meta": sorted(META.items())})
    with opened(data) as file, pytest.raises(CorruptionError, match="alarm"):
        fill_store(store, file)
    store.close()


def test_empty_keys_are_reported_as_corruption() -> None:
    with (
        opened(build({b"key": [(b"", b"")] * 2})) as file,
        pytest.raises(CorruptionError, match="this page"),
    ):
        file.entries(b"key")


def test_fuzz_databases() -> None:
    rng, intact = random.Random(11), database()
    for _ in range(400):
        data = bytearray(intact)
        for _ in range(rng.choice([1, 1, 3, 20])):
            data[rng.randrange(len(data))] = rng.choice([0, 1, 0x7F, 0xFF, rng.randrange(256)])
        fuzz_bolt_reader.fuzz(bytes(data[: rng.choice([len(data), rng.randrange(len(data))])]))


def test_a_saved_file_is_complete_or_absent(tmp_path: Path) -> None:
    path, intact = tmp_path / "s.db", with_checksum(database())
    for size in (20, 32, 1000, len(intact)):
        chunks = [intact[at : at + size] for at in range(0, len(intact), size)]
        responses = [
            SnapshotPart.decode(
                rpcpb.SnapshotResponse(blob=chunk, version="3.7.0").SerializeToString()
            )
            for chunk in chunks
        ]
        assert save(responses, path) == "3.7.0"
        assert path.read_bytes() == intact
        path.unlink()
        with pytest.raises(CorruptionError, match="does not match its checksum"):
            save(responses[:-1], path)
        assert not list(tmp_path.iterdir())


# --- the WAL --------------------------------------------------------------------------------------


def entry(index: int, term: int, data: bytes) -> tuple[int, bytes]:
    return 2, bytes([16, term, 24, index, 34]) + varint(len(data)) + data


def test_the_wal_ends_before_a_torn_record_and_is_refused_when_corrupt(tmp_path: Path) -> None:
    path = tmp_path / f"{0:016x}-{0:016x}.wal"
    records = [
        (1, b"\x08\x07\x10\x09"),
        entry(1, 1, b"a"),
        entry(2, 1, b"lost"),
        entry(2, 2, b"b"),
        entry(3, 2, b"c" * 2000),
    ]
    intact = log_of(*records)
    path.write_bytes(intact + bytes(4096))
    log = read_log(tmp_path, 1)
    assert (log.member, log.cluster, log.rank) == (7, 9, (2, 3))
    assert [(e.position, e.data[:1]) for e in log.entries] == [(2, b"b"), (3, b"c")]
    # The last record was only partly written: its end or one of its sectors is missing.
    for torn in (intact[:-600], intact[:-1100] + bytes(1100 + 4096)):
        path.write_bytes(torn)
        assert [e.position for e in read_log(tmp_path, 1).entries] == [2]
    at = intact.index(b"lost")
    path.write_bytes(intact[:at] + b"L" + intact[at + 1 :] + bytes(4096))
    with pytest.raises(CorruptionError, match="the record is corrupt"):
        read_log(tmp_path, 1)


def test_an_applied_entry_still_replaces_the_entries_after_it(tmp_path: Path) -> None:
    path = tmp_path / f"{0:016x}-{0:016x}.wal"
    path.write_bytes(log_of(entry(1, 1, b"lost"), entry(2, 1, b"lost"), entry(1, 2, b"")))
    assert read_log(tmp_path, 1).entries == []


@pytest.mark.parametrize("term", [1, 2, 3])
def test_a_snapshot_discards_a_wal_that_conflicts_with_it(tmp_path: Path, term: int) -> None:
    path = tmp_path / f"{0:016x}-{0:016x}.wal"
    old = [entry(index, term, b"old") for index in (1, 2, 3)]
    snapshot = (5, b"\x08\x02\x10\x02")  # index 2, term 2
    kept = [b"old"] if term == 2 else []
    for later, received_term, expected in [
        ([snapshot], 0, kept),
        ([], 2, kept),  # etcd stopped before it logged the snapshot
        ([snapshot, entry(3, 4, b"new"), snapshot], 2, [b"new"]),
    ]:
        path.write_bytes(log_of(*old, *later))
        assert [e.data for e in read_log(tmp_path, 2, received_term).entries] == expected


def test_a_restore_does_not_invent_a_revision_that_the_file_lacks(tmp_path: Path) -> None:
    def fill(revision: int) -> None:
        (folder := tmp_path / str(revision)).mkdir()
        with closing(LmdbStore(folder, 1 << 28)) as store, opened(database(keys=3)) as file:
            fill_store(store, file, upto=revision)

    fill(4)
    with pytest.raises(CallerError, match="revision 5 is not in"):
        fill(5)
