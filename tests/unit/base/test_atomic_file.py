"""The atomic file writer. tests/faults/power/test_failed_syncs.py runs it on a failing disk."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kvnode.base.files.atomic_file import atomic_file, fsync_parents, remove_leftovers
from kvnode.pipeline.private_file import private_file
from kvnode.storage.disk.files import DiskFullError, write_durably


@pytest.mark.parametrize("shared", [False, True])
def test_the_file_is_synced_before_the_rename_and_the_folder_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shared: bool
) -> None:
    path, syncs = tmp_path / "file", []
    monkeypatch.setattr(os, "fsync", lambda fd: syncs.append((os.fstat(fd).st_ino, path.exists())))
    with atomic_file(path, shared=shared) as file:
        file.write(b"new")
    assert syncs == [(path.stat().st_ino, False), (tmp_path.stat().st_ino, True)]
    assert path.read_bytes() == b"new" and path.stat().st_mode & 0o777 == 0o600


def test_two_exports_to_one_file_do_not_mix(tmp_path: Path) -> None:
    path = tmp_path / "file"
    with private_file(path) as last, private_file(path) as first:
        first.write(b"the first")
        last.write(b"last")
    assert path.read_bytes() == b"last"


@pytest.mark.parametrize(
    ("good_syncs", "error", "contents"), [(0, DiskFullError, b"old"), (1, OSError, b"new")]
)
def test_a_full_disk_may_be_retried_only_if_nothing_has_changed(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    good_syncs: int,
    error: type[Exception],
    contents: bytes,
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    results = [None] * good_syncs + [OSError(errno.ENOSPC, "full")]
    monkeypatch.setattr(os, "fsync", Mock(side_effect=results))
    with pytest.raises(error):
        write_durably(path, b"new")
    assert path.read_bytes() == contents and os.listdir(tmp_path) == ["file"]


def test_a_leftover_does_not_pass_on_its_mode(tmp_path: Path) -> None:
    path, leftover = tmp_path / "file", tmp_path / "file.part"
    leftover.touch()
    leftover.chmod(0o666)
    with atomic_file(path) as file:
        file.write(b"secret")
    assert path.stat().st_mode & 0o777 == 0o600 and not leftover.exists()


def test_a_shared_file_may_have_the_longest_name(tmp_path: Path) -> None:
    with atomic_file(tmp_path / ("n" * 255), shared=True):
        pass
    assert os.listdir(tmp_path) == ["n" * 255]


def test_an_error_names_the_file_that_was_asked_for(tmp_path: Path) -> None:
    path = tmp_path / "missing" / "file"
    with pytest.raises(FileNotFoundError) as caught, atomic_file(path, shared=True):
        pass
    assert caught.value.filename == str(path)


def test_only_an_abandoned_temporary_file_is_removed(tmp_path: Path) -> None:
    path = tmp_path / "file"
    with pytest.raises(FileNotFoundError), atomic_file(path, shared=True) as abandoned:
        abandoned.close()
        with atomic_file(path, shared=True):
            remove_leftovers(path)
    assert os.listdir(tmp_path) == ["file"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("create", "reason"), [(os.mkdir, "Is a directory"), (os.mkfifo, "not a regular file")]
)
def test_only_a_regular_file_is_replaced(
    tmp_path: Path, create: Callable[[Path], None], reason: str
) -> None:
    create(tmp_path / "file")
    with pytest.raises(OSError, match=reason), atomic_file(tmp_path / "file", shared=True):
        pass


@pytest.mark.full
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
@pytest.mark.parametrize(
    ("call", "code", "reason"),
    [("fchown", errno.EPERM, "only root can keep its owner"), ("listxattr", errno.EIO, "failed")],
)
def test_a_file_stays_if_its_access_cannot_be_kept(
    tmp_path: Path, call: str, code: int, reason: str
) -> None:
    def write() -> None:
        with atomic_file(path, keep_access=True) as file:
            file.write(b"new")

    path = tmp_path / "file"
    path.write_bytes(b"old")
    os.chown(path, 4242, 4242)
    failure = OSError(code, "failed")
    with patch.object(os, call, side_effect=failure), pytest.raises(OSError, match=reason):
        write()
    assert path.read_bytes() == b"old"
    write()
    assert (path.read_bytes(), path.stat().st_uid) == (b"new", 4242)


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_a_failed_fsync_of_a_parent_is_reported(tmp_path: Path, code: int) -> None:
    failing = patch("os.fsync", side_effect=OSError(code, "failed"))
    with failing, pytest.raises(OSError, match="failed"):
        fsync_parents(tmp_path)


@pytest.mark.parametrize(
    ("call", "code"), [("open", errno.EACCES), ("fsync", errno.EROFS), ("fsync", errno.EINVAL)]
)
def test_a_parent_that_allows_no_fsync_is_skipped(tmp_path: Path, call: str, code: int) -> None:
    with patch.object(os, call, side_effect=OSError(code, "refused")) as refusing:
        fsync_parents(tmp_path)
    assert refusing.call_count > 1
