"""Runs the commands as in a container: not as root, with a read-only root and mounted volumes."""

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvnode.base.errors import CallerError, ConfigError
from kvnode.base.limits import PIPELINE_SPOOL_BYTES
from kvnode.client.client import Client
from kvnode.server.bootstrap.data_directory import open_data_dir
from kvnode.server.dev import open_plan
from kvnode.server.offline.restore import new_data_dir
from tests.faults.disk.disk_faults import small_disk, why_not
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import CLI, Node

USER = 12345
READ_ONLY = """
for folder in / /tmp /var/tmp; do
  if mountpoint -q $folder; then mount -o remount,bind,ro $folder || exit; fi
done
exec "$@"
"""
CONTAINER = [
    "env",
    "-u",
    "TMPDIR",
    "-C",
    "/",
    "unshare",
    "--mount",
    "sh",
    "-c",
    READ_ONLY,
    "sh",
    # The user may read everything, because Python may be installed in root's home.
    "setpriv",
    f"--reuid={USER}",
    f"--regid={USER}",
    "--clear-groups",
    "--securebits=+no_setuid_fixup",
    "--inh-caps=+dac_read_search",
    "--ambient-caps=+dac_read_search",
]
Volumes = Callable[[str], Path]


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[Volumes]:
    """Mounts new volumes like those that Kubernetes provides for a pod with an fsGroup."""
    if reason := why_not("mount", "mountpoint", "unshare", "setpriv"):
        pytest.skip(reason)

    def mount(name: str) -> Path:
        path = stack.enter_context(small_disk(tmp_path / name, 512))
        (path / "lost+found").mkdir(0o700)
        os.chown(path, 0, USER)
        path.chmod(0o2775)
        return path

    with ExitStack() as stack:
        yield mount


def contained(node: Node, *words: object) -> None:
    command = [*CONTAINER, *CLI, *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, env=node.env, timeout=120)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow(seconds=60)
def test_backup_and_restore(volume: Volumes) -> None:
    backups, data, wal, other = map(volume, ("backups", "data", "wal", "other"))
    first = Node(volume("first") / ("long" * 25), prefix=CONTAINER)  # too long for a socket
    with first, Client(first.endpoint, timeout=60) as client:
        client.put(b"key", b"value")
        contained(first, "backup", "--archive", backups, "--endpoints", first.address)
        contained(first, "snapshot", "save", backups / "s.db", "--endpoints", first.address)
    contained(
        first, "backup", "restore", "--archive", backups, "--data-dir", data, "--wal-dir", wal
    )
    contained(first, "snapshot", "restore", backups / "s.db", "--data-dir", other)
    for node in (Node(data, f"--wal-dir={wal}", prefix=CONTAINER), Node(other, prefix=CONTAINER)):
        with node, Client(node.endpoint, timeout=60) as client:
            assert client.get(b"key").value == b"value"
        contained(node, "verify", node.data_dir)
    assert list(wal.glob("*.wal"))
    for path in (backups, data, wal, other):
        assert (path / "lost+found").is_dir() and path.stat().st_uid == 0


@pytest.mark.slow(seconds=20)
def test_auto_migrate(volume: Volumes) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    data = volume("data")
    with Etcd(data) as old:
        old.ctl("put", "key", "value")
    subprocess.run(["chown", "-R", str(USER), data / "member"], check=True)
    node = Node(data, "--name=peer", "--auto-migrate", prefix=CONTAINER)
    with node, Client(node.endpoint, timeout=60) as client:
        assert client.get(b"key").value == b"value"


@pytest.mark.slow(seconds=40)
def test_migrate(volume: Volumes, tmp_path: Path) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    old = Etcd(tmp_path / "etcd")
    with old:
        old.ctl("put", "key", "value")
    node = Node(volume("data"), "--name=peer", prefix=CONTAINER)
    contained(node, "migrate", "--source-data-dir", old.data_dir, "--data-dir", node.data_dir)
    with node, Client(node.endpoint, timeout=60) as client:
        assert client.get(b"key").value == b"value"


@pytest.mark.slow(seconds=40)
def test_export_and_import_without_a_temporary_folder(volume: Volumes, tmp_path: Path) -> None:
    files, count = volume("files"), 12
    with Node(tmp_path / "data") as node, Client(node.endpoint, timeout=60) as client:
        for number in range(count):
            client.put(b"a/%d" % number, b"v" * (PIPELINE_SPOOL_BYTES // 8))
        (files / "lost+found" / "#12").write_text("recovered by fsck")
        at = "--endpoints", node.address, "--format=files"
        contained(node, "export", "--prefix=a/", "--output", files, *at)
        contained(node, "import", files, "--prefix=b/", *at)
        assert client.range(b"b/", prefix=True, count_only=True).count == count


@pytest.mark.slow(seconds=10)
def test_another_users_member_is_used_if_all_its_files_are_accessible(volume: Volumes) -> None:
    """OpenShift gives a pod another user, and the kubelet opens the files to the pod's group."""
    data = volume("data") / "data"
    with Node(data) as node, Client(node.endpoint, timeout=60) as client:
        client.put(b"key", b"value")
        node.kill()  # This leaves its sockets behind.
    subprocess.run(["chown", "-hR", f"{USER + 1}:{USER}", data], check=True)
    subprocess.run(["chmod", "-R", "g+rwX", data], check=True)
    (database,) = data.rglob("data.mdb")
    database.chmod(0o640)
    with pytest.raises(RuntimeError, match=f"data.mdb belongs to user id {USER + 1}"):
        Node(data, prefix=CONTAINER).start()
    database.chmod(0o660)
    with Node(data, prefix=CONTAINER) as node, Client(node.endpoint, timeout=60) as client:
        client.defragment()
        assert client.get(b"key").value == b"value"
    contained(node, "verify", data)


def test_dev_accepts_a_new_volume(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    os.close(open_plan(tmp_path, 1, None)[1])


def listing(folder: Path) -> set[str]:
    return {str(path.relative_to(folder)) for path in folder.rglob("*")}


@pytest.mark.parametrize("wal", ["", "wal", "data/wal", "data/member/wal", "."])
def test_a_restore_keeps_the_given_folders(tmp_path: Path, wal: str) -> None:
    data = tmp_path / "data"
    (data / "lost+found").mkdir(parents=True)
    inode, folders = data.stat().st_ino, (str(data), wal and str(tmp_path / wal))
    with pytest.raises(KeyboardInterrupt), new_data_dir(*folders):
        with pytest.raises(ConfigError, match="in use"), new_data_dir(*folders):
            pass
        raise KeyboardInterrupt
    assert listing(tmp_path) == {"data", "data/lost+found"}
    with new_data_dir(*folders) as layout:
        Path(layout.wal).mkdir(exist_ok=True)
        Path(layout.wal, "segment").touch()
    segment = data / "member/wal/segment"
    assert segment.resolve(True).parent == tmp_path / (wal or "data/member/wal")
    assert data.stat().st_ino == inode and not list(tmp_path.rglob(".unfinished"))
    os.close(open_data_dir(str(data)))


@pytest.mark.parametrize("used", ["data", "wal"])
def test_a_restore_refuses_a_folder_that_is_used(tmp_path: Path, used: str) -> None:
    (tmp_path / used / "mine").mkdir(parents=True)
    with (
        pytest.raises(CallerError, match=f"not empty: choose another --{used}-dir"),
        new_data_dir(str(tmp_path / "data"), str(tmp_path / "wal")),
    ):
        pass
    assert listing(tmp_path) == {used, f"{used}/mine"}
    (tmp_path / used / "mine").rmdir()
    with new_data_dir(str(tmp_path / "data"), str(tmp_path / "wal")):
        pass
