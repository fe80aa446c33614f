"""Searches for corruption that `verify` or the scrubber miss. KVNODE_SEED changes the locations."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest

from kvnode import __version__, connect
from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import StoreError
from kvnode.base.errors import CorruptionError
from kvnode.base.trees import TREE_AUTH, TREE_META, TREE_REVS, TREE_SESSIONS
from kvnode.base.versions import FORMAT_FIRST
from kvnode.cli.main import run
from kvnode.server.bootstrap.corruption import repair_small_files, small_file_findings
from kvnode.server.bootstrap.data_directory import recorded_format
from kvnode.server.process import NodeLayout
from kvnode.storage.disk.files import write_checked
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.scrub import verify
from kvnode.storage.store import flushed_index, open_for_write
from kvnode.storage.wal.recover import scan_log
from tests.cluster.versions.upgrades import kvnode
from tests.releases.stored import PASSWORD, node_on
from tests.support.faults.flipped_bits import database_path, flip, read_trees, regions
from tests.support.faults.lmdb_layout import TREE_NAME_END, entry_pattern
from tests.support.files.other_lmdb import unpack_release
from tests.support.paths import DATA, ROOT
from tests.support.servers.node import CLI


@pytest.fixture
def layout(tmp_path: Path) -> Iterator[NodeLayout]:
    """This release's recorded directory, which has every kind of data."""
    unpack_release(DATA / __version__.rpartition(".")[0], tmp_path)
    layout = NodeLayout(str(tmp_path / "data"), "")
    with closing(layout.memtables):
        yield layout


@pytest.mark.parametrize("count", [4, pytest.param(300, marks=pytest.mark.slow(seconds=60))])
def test_in_every_tree(layout: NodeLayout, tmp_path: Path, count: int) -> None:
    with node_on(tmp_path / "data") as node:
        login = f"--endpoints=http://{node.address}", f"--user=root:{PASSWORD}"
        assert run(["upgrade", "finish", *login]) == 0
        with connect(node.endpoint, 60, user="root", password=PASSWORD) as client:
            client.publish({"typed": "no"}, [], metadata={"typed": b"t1b"})
    words = layout.state, os.environ.get("KVNODE_SEED", "1"), str(count)
    subprocess.run(
        [sys.executable, "-m", "tests.support.faults.flipped_bits", *words], cwd=ROOT, check=True
    )


@pytest.mark.parametrize("tree", [TREE_META, TREE_SESSIONS, TREE_AUTH])
def test_a_read_never_returns_a_corrupt_entry_or_misses_one(tmp_path: Path, tree: int) -> None:
    # The unused part of a page may still have another case's entries, so those must differ.
    entries = {b"role%d" % number: b"/tree%d/%d" % (tree, number) for number in range(7)}
    with closing(LmdbStore(tmp_path, 1 << 20)) as store:
        with store.begin_write() as txn:
            for key, value in entries.items():
                txn.put(tree, key, value)
            txn.commit()
        path = tmp_path / "data.mdb"
        for key, value in entries.items():
            entry = next(entry_pattern(key, value).finditer(path.read_bytes()))
            for at, bit in product([*range(*entry.span(1)), *range(*entry.span(2))], range(8)):
                flip(path, at, bit)
                with store.begin_read() as txn, pytest.raises(CorruptionError, match="is corrupt"):
                    txn.get(tree, key)
                flip(path, at, bit)


def test_corruption_keeps_its_type_through_the_memtables(layout: NodeLayout) -> None:
    path = database_path(Path(layout.state))
    with closing(open_for_write(Path(layout.state))) as database:
        store = database.store
        for key in re.finditer(b"hash", path.read_bytes()):
            flip(path, key.end(), 0)
        with pytest.raises(CorruptionError, match="wrong CRC"):
            store.bypass(lambda: Machine(store, 1, 1))
        with pytest.raises(CorruptionError, match="wrong CRC"):
            Machine(store, 1, 1)
        with store.begin_write() as txn, pytest.raises(StoreError, match="key is empty"):
            txn.put(TREE_META, b"", b"")


def test_a_corrupt_count_of_pages_never_reaches_the_quota(layout: NodeLayout) -> None:
    path = database_path(Path(layout.state))
    for tree in entry_pattern(b"revs" + TREE_NAME_END, bytes(4)).finditer(path.read_bytes()):
        flip(path, tree.start(2) + 19, 0)  # 16 million more leaves
    with pytest.raises(CorruptionError, match="more pages"):
        open_for_write(layout.state)


def test_a_later_tree_with_a_corrupt_name_is_not_taken_for_empty(layout: NodeLayout) -> None:
    path = database_path(Path(layout.state))
    for name in re.finditer(b"lease_owners", path.read_bytes()):
        flip(path, name.end() - 1, 0)
    with pytest.raises(CorruptionError, match="has no tree"):
        open_for_write(layout.state)


def test_the_version_at_the_compact_revision_must_keep_its_position(layout: NodeLayout) -> None:
    """Only the key's next version points to it, and no CRC covers its position in the revision."""
    state = Path(layout.state)
    path = database_path(state)
    key, value = read_trees(state)[TREE_REVS][0]
    for record in re.finditer(re.escape(key + value), path.read_bytes()):
        flip(path, record.start() + 11, 0)  # the last byte of `sub`
    [finding] = verify(state).findings
    assert finding.text == "previous record of the key has moved"


def test_verify_reports_a_crash_as_corruption(layout: NodeLayout) -> None:
    state = Path(layout.state)
    for entry in regions(state)["auth"]:
        flip(database_path(state), entry[3], 5)  # the value now reaches beyond the file
    done = subprocess.run([*CLI, "verify", layout.data], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 1 and "corrupt: reading the database crashes" in done.stderr


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(
    "name",
    [
        "identity.json",
        "known-starts",
        "format",
        "refused-member",
        "refused-by-record",
        "directory-id",
        "state/CURRENT",
        "state/QUARANTINE",
    ],
)
def test_every_bit_and_length_of_a_small_file(layout: NodeLayout, name: str) -> None:
    path = Path(layout.member, name)
    if not path.exists():
        write_checked(path, "2")
    assert not kvnode("verify", layout.data).status
    for offset in reversed(range(path.stat().st_size)):
        for bit in range(8):
            flip(path, offset, bit)
            assert name in next(small_file_findings(layout)), (offset, bit)
            flip(path, offset, bit)
    for size in reversed(range(path.stat().st_size)):
        os.truncate(path, size)
        assert name in next(small_file_findings(layout)), size
    done = kvnode("verify", layout.data)
    assert done.status == 1 and f"files: corrupt: {path}" in done.err


def test_a_start_repairs_the_small_files_that_it_can(layout: NodeLayout) -> None:
    write_checked(Path(layout.member, "known-starts"), "1 2")
    for name in "format", "known-starts", "state/CURRENT":
        flip(Path(layout.member, name), 0, 2)
    assert recorded_format(layout) == FORMAT_FIRST
    repair_small_files(layout)
    assert not kvnode("verify", layout.data).status


def test_a_truncated_wal_is_not_a_torn_tail(layout: NodeLayout) -> None:
    """Only the WAL has its last entries, and they were acknowledged."""
    scan = scan_log(RealDisk(), layout.wal, flushed_index(layout.state))
    scan.close(RealDisk())
    os.truncate(scan.segments[-1].path, scan.end - 200)
    said = kvnode("verify", layout.data).err
    assert "was truncated" in said and "--salvage" in said
