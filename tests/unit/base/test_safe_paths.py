"""No tool writes through another user's link."""

import errno
import hashlib
import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvnode.backup.files.storage import Folder
from kvnode.base.files import safe_paths
from kvnode.base.files.atomic_file import atomic_file
from kvnode.base.files.safe_paths import Location, open_file, real_path
from kvnode.client.reads.snapshot_download import save
from kvnode.pipeline.private_file import private_file
from kvnode.pipeline.reports.exports import _write_folder
from kvnode.server.offline.restore import new_data_dir


def snapshot(data: bytes) -> Iterator[SimpleNamespace]:
    for blob in data * 512, hashlib.sha256(data * 512).digest():
        yield SimpleNamespace(blob=blob, version="", remaining_bytes=0)


def export(path: Path) -> None:
    with private_file(path) as file:
        file.write(b"new")


def restore(path: Path) -> None:
    with new_data_dir(str(path)):
        pass


WRITERS: dict[str, Callable[[Path], object]] = {
    "backup": lambda path: Folder(str(path)).write("a/b", b"new"),
    "snapshot": lambda path: save(snapshot(b"n"), path),
    "export": export,
    "files": lambda path: _write_folder([SimpleNamespace(key=b"a/b", value=b"new")], b"", path),
    "report": lambda path: open(path, "wb", opener=open_file).close(),
    "restore": restore,
}


@pytest.fixture
def victim(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "victim").mkdir()
    return tmp_path / "victim"


def disown(link: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if os.getuid() == 0:
        os.lchown(link, 4242, 4242)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)


@pytest.mark.parametrize("writer", WRITERS)
@pytest.mark.parametrize(
    ("path", "target"), [("link", "victim/new"), ("link/new", "victim"), ("own/victim/new", ".")]
)
def test_only_trusted_links_are_followed(
    victim: Path, monkeypatch: pytest.MonkeyPatch, writer: str, path: str, target: str
) -> None:
    os.symlink(target, "link")
    os.symlink(Path("link").absolute(), "own")
    WRITERS[writer](Path(path))
    (victim / "new").rename("written")
    disown("link", monkeypatch)
    with pytest.raises(PermissionError, match="belongs to another user"):
        WRITERS[writer](Path(path))
    assert not os.listdir(victim)


def test_nothing_is_removed_through_a_link(victim: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (victim / "file").touch()
    os.symlink(victim, "link")
    disown("link", monkeypatch)
    with pytest.raises(PermissionError, match="belongs to another user"):
        Folder(".").remove(["link/file"])
    assert os.listdir(victim) == ["file"]
    Folder(str(victim)).remove(["file"])
    assert not os.listdir(victim)


@pytest.mark.parametrize("writer", WRITERS)
def test_a_link_that_appears_after_the_check_has_no_effect(
    victim: Path, monkeypatch: pytest.MonkeyPatch, writer: str
) -> None:
    def open_and_exchange(self: Location, *args: int) -> int:
        fd = real_open(self, *args)
        if self.name == "folder":
            Path("folder").rename("moved")
            os.symlink(victim, "folder")
        return fd

    os.mkdir("folder")
    real_open = Location.open
    monkeypatch.setattr(Location, "open", open_and_exchange)
    WRITERS[writer](Path("folder/new"))
    assert (os.listdir("moved"), os.listdir(victim)) == (["new"], [])


def test_paths_mean_what_they_mean_to_the_kernel(victim: Path) -> None:
    links = {"up": "..", "here": ".", "far": str(victim), "loop": "loop", "lost": "no/where"}
    for name, target in links.items():
        os.symlink(target, name)
        os.symlink(target, victim / name)
    chance = random.Random(0)
    for _ in range(200):
        path = "/".join(chance.choices([*links, "..", "victim"], k=chance.randint(1, 3)))
        if os.path.exists(path):
            assert real_path(path) == Path(path).resolve()
    with pytest.raises(OSError, match=os.strerror(errno.ELOOP)):
        real_path("loop")


def test_an_export_reaches_a_pipe() -> None:
    reader, writer = os.pipe()
    with open(reader, "rb", 0) as pipe, open(writer, "wb"):
        export(Path(f"/dev/fd/{writer}"))
        assert pipe.read(9) == b"new"


def test_two_snapshots_to_one_path_do_not_mix(victim: Path) -> None:
    def interrupted() -> Iterator[SimpleNamespace]:
        save(snapshot(b"2"), victim / "file")
        yield from snapshot(b"1")

    save(interrupted(), victim / "file")
    assert [path.read_bytes()[:512] for path in victim.iterdir()] == [b"1" * 512]


def test_access_is_kept(victim: Path) -> None:
    (victim / "file").touch(0o640)
    with atomic_file(victim / "file", shared=True, keep_access=True):
        pass
    assert (victim / "file").stat().st_mode & 0o777 == 0o640


@pytest.mark.full
def test_links_are_checked_on_a_mac_too(victim: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """There, the owner and the target of a link are read one after the other."""

    def exchange_and_read(name: str, dir_fd: int) -> str:
        Path("planted").rename(name)
        return "elsewhere"

    monkeypatch.setattr(safe_paths, "sys", SimpleNamespace(platform="darwin"))
    os.symlink(victim, "link")
    os.symlink("elsewhere", "planted")
    assert real_path("link") == victim
    with monkeypatch.context() as patch, pytest.raises(OSError, match="has just changed"):
        patch.setattr(os, "readlink", exchange_and_read)
        real_path("link")
    disown("link", monkeypatch)
    with pytest.raises(PermissionError, match="belongs to another user"):
        real_path("link")


@pytest.mark.full
@pytest.mark.parametrize("is_empty", [False, True])
def test_a_restore_notices_that_its_work_folder_was_exchanged(
    victim: Path, monkeypatch: pytest.MonkeyPatch, is_empty: bool
) -> None:
    os.mkdir("planted")
    if not is_empty:
        os.symlink("elsewhere", "planted/link")
    elif os.geteuid() == 0:
        os.chown("planted", 4242, 4242)
    else:
        pytest.skip("only root can give a folder away")
    with monkeypatch.context() as patch, pytest.raises(PermissionError, match="has replaced"):
        patch.setattr(os, "mkdir", lambda name, *_, **__: Path("planted").rename(victim / name))
        restore(victim)
    restore(victim)
