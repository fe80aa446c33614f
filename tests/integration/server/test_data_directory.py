"""Ownership of a data directory, the location of its WAL, and directories that are refused."""

import logging
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.base.errors import ConfigError, DiskError
from kvnode.cli.main import run
from kvnode.server.bootstrap.data_directory import (
    create_wal_directory,
    lock_log,
    log_folder,
    private_folder,
)
from kvnode.server.process import NodeLayout
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.state import LogState
from tests.support.servers import etcd

ETCD_DIRECTORY_HINT = "--data-dir NEW`, or choose another --"
OWNER = (7, 8)


# --- etcd's data directory ------------------------------------------------------------------------


def etcds_folders(folder: Path) -> tuple[Path, Path]:
    """Creates etcd's data directory and --wal-dir, or fakes if etcd is not installed."""
    data, wal = folder / "data", folder / "wal"
    if etcd.find("etcd", build=False) is not None:
        server = etcd.Etcd(data, "--wal-dir", str(wal))
        server.start()
        server.stop()
    else:
        (data / "member" / "snap").mkdir(parents=True)
        (data / "member" / "snap" / "db").write_bytes(b"bbolt")
        wal.mkdir()
        (wal / f"{0:016x}-{0:016x}.wal").write_bytes(b"x")
    return data, wal


def contents(folder: Path) -> dict[str, tuple[int, int, int]]:
    """Returns the mode, size and modification time of everything in a folder, by name."""
    found = {}
    for path in [folder, *folder.rglob("*")]:
        info = path.lstat()
        found[str(path.relative_to(folder))] = (info.st_mode, info.st_size, info.st_mtime_ns)
    return found


@pytest.fixture
def restore_logging() -> Iterator[None]:
    """Restores the logging configuration, which `serve` changes."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)


def test_etcds_data_directory_is_left_alone(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], restore_logging: None
) -> None:
    data, wal = etcds_folders(tmp_path)
    before = contents(tmp_path)
    for words in (
        ["--data-dir", str(data)],
        ["serve", "--data-dir", str(data), "--force-new-cluster"],
        ["--data-dir", str(tmp_path / "new"), "--wal-dir", str(wal)],
        ["dev", "--data-dir", str(data)],
        ["verify", str(data)],
        ["wal", "verify", str(data)],
        ["wal", "dump", str(data)],
        ["wal", "dump", str(wal)],
        ["recover", "--yes", str(data)],
    ):
        assert run(words) != 0
        assert ETCD_DIRECTORY_HINT in capfd.readouterr().err, words
    assert contents(tmp_path) == before


# --- WAL location ---------------------------------------------------------------------------------


def create_log(folder: Path, owner: tuple[int, int] = OWNER) -> None:
    disk = RealDisk()
    folder.parent.mkdir(parents=True, exist_ok=True)
    Log.create(disk, str(folder), LogState(*owner), segment_bytes=8192, spares=0).close()
    disk.shutdown()


@pytest.fixture
def layout(tmp_path: Path) -> NodeLayout:
    (tmp_path / "data" / "member").mkdir(parents=True)
    return NodeLayout(str(tmp_path / "data"), "")


def test_the_directory_remembers_its_wal(tmp_path: Path, layout: NodeLayout) -> None:
    fast, moved = tmp_path / "fast", tmp_path / "moved"
    create_wal_directory(layout, str(fast), None)
    assert log_folder(layout) == str(fast)
    create_wal_directory(layout, str(fast), OWNER)  # the node crashed before it created a WAL
    create_log(fast)
    create_wal_directory(layout, "", OWNER)
    assert log_folder(layout) == str(fast)
    fast.rename(moved)
    for flag in ("", str(fast)):
        with pytest.raises(DiskError, match=f"is in {fast}, which is missing: mount its disk"):
            create_wal_directory(layout, flag, OWNER)
    create_wal_directory(layout, str(moved), OWNER)
    assert log_folder(layout) == str(moved)


def test_a_wal_moves_out_of_the_directory_and_back(tmp_path: Path, layout: NodeLayout) -> None:
    create_wal_directory(layout, "", None)
    create_log(Path(layout.wal))
    away = tmp_path / "away"
    with pytest.raises(ConfigError, match=f"start with --wal-dir={layout.wal}, or move its files"):
        create_wal_directory(layout, str(away), OWNER)
    assert not away.exists()
    away.mkdir()
    for file in Path(layout.wal).iterdir():
        file.rename(away / file.name)
    create_wal_directory(layout, str(away), OWNER)
    assert Log.exists(RealDisk(), layout.wal)
    os.unlink(layout.wal)
    away.rename(layout.wal)
    create_wal_directory(layout, "", OWNER)
    assert log_folder(layout) == layout.wal


def test_a_foreign_wal_is_refused_and_changes_nothing(tmp_path: Path, layout: NodeLayout) -> None:
    foreign = tmp_path / "foreign"
    create_log(foreign, (7, 9))
    before = contents(tmp_path)
    with pytest.raises(DiskError, match=r"identity.json is missing but .*foreign has a WAL"):
        create_wal_directory(layout, str(foreign), None)
    for folder in (foreign, tmp_path / "empty"):
        with pytest.raises(ConfigError, match="does not have the WAL of"):
            create_wal_directory(layout, str(folder), OWNER)
    assert contents(tmp_path) == before


def test_a_copy_of_the_directory_does_not_use_its_wal(tmp_path: Path, layout: NodeLayout) -> None:
    create_wal_directory(layout, str(tmp_path / "wal"), None)
    shutil.copytree(layout.data, tmp_path / "copy", symlinks=True)
    held = lock_log(layout)
    with pytest.raises(ConfigError, match=r"in use by another node: is .*copy a copy"):
        lock_log(NodeLayout(str(tmp_path / "copy"), ""))
    os.close(held)


def test_a_private_folder_must_not_be_a_link(tmp_path: Path, layout: NodeLayout) -> None:
    private_folder(layout.member)
    os.symlink(tmp_path, layout.state)
    with pytest.raises(DiskError, match="is not a directory"):
        private_folder(layout.state)
