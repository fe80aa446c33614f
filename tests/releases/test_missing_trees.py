"""A release's database lacks the trees of later formats. Its first writer creates them."""

import shutil
from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import StoreError
from kvnode.base.errors import CorruptionError
from kvnode.base.limits import MIB
from kvnode.base.trees import TREE_COUNT, TREE_METADATA
from kvnode.storage import generation, layout
from kvnode.storage.disk.files import InUseError
from kvnode.storage.disk.reserve_file import ReserveFile
from kvnode.storage.flush_position import seal
from kvnode.storage.store import open_database, open_for_write
from tests.faults.disk.disk_faults import fill, small_disk, why_not
from tests.releases.stored import receive_member_snapshot
from tests.support.files.other_lmdb import OWN, RELEASED, unpack_release
from tests.support.paths import DATA

MAIN_ENTRIES_OFFSET = 120  # in a meta page: how many trees LMDB has


@pytest.fixture(params=["0.1", "0.8"])
def state(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    unpack_release(DATA / request.param, tmp_path)
    assert trees_in(tmp_path / "data/member/state") < TREE_COUNT
    return tmp_path / "data/member/state"


def data_file(state: Path) -> Path:
    return layout.folder_of(state, layout.current_generation(state) or 0) / layout.DATA


def trees_in(state: Path) -> int:
    with lmdb.open(str(data_file(state)), subdir=False, readonly=True, lock=False) as env:
        return env.stat()["entries"]


def test_a_reader_finds_them_empty_and_changes_nothing(state: Path) -> None:
    before = data_file(state).read_bytes()
    with closing(open_database(state)[0]) as database, database.begin_read() as txn:
        assert txn.get(TREE_METADATA, b"k") is None and not list(txn.items(TREE_METADATA))
        assert txn.entries(TREE_METADATA) == database.tree_bytes(TREE_METADATA) == 0
    assert data_file(state).read_bytes() == before


def test_the_first_writer_creates_them_for_all_readers(state: Path) -> None:
    open_for_write(state).close()
    assert trees_in(state) == TREE_COUNT
    complete = data_file(state).read_bytes()
    open_for_write(state).close()
    assert data_file(state).read_bytes() == complete


def test_they_are_not_created_behind_a_reader(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That reader would take them for empty for ever."""
    monkeypatch.setattr("kvnode.storage.store.LOCK_WAIT_SECONDS", 0)
    with closing(open_database(state)[0]), pytest.raises(InUseError):
        open_for_write(state)
    assert trees_in(state) < TREE_COUNT


def test_a_write_to_a_missing_tree_fails(state: Path) -> None:
    with (
        closing(LmdbStore(data_file(state).parent, MIB, create=False)) as store,
        store.begin_write() as txn,
        pytest.raises(StoreError, match="missing tree"),
    ):
        txn.put(TREE_METADATA, b"k", b"v")


def test_a_tree_with_a_corrupt_name_is_not_created_again(state: Path) -> None:
    open_for_write(state).close()
    corrupt = data_file(state).read_bytes().replace(b"metadata", b"metadatb")
    data_file(state).write_bytes(corrupt)
    with pytest.raises(CorruptionError):
        open_for_write(state)
    assert data_file(state).read_bytes() == corrupt


@pytest.mark.skipif(OWN != RELEASED, reason="the offset is that of LMDB 0.9")
def test_a_corrupt_number_of_trees_hides_none(state: Path) -> None:
    open_for_write(state).close()
    with data_file(state).open("r+b") as file:
        for meta_page in 0, 4096:
            file.seek(meta_page + MAIN_ENTRIES_OFFSET)
            file.write(bytes([TREE_COUNT - 1]))
    assert trees_in(state) == TREE_COUNT - 1
    with closing(open_database(state)[0]) as database:
        assert database.has_all_trees


@pytest.mark.skipif(OWN != RELEASED, reason="this build has another series of LMDB")
def test_a_leaders_snapshot_gets_them_before_it_is_current(state: Path, tmp_path: Path) -> None:
    with closing(open_for_write(state)) as database:
        name = receive_member_snapshot(tmp_path / "member-snapshot", state)
        new = database.open_generation(generation.adopt(state, name.index, name.term, ""))
        database.switch_to(new).close_database()
    assert trees_in(state) == TREE_COUNT


@pytest.mark.slow(seconds=5)
@pytest.mark.skipif(bool(why_not("mount")), reason=why_not("mount"))
def test_a_full_disk_has_room_for_them_in_the_reserve(state: Path, tmp_path: Path) -> None:
    # Like a received snapshot, a compact copy has no free pages.
    with lmdb.open(str(data_file(state)), subdir=False, readonly=True, lock=False) as env:
        env.copy(str(tmp_path / "compact"), compact=True)
    shutil.copy(tmp_path / "compact", data_file(state))
    with closing(LmdbStore(data_file(state).parent, MIB, create=False)) as store:
        seal(store, data_file(state).parent)
    with small_disk(tmp_path) as disk:
        moved = Path(shutil.copytree(state.parent, disk / "member"), "state")
        ReserveFile(moved.parent).grow()
        fill(disk, leave_bytes=0)
        open_for_write(moved).close()
        assert trees_in(moved) == TREE_COUNT
