"""What --archive accepts, and the mounts on which the tools must work."""

import errno
import os
import re
import stat
from pathlib import Path
from unittest.mock import patch

import pytest

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import open_storage
from kvnode.base.errors import ArgumentError
from kvnode.base.files.atomic_file import atomic_file, fsync_dir
from kvnode.cli.main import run
from kvnode.storage.disk.disk_space import DiskSpace
from tests.fuzz.fuzz_bolt_reader import with_checksum
from tests.support.files.etcd_databases import database
from tests.support.files.handmade_archives import add_snapshot
from tests.support.servers.object_store import object_store

pytestmark = pytest.mark.full


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "place",
    [
        "s3:backups/prod",
        "s3:/backups/prod",
        "S3:backups",
        "s3//backups/prod",
        "s3:2027",
        "gs:backups",
        "s3:///prod",
        "gcs://backups",
        "memory:///x",
        "memory://",
        "sftp://127.0.0.1/x",
        "http://127.0.0.1:1/backups",
        "127.0.0.1:9000/backups",
        "user@host:/backups",
        "arn:aws:s3:::backups",
        "backups.s3.amazonaws.com/prod",
        "//server/share",
        r"\\server\share",
        "/mnt/s3://backups",
        "file://host/backups",
        "file:backups",
        "file:///backups#prod",
        "s3://backups/prod?sig=secret",
    ],
)
def test_a_place_that_only_looks_remote_is_refused(
    place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with object_store("s3", monkeypatch), pytest.raises(ArgumentError) as refusal:
        open_storage(place)
    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize("place", ["s3:backups/file.db", "s3://backups/file.db", "host:file.db"])
def test_a_snapshot_is_saved_only_to_a_local_file(
    place: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["snapshot", "save", place, "--data-dir=data"]) != 0
    assert "looks remote" in capsys.readouterr().err


@pytest.mark.parametrize("place", ["~", "~/backups", "~ann/backups", "$BUCKET/prod", "-"])
def test_what_only_a_shell_or_a_pipe_would_understand_is_refused(
    place: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(ArgumentError, match=re.escape(f"write ./{place}")):
        open_storage(place)
    assert run(["snapshot", "save", place, "--data-dir=data"]) != 0
    assert f"write ./{place}" in capsys.readouterr().err
    assert open_storage(f"./{place}").location == os.path.abspath(place)


@pytest.mark.parametrize(
    "place", ["backups", "./s3:backups", "a/s3:b", "a//b", "s3", "at-2027-01-05T03:00:00+01:00"]
)
def test_a_folder_is_known_by_its_absolute_path(place: str, tmp_path: Path) -> None:
    folder = open_storage(place)
    folder.write("file", b"data")
    assert folder.location == str(tmp_path / place)
    assert (tmp_path / place / "file").read_bytes() == b"data"


@pytest.mark.parametrize("start", ["file://", "file://localhost", "file:", "FILE://"])
def test_a_file_url_is_a_folder(start: str, tmp_path: Path) -> None:
    folder = open_storage(f"{start}{tmp_path}/my%20backups")
    with patch("os.fsync", wraps=os.fsync) as fsync:
        folder.write("file", b"data")
    assert fsync.call_count == 3, "the file, its folder, and that folder's name"
    assert folder.location == str(tmp_path / "my backups")
    assert stat.S_IMODE((tmp_path / "my backups/file").stat().st_mode) == 0o600


def fail_fsync_of_folders(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    def fsync(fd: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", fsync)


@pytest.mark.parametrize("code", [errno.EINVAL, errno.ENOTSUP])
def test_the_tools_work_where_a_folder_has_no_fsync(
    monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    monkeypatch.setattr(DiskSpace, "segment_bytes", lambda *_: 1 << 16)
    fail_fsync_of_folders(monkeypatch, code)
    archive = Archive(open_storage("new/archive"))
    archive.remove(add_snapshot(archive, 41, 0, timeline=""))
    add_snapshot(archive, 41, 0, timeline="", data=with_checksum(database()))
    for command in (
        "backup restore --archive new/archive --data-dir first --wal-dir log",
        "defrag --data-dir first",
        "recover first --force --yes",
        "snapshot save saved.db --data-dir first",
        "snapshot restore saved.db --data-dir second",
    ):
        assert run(command.split()) == 0, command


def test_a_node_needs_the_fsync_of_a_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    fail_fsync_of_folders(monkeypatch, errno.EINVAL)
    with pytest.raises(OSError, match="can't fsync a directory"):
        fsync_dir(".")
    with pytest.raises(OSError, match="can't fsync a directory"), atomic_file("identity"):
        pass


def test_a_tool_reports_an_fsync_that_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    fail_fsync_of_folders(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match="Input/output error"):
        open_storage(".").write("file", b"")
