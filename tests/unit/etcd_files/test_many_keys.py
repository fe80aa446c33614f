"""Restores and counts the keys of a snapshot that need many runs of the sorter."""

import random
import struct
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryFile

import pytest

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.codes import Kind
from kvnode.etcd_files.buckets import fill_store
from kvnode.etcd_snapshot import key_sorter
from kvnode.etcd_snapshot.summary import summarize
from kvnode.proto import kv_pb2, rpc_pb2
from kvnode.storage import scrub
from tests.ext.bolt_probe import build
from tests.fuzz.fuzz_bolt_reader import opened
from tests.support.files.etcd_databases import META, database, record

IO_COUNTS = Path("/proc/thread-self/io")
SAME_HASH = [b"c822e2b6", b"92e2e36f"]
"""The table's hash of 32 bits can't tell these keys apart."""


def random_history(seed: int) -> tuple[bytes, dict[int, list[kv_pb2.KeyValue]]]:
    """Returns a database, and its live keys at some revisions, which include the last."""
    rng = random.Random(seed)
    keys = [rng.randbytes(rng.choice([1, 7, 8, 9, 60, 510, 511])) for _ in range(1500)]
    keys += SAME_HASH * 100 + [bytes(70_000)] * 2
    live: dict[bytes, kv_pb2.KeyValue] = {}
    records, states = [], {}
    for revision in range(2, 4001):
        key, name = rng.choice(keys), struct.pack(">QcQ", revision, b"_", 0)
        old = live.pop(key, kv_pb2.KeyValue(create_revision=revision))
        if old.version and rng.random() < 0.3:
            records.append((name + b"t", kv_pb2.KeyValue(key=key).SerializeToString()))
        else:
            live[key] = kv_pb2.KeyValue(
                key=key,
                create_revision=old.create_revision,
                mod_revision=revision,
                version=old.version + 1,
            )
            records.append((name, live[key].SerializeToString()))
        if revision % 1000 == 0:
            states[revision] = [live[key] for key in sorted(live)]
    return build({b"key": records, b"meta": sorted(META.items())}), states


@pytest.mark.parametrize("run_bytes", [1, 3000, 150_000, key_sorter.RUN_BYTES])
def test_the_size_of_the_runs_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run_bytes: int
) -> None:
    monkeypatch.setattr(key_sorter, "RUN_BYTES", run_bytes)
    data, states = random_history(seed=run_bytes)
    with opened(data) as file, closing(LmdbStore(tmp_path, 1 << 28)) as store:
        with TemporaryFile(dir=tmp_path) as key_file:
            assert summarize(file, key_file)[2] == len(states[max(states)])
        fill_store(store, file)
        assert not any(step[0] for step in scrub.scan(store, scrub.ScanTotals()))
        with closing(RangeReader(store)) as reader:
            reader.refresh()
            for revision, expected in states.items():
                request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", revision=revision)
                _, body = reader.serve(Kind.RANGE, request.SerializeToString())
                assert list(rpc_pb2.RangeResponse.FromString(body).kvs) == expected


def written_bytes() -> int:
    return int(IO_COUNTS.read_text().partition("wchar:")[2].split()[0])


@pytest.mark.skipif(not IO_COUNTS.exists(), reason="this kernel does not count writes")
def test_the_writes_of_a_restore_grow_in_step_with_its_keys(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_sorter, "RUN_BYTES", 30_000)
    rng, written = random.Random(1), []
    for count in 5000, 20_000:
        records = [record(2 + number, rng.randbytes(60), b"") for number in range(count)]
        store = LmdbStore(tmp_path_factory.mktemp("store"), 1 << 28)
        with (
            closing(store),
            opened(build({b"key": records, b"meta": sorted(META.items())})) as file,
        ):
            before = written_bytes()
            fill_store(store, file)
            written.append(written_bytes() - before)
    assert 3 < written[1] / written[0] < 4.5


def test_a_full_disk_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(database(keys=40)) as file, open("/dev/full", "r+b") as full:
        assert summarize(file, full)[2] == 40, "a single run needs no disk"
        monkeypatch.setattr(key_sorter, "RUN_BYTES", 100)
        with pytest.raises(OSError, match="No space"):
            summarize(file, full)
