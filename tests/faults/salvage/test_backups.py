"""A backup of a corrupt database is right, or it fails."""

import gc
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from kvnode._core.state.stored_records import encode_record_key
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.errors import CorruptionError
from kvnode.etcd_files.exporter import Exporter
from kvnode.server.offline.snapshot import save_stopped
from tests.faults.salvage.pages import COUNT_OFFSET, page_of, used_spans
from tests.faults.salvage.sample import Contents, Sample
from tests.faults.salvage.search import back_up
from tests.support.faults.flipped_bits import flip
from tests.support.paths import ROOT


@pytest.mark.parametrize("tree", ["revs", "leases", "lease_owners", "auth", "meta"])
def test_a_page_that_has_lost_an_entry_fails_it(sample: Sample, tmp_path: Path, tree: str) -> None:
    data = bytearray(sample.database.read_bytes())
    first_leaf = used_spans(bytes(data))[tree][:2][-1]
    data[page_of(first_leaf.start).start + COUNT_OFFSET] -= 2
    sample.database.write_bytes(data)
    with pytest.raises(CorruptionError, match=f"the tree {tree} does not have as many entries"):
        back_up(sample, tmp_path / "s.db")


@pytest.mark.parametrize(
    ("byte", "reason"),
    [(0, "out of order"), (7, "out of order"), (15, "belongs to no record")],
    ids=["far revision", "near revision", "chunk"],
)
def test_a_bit_in_the_key_of_a_record_fails_it(
    sample: Sample, tmp_path: Path, byte: int, reason: str
) -> None:
    flip(sample.database, sample.find("revs", encode_record_key((3, 0))) + byte, 0)
    with pytest.raises(CorruptionError, match=reason):
        back_up(sample, tmp_path / "s.db")


def test_a_page_of_another_value_of_its_revision_fails_it(sample: Sample, tmp_path: Path) -> None:
    data = bytearray(sample.database.read_bytes())
    first, second = (page_of(sample.find("revs", letter * 2000)) for letter in (b"x", b"y"))
    data[first] = data[second]
    sample.database.write_bytes(data)
    with pytest.raises(CorruptionError, match=r"the record at revision \d+ is corrupt"):
        back_up(sample, tmp_path / "s.db")


def test_the_garbage_collector_can_free_a_failed_export(sample: Sample) -> None:
    flip(sample.database, sample.find("revs", b"newest"), 0)
    with closing(LmdbStore(sample.database.parent, 1 << 28)) as store, store.begin_read() as txn:
        exporter = Exporter(txn, {})
        with pytest.raises(CorruptionError, match=r"the record at revision \d+ is corrupt"):
            exporter.read(exporter.plan())
    cycle: list[object] = [exporter]  # as through the frames of a traceback
    cycle.append(cycle)
    del exporter, cycle
    gc.collect()


@pytest.mark.parametrize(("tree", "text"), [("keys", b"counter"), ("meta", b"hash")])
def test_what_it_does_not_copy_may_be_corrupt(
    sample: Sample, tmp_path: Path, tree: str, text: bytes
) -> None:
    back_up(sample, tmp_path / "intact.db")
    flip(sample.database, sample.find(tree, text) + len(text), 0)
    back_up(sample, tmp_path / "s.db")
    assert Contents.of(tmp_path / "s.db") == Contents.of(tmp_path / "intact.db")


def test_the_wal_is_not_applied_to_a_corrupt_index(sample: Sample, tmp_path: Path) -> None:
    save_stopped(str(sample.data_dir), tmp_path / "intact.db")
    flip(sample.database, sample.find("keys", b"c", b"\xff\x01\x04"), 0)
    save_stopped(str(sample.data_dir), tmp_path / "s.db")
    assert Contents.of(tmp_path / "s.db") == Contents.of(tmp_path / "intact.db")


@pytest.mark.slow(seconds=120)
@pytest.mark.parametrize("cases", [40, 200])
def test_search(tmp_path: Path, cases: int) -> None:
    words = tmp_path, os.environ.get("KVNODE_SEED", "1"), str(cases)
    subprocess.run(
        [sys.executable, "-m", "tests.faults.salvage.search", *words], cwd=ROOT, check=True
    )
