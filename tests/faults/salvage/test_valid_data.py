"""A backup does not take unusual but valid records for corruption."""

from contextlib import closing
from pathlib import Path

import pytest

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.codes import Kind
from kvnode.base.limits import KIB
from kvnode.etcd_files.exporter import Exporter
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.offline.salvage.report import SalvageReport
from kvnode.server.offline.snapshot import save_salvaged, save_stopped
from tests.faults.salvage.sample import Contents, Sample
from tests.leaks.probe import heap_kib
from tests.oracle.requests import Compact, Delete, Put, Txn, UserChange
from tests.support.crc_collisions import SAME_CRC_KEYS, SAME_CRC_VALUES


def saved_contents(sample: Sample) -> Contents:
    """Returns what a snapshot holds, and checks that a salvage has the same, without warnings."""
    file = sample.data_dir.with_name("s.db")
    save_stopped(str(sample.data_dir), file)
    contents = Contents.of(file)
    _, report = save_salvaged(str(sample.data_dir), file)
    assert report == SalvageReport() and Contents.of(file) == contents
    return contents


def test_records_with_equal_crcs(tmp_path: Path) -> None:
    for first, second in SAME_CRC_KEYS, SAME_CRC_VALUES:
        assert first != second and crc32c(first) == crc32c(second)
    sizes = (0, 2000), (1, 3000), (2, 70_000), (3000, 0)
    values = {
        key + bytes(suffix_bytes): bytes(value_bytes)
        for key in SAME_CRC_KEYS
        for suffix_bytes, value_bytes in sizes
    }
    with closing(Sample(tmp_path / "data")) as sample:
        sample.write(Txn((), tuple(Put(*pair) for pair in values.items()), ()))
        sample.flush()
    assert saved_contents(sample).values() == values


def test_a_key_that_one_txn_deletes_twice(tmp_path: Path) -> None:
    """As in etcd, a put may overlap a delete that has no upper end."""
    key = b"k" * 3000
    with closing(Sample(tmp_path / "data")) as sample:
        # The last put of "a" refers to a tombstone that garbage collection removes. A salvage that
        # suspects corruption takes that for a lost record, and drops the history before the put.
        sample.write(Put(b"a", b"1"), Delete(b"a"), Put(key, b"1"), Put(b"a", b"2"), Compact(4))
        sample.flush()
        sample.machine.free_some(1000)
        sample.write(Txn((), (Delete(key, b"\0"), Put(key, b"2"), Delete(key, b"\0")), ()))
        sample.flush()
    assert saved_contents(sample).records.count((6, key, None)) == 2


def test_a_user_with_an_unknown_option(tmp_path: Path) -> None:
    """A newer client may send one. A restore checks a user's record as a salvage does."""
    field_15 = b"\x78\x01"
    request = pb.AuthUserAddRequest(name="newer", options={"no_password": True})
    request.options.MergeFromString(field_15)
    with closing(Sample(tmp_path / "data")) as sample:
        sample.write(UserChange(Kind.USER_ADD, request.SerializeToString()))
        sample.flush()
    assert saved_contents(sample).buckets[b"authUsers"][b"newer"].endswith(field_15)


@pytest.mark.slow(seconds=5)
def test_an_export_does_not_copy_the_keys_of_a_revision(tmp_path: Path) -> None:
    key_count, key_kib = 4000, 8
    with closing(Sample(tmp_path / "data")) as sample:
        for number in range(0, key_count, 100):
            keys = (b"k%d" % (number + n) + bytes(key_kib * KIB) for n in range(100))
            sample.write(*(Put(key, b"") for key in keys))
        sample.write(Delete(b"k", b"l"))
        sample.flush()
        assert sample.machine.revision == key_count + 2
        with sample.store.begin_read() as txn:
            exporter = Exporter(txn, {})
            before = heap_kib()
            exporter.plan()
            peak = max(heap_kib() for _ in iter(lambda: exporter.read(64 * KIB), b""))
    assert peak - before < key_count * key_kib / 10
