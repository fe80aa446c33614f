"""Replays what installers do to a data directory. See docs/reference/installers.md."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from kvnode.base.errors import CallerError, ConfigError, DiskError, RequestError
from kvnode.cli.main import run
from kvnode.client.client import Client
from kvnode.server.bootstrap.data_directory import UNFINISHED, open_data_dir
from kvnode.server.offline import restore
from kvnode.server.offline.auto_migration import migrate_in_place
from kvnode.server.offline.quorum_recovery import stopped_log
from tests.support.config import load
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node

USER = 12345
PEER = "http://10.0.0.1:2380"
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def put(node: Node) -> None:
    assert run(["put", "key", "value", f"--endpoints={node.address}", "--command-timeout=60s"]) == 0


def check_serves(node: Node) -> None:
    with node, Client(node.endpoint, timeout=60) as client:
        assert client.get("key").value == b"value"
        assert client.store_identity().store_id
        client.put("other", "")
        client.defragment()
    node.fsck()


# --- owners ---------------------------------------------------------------------------------------


@needs_root
@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("has_wal_dir", [False, True])
def test_root_starts_again_after_chown(tmp_path: Path, has_wal_dir: bool) -> None:
    data = tmp_path / "data"
    with Node(data, *[f"--wal-dir={tmp_path}/wal"] * has_wal_dir) as node:
        put(node)
        node.kill()
    for recursive in (["-R"], []):
        subprocess.run(["chown", *recursive, f"{USER}:{USER}", data], check=True)
        check_serves(Node(data, prefix=["setpriv", "--bounding-set=-all,+dac_override"]))
        assert data.stat().st_uid == USER
        assert (data / "member/wal").lstat().st_uid == (USER if recursive else 0)
        subprocess.run(["chown", "-R", "0", data / "member", data / "lock"], check=True)
    with pytest.raises(RuntimeError, match="give it the capability DAC_OVERRIDE"):
        Node(data, prefix=["setpriv", "--bounding-set=-all"]).start()


@needs_root
@pytest.mark.slow(seconds=20)
def test_roots_commands_leave_the_files_to_their_owner(tmp_path: Path) -> None:
    top = tmp_path / "members"
    top.mkdir()
    with serving(Cluster(top, 2)) as cluster:
        put(cluster.nodes[0])
    first, second = (path.parent for path in top.glob("*/member"))
    (first / "lock").unlink()
    (first / "member/wal").rename(top / "wal")
    (first / "member/wal").symlink_to(top / "wal")
    subprocess.run(["chown", "-R", f"{USER}:{USER}", top], check=True)
    notes = first / "member/notes"
    notes.touch()
    for words in (
        ["snapshot", "save", f"{tmp_path}/saved.db", f"--data-dir={first}"],
        ["defrag", f"--data-dir={first}"],
        ["recover", "--yes", "--force", str(first), str(second)],
    ):
        assert run(words) == 0
        assert [path for path in top.rglob("*") if path.lstat().st_uid != USER] == [notes]

    (first / "member/wal").unlink()
    (first / "member/wal").symlink_to(second / "member/wal")
    os.lchown(first / "member/wal", USER, USER)
    with pytest.raises(ConfigError, match="is the WAL of member"), stopped_log(str(first)):
        pass


@needs_root
def test_another_users_stray_file_stops_no_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stray, identity = tmp_path / "member/identity.json.bak", tmp_path / "member/identity.json"
    stray.parent.mkdir()
    stray.touch()
    identity.touch()
    os.chown(stray, USER, USER)
    monkeypatch.setattr(os, "access", lambda *_: False)
    os.close(open_data_dir(str(tmp_path)))
    stray.rename(identity)
    with pytest.raises(ConfigError, match=f"{identity} belongs to user id {USER}"):
        open_data_dir(str(tmp_path))


@needs_root
@pytest.mark.parametrize("target", ["folder", "missing"])
@pytest.mark.parametrize(
    "name", ["", "lock", "member", "member/wal", "member/state/1/data.mdb", "fixtures/peer"]
)
def test_a_foreign_link_is_refused(tmp_path: Path, name: str, target: str) -> None:
    data = tmp_path / "data"
    link = data / name
    (tmp_path / "folder").mkdir()
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(tmp_path / target)
    subprocess.run(["chown", "-R", str(USER), data], check=True)
    with pytest.raises(ConfigError, match=f"the link {link} belongs to user id {USER}"):
        open_data_dir(str(data))
    assert not os.listdir(tmp_path / "folder") and not (tmp_path / "missing").exists()


# --- restarts and restores ------------------------------------------------------------------------


@pytest.mark.slow(seconds=10)
def test_a_restore_after_only_member_was_removed(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    data, saved = tmp_path / "data", str(tmp_path / "saved.db")
    words = ["snapshot", "restore", saved, f"--data-dir={data}"]
    with Node(data, "--peer-auto-tls", "--listen-peer-urls=https://127.0.0.1:0") as node:
        put(node)
        assert run(["snapshot", "save", saved, f"--endpoints={node.address}"]) == 0
        node.signal_processes(signal.SIGSTOP, "")  # or it would soon exit, and release its lock
        (data / "member").rename(tmp_path / "removed")
        assert run(words) != 0 and "in use by another node" in capfd.readouterr().err
        node.kill()
    assert set(os.listdir(data)) == {"lock", "run", "fixtures"}
    assert run(words) == 0
    assert run(words) != 0 and "not empty" in capfd.readouterr().err
    check_serves(Node(data))


@pytest.mark.slow(seconds=10)
def test_the_initial_cluster_counts_only_without_data(tmp_path: Path) -> None:
    flags = "--initial-cluster=default", "--initial-cluster-state=existing"
    data = tmp_path / "data"
    show = ["config", "show", f"--data-dir={data}", *flags]
    assert run(show) == 1
    data.mkdir()
    with pytest.raises(RuntimeError, match="is not NAME=PEER-URL"):
        Node(data, *flags).start()
    assert not os.listdir(data)  # Installers take any file for data.
    with Node(data) as node:
        put(node)
    assert run(show) == 0
    check_serves(Node(data, *flags))


@pytest.mark.slow(seconds=10)
def test_etcd_was_started_by_mistake(tmp_path: Path) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    with Node(tmp_path) as node:
        put(node)
    urls = "listen-client", "advertise-client", "listen-peer"
    flags = [f"--data-dir={tmp_path}", *(f"--{name}-urls=http://127.0.0.1:0" for name in urls)]
    assert subprocess.run([find("etcd"), *flags], capture_output=True, timeout=60).returncode
    with pytest.raises(RuntimeError, match="has kvnode's data, but also etcd's member/snap/db"):
        Node(tmp_path, "--auto-migrate").start()
    (tmp_path / "member/snap/db").unlink()
    check_serves(Node(tmp_path))


# --- --auto-migrate -------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def snapshot(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if find("etcdutl") is None:
        pytest.skip(why_missing())
    saved = tmp_path_factory.mktemp("snapshot") / "saved.db"
    with Node(saved.with_name("data")) as node:
        put(node)
        assert run(["snapshot", "save", str(saved), f"--endpoints={node.address}"]) == 0
    return saved


@pytest.mark.slow(seconds=10)
def test_etcdutl_restores_with_a_bumped_revision(snapshot: Path, tmp_path: Path) -> None:
    """Kubernetes' guide asks for these flags, so that no watcher keeps a stale cache."""
    words = ["snapshot", "restore", snapshot, f"--data-dir={tmp_path}"]
    flags = "--bump-revision=1000", "--mark-compacted"
    subprocess.run([find("etcdutl"), *words, *flags], check=True, capture_output=True)
    with Node(tmp_path, "--auto-migrate") as node, Client(node.endpoint, timeout=60) as client:
        restored = client.get("key")
        assert client.put("next", "value").revision == restored.mod_revision + 1001
        with pytest.raises(RequestError, match="has been compacted"):
            client.get("key", revision=restored.mod_revision)


def restore_as_talos(snapshot: Path, data: Path, others: str = "") -> dict[Path, bytes]:
    """Restores the member n1 with etcd's own code, and returns its files."""
    flags = [f"--initial-cluster=n1={PEER}{others}", f"--initial-advertise-peer-urls={PEER}"]
    words = ["snapshot", "restore", snapshot, "--name=n1", f"--data-dir={data}", *flags]
    subprocess.run([find("etcdutl"), *words], check=True, capture_output=True)
    return files(data)


def files(folder: Path) -> dict[Path, bytes]:
    found = filter(Path.is_file, folder.rglob("*"))
    return {path.relative_to(folder): path.read_bytes() for path in found}


def convert(data: Path, *flags: str) -> None:
    migrate_in_place(load(f"--data-dir={data}", "--name=n1", *flags).config)


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("point", ["migrated", "original_moved", "member_moved"])
def test_a_killed_conversion_is_finished(snapshot: Path, tmp_path: Path, point: str) -> None:
    data = tmp_path / "data"
    original = restore_as_talos(snapshot, data)
    env = {"KVNODE_FAILPOINT": f"supervisor:{point}:1", "KVNODE_FAILPOINT_DIR": str(tmp_path)}
    node = Node(data, "--name=n1", "--auto-migrate", env=env)
    node.begin()
    assert node.wait_end() == -signal.SIGKILL
    if point != "member_moved":
        reason = "etcd's data directory" if point == "migrated" else "has not finished"
        with pytest.raises(RuntimeError, match=reason):
            Node(data, "--name=n1").start()
    check_serves(node)
    with node, Client(node.endpoint, timeout=60) as client:
        assert client.get("other")
    assert set(os.listdir(data)) == {"etcd-original-1", "lock", "member"}
    assert files(data / "etcd-original-1") == original


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize(
    ("others", "flag", "said"),
    [
        (",n2=http://10.0.0.2:2380", "--force-new-cluster", "to be the sole member"),
        ("", "--name=n2", "has 'n1': correct --name"),
        ("", "--wal-dir=/elsewhere", "without a --wal-dir"),
    ],
)
def test_a_refused_conversion_changes_nothing(
    snapshot: Path, tmp_path: Path, others: str, flag: str, said: str
) -> None:
    original = restore_as_talos(snapshot, tmp_path, others)
    with pytest.raises(ConfigError, match=said):
        convert(tmp_path, flag)
    assert files(tmp_path) == original and os.listdir(tmp_path) == ["member"]
    if not others:
        convert(tmp_path)


@pytest.mark.slow(seconds=10)
def test_etcd_starts_after_a_failed_conversion_and_each_original_stays(
    snapshot: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise DiskError("full")

    data = tmp_path / "data"
    restore_as_talos(snapshot, data)
    with monkeypatch.context() as patch, pytest.raises(DiskError):
        patch.setattr(restore, "write_identity", fail)
        convert(data)
    assert os.listdir(data) == ["member"]
    with Etcd(data, member="n1"), pytest.raises(CallerError, match="running etcd"):
        convert(data)
    convert(data)
    shutil.rmtree(data / "member")
    shutil.copytree(data / "etcd-original-1/member", data / "member")
    check_serves(Node(data, "--name=n1", "--auto-migrate"))
    assert files(data / "etcd-original-1") == files(data / "etcd-original-2")


@pytest.mark.parametrize("half", ["member", f"migrated/{UNFINISHED}/member"])
def test_half_a_member_is_never_put_in_place(tmp_path: Path, half: str) -> None:
    (tmp_path / UNFINISHED / half).mkdir(parents=True)
    convert(tmp_path)
    with pytest.raises(ConfigError, match="has not finished"):
        open_data_dir(str(tmp_path))
