"""What the commands that work on a data directory refuse, and that they leave it usable."""

import errno
import os
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kvnode.base.errors import CallerError, ConfigError, DiskError
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.config.node_config import Config
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
from kvnode.net.members import Member
from kvnode.server.bootstrap.data_directory import AUTO_TLS_FOLDER, RUN_FOLDER, is_etcd_dir
from kvnode.server.offline.auto_migration import migrate_in_place
from kvnode.server.offline.defrag import defragment
from kvnode.server.offline.quorum_recovery import stopped_log
from kvnode.server.offline.restore import new_data_dir, new_identity, restore, same_identity
from kvnode.server.offline.snapshot import save_stopped
from kvnode.server.process import NodeLayout
from kvnode.state.members import MemberTable
from kvnode.storage.disk.disk_space import DiskSpace
from kvnode.storage.quarantine import write_exact_quarantine
from tests.fuzz.fuzz_bolt_reader import with_checksum
from tests.support.files.etcd_databases import database
from tests.support.files.etcd_wals import commit_record, entry_record, log_of, write_segment

pytestmark = pytest.mark.full


@pytest.fixture(autouse=True)
def in_tmp_path_with_small_segments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(DiskSpace, "segment_bytes", lambda *_: 1 << 16)


def restore_data(wal_dir: str = "") -> NodeLayout:
    """Creates the data directory "data"."""
    Path("db").write_bytes(with_checksum(database()))
    _, identity = new_identity({})
    with closing(EtcdDatabaseFile("db")) as source:
        restore(source, "data", identity, bump=0, wal_dir=wal_dir)
    return NodeLayout("data")


def test_a_restore_needs_a_folder_of_its_own_for_the_wal() -> None:
    for wal_dir in "data", "data/member", "data/member/state":
        with pytest.raises(CallerError, match="can't hold the WAL"):
            restore_data(wal_dir)
    restore_data("data/member/wal")


def test_a_restore_replaces_no_file() -> None:
    Path("data").write_text("precious")
    with pytest.raises(CallerError, match="exists and is not empty"):
        restore_data()
    assert Path("data").read_text() == "precious"


@pytest.mark.parametrize("name", [RUN_FOLDER, AUTO_TLS_FOLDER, "etcd-original-1"])
def test_a_restore_accepts_only_the_folders_that_a_node_leaves(name: str) -> None:
    foreign = Path("data", f"my-{name}")
    foreign.mkdir(parents=True)
    with pytest.raises(CallerError, match="exists and is not empty"):
        restore_data()
    leftover = foreign.rename(Path("data", name))
    restore_data()
    assert leftover.exists()


def test_a_restore_needs_the_lock_of_the_directory() -> None:
    lock = Path(NodeLayout("data").lock)
    lock.parent.mkdir()
    lock.symlink_to("elsewhere")
    with pytest.raises(ConfigError, match="can't lock"):
        restore_data()
    lock.unlink()
    restore_data()


@pytest.mark.parametrize(
    ("error", "is_full", "reason"),
    [
        (OSError(errno.EIO, "failed"), False, "failed"),
        (DiskError("failed"), False, "failed"),
        (DiskError("failed"), True, "No space left"),
    ],
)
def test_a_failed_restore_leaves_nothing(
    monkeypatch: pytest.MonkeyPatch, error: Exception, is_full: bool, reason: str
) -> None:
    monkeypatch.setattr(DiskSpace, "low", lambda _: is_full)
    with pytest.raises(type(error), match=reason), new_data_dir("data"):
        raise error
    assert not os.listdir()


def test_a_migration_does_not_guess_its_member() -> None:
    names = enumerate(["unique", "twice", "twice"], 1)
    etcd = Mock(members=MemberTable.of(Member(id, name, ()) for id, name in names))
    assert same_identity(etcd, "unique").member == 1
    for name in "twice", "missing":
        with pytest.raises(CallerError, match="must match exactly one"):
            same_identity(etcd, name)


def test_a_conversion_in_place_needs_all_files_in_one_folder(tmp_path: Path) -> None:
    def assert_refused(wal_dir: str = "") -> None:
        with pytest.raises(ConfigError, match="needs all of etcd's files"):
            migrate_in_place(Config(data_dir="data", wal_dir=wal_dir))

    snap, wal = Path("data/member/snap"), Path("data/member/wal")
    snap.mkdir(parents=True)
    wal.mkdir()
    (snap / "db").write_bytes(database(members=[(b"1", b'{"id":1,"name":"default"}')]))
    owner = 1, encode_fields([(1, 1), (2, 9)])
    write_segment(wal, log_of(owner, entry_record(6, term=2), commit_record(6)))
    assert_refused(wal_dir="elsewhere")
    wal.symlink_to(wal.rename(tmp_path / "elsewhere"))
    assert_refused()
    wal.unlink()
    Path("elsewhere").rename(wal)
    migrate_in_place(Config(data_dir="data", wal_dir=str(wal)))
    assert not is_etcd_dir("data")


def test_only_a_healthy_database_is_defragmented() -> None:
    with pytest.raises(CallerError, match="has no database"):
        defragment("data")
    assert not os.listdir()
    layout = restore_data()
    defragment("data")
    write_exact_quarantine(layout.state, 0, "test")
    with pytest.raises(CallerError, match="is in quarantine"):
        defragment("data")


def test_a_failed_copy_does_not_replace_the_database() -> None:
    state = Path(restore_data().state)
    before = list(state.glob("*/data.mdb"))
    failing = patch("kvnode.server.offline.defrag.seal", side_effect=DiskError("failed"))
    with failing, pytest.raises(DiskError, match="failed"):
        defragment("data")
    assert list(state.glob("*/data.mdb")) == before
    defragment("data")


def test_no_snapshot_is_saved_while_a_newer_one_is_being_installed() -> None:
    restore_data()
    save_stopped("data", Path("saved"))
    with stopped_log("data") as wal:
        state = wal.state
        wal.save_snapshot(wal.last_index + 1, state.term, state.configuration, wal.last_index, "2")
        wal.submit(here=True)
        wal.completed()
    with pytest.raises(CallerError, match="stopped while it received"):
        save_stopped("data", Path("saved"))
