"""Users and alarms have no revisions, so a restore takes them from a snapshot."""

import shutil
from pathlib import Path

import pytest

from kvnode.backup import archiver
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from kvnode.backup.restore.restore_point import choose
from kvnode.base.fence import MANUAL_FENCE
from kvnode.cli.main import run
from kvnode.client.client import Client
from tests.support.files.archives import Following, hurry
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=10)


@pytest.fixture
def archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Archive:
    hurry(monkeypatch)
    return Archive(Folder(str(tmp_path / "archive")))


def verify(archive: Archive, url: str) -> int:
    return run(["backup", "verify", "--archive", archive.storage.location, "--against", url])


@pytest.mark.parametrize("has_equal_epoch", [False, True])
def test_the_restore_test_finds_the_user_of_a_copy(
    archive: Archive, tmp_path: Path, capfd: pytest.CaptureFixture[str], has_equal_epoch: bool
) -> None:
    """In format 4, the copy would get a lineage of its own."""
    node = Node(tmp_path / "data", env={"KVNODE_TEST_FORMAT": "3"})
    url = f"http://{node.address}"
    with node, Client(url, 60) as client:
        client.put("key", "value")
    shutil.copytree(node.data_dir, tmp_path / "copy")
    with node, Client(url, 60) as client, Following(archive, url) as following:
        following.wait(client)
        following.archiver._is_due = lambda _: False  # It would replace the copy's snapshot.
        with Node(tmp_path / "copy") as copy, Client(copy.endpoint, 60) as untrusted:
            untrusted.user_add("intruder")
            with Following(archive, f"http://{copy.address}"):
                wait_until(lambda: len(archive.backups()) == 2)
        if has_equal_epoch:
            client.user_add("ann")
        assert verify(archive, url) == 1
        assert "only the archive has the user 'intruder'" in capfd.readouterr().err
        del following.archiver._is_due
        client.role_add("any")  # as the error says
        client.role_delete("any")
        assert verify(archive, url) == 0
        assert "not compared" not in capfd.readouterr().err


@pytest.mark.parametrize("flags", [[], ["--follow"]])
def test_a_restore_asks_after_a_copy_has_added_a_user(
    archive: Archive, tmp_path: Path, capfd: pytest.CaptureFixture[str], flags: list[str]
) -> None:
    def back_up(name: str, user: str) -> None:
        count = len(archive.backups())
        with Node(tmp_path / name) as node, Client(node.endpoint, 60) as client:
            client.user_add(user)
            if not flags:
                assert run(["backup", location, f"--endpoints={node.endpoint}"]) == 0
                return
            with Following(archive, f"http://{node.address}"):
                wait_until(lambda: len(archive.backups()) > count)

    location = f"--archive={archive.storage.location}"
    with Node(tmp_path / "original") as node, Client(node.endpoint, 60) as client:
        client.put("key", "value")
    back_up("original", "ann")
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    back_up("original", "bob")
    assert run(["backup", "restore", location, f"--data-dir={tmp_path / 'first'}"]) == 0
    back_up("copy", "intruder")
    assert run(["backup", "restore", location, f"--data-dir={tmp_path / 'second'}"]) != 0
    assert "several lineages" in capfd.readouterr().err


def test_the_restore_test_waits_for_the_snapshot_of_a_new_user(
    archive: Archive,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Node(tmp_path / "data")
    url = f"http://{node.address}"
    is_due = archiver.Archiver._is_due

    def choose_and_allow_snapshots(*args: object, **options: bool) -> object:
        point = choose(*args, **options)
        monkeypatch.setattr(archiver.Archiver, "_is_due", is_due)
        return point

    with node, Client(url, 60) as client, Following(archive, url) as following:
        following.wait(client)
        monkeypatch.setattr(archiver.Archiver, "_is_due", lambda *_: False)
        client.user_add("ann")
        with monkeypatch.context() as patch:
            patch.setattr("kvnode.restore_check.SNAPSHOT_WAIT_SECONDS", 0)
            assert verify(archive, url) == 1
        assert "no snapshot with the cluster's present users" in capfd.readouterr().err
        monkeypatch.setattr("kvnode.restore_check.choose", choose_and_allow_snapshots)
        assert verify(archive, url) == 0
        assert "not compared" not in capfd.readouterr().err


def test_a_restore_drops_fences_and_no_other_alarm(
    archive: Archive, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    location = f"--archive={archive.storage.location}"
    others = {("CORRUPT", 7), ("NOSPACE", MANUAL_FENCE)}
    with Node(tmp_path / "data") as node, Client(node.endpoint, 60) as client:
        for alarm in (("CORRUPT", MANUAL_FENCE), ("CORRUPT", MANUAL_FENCE + 1), *others):
            client.alarms("ACTIVATE", *alarm)
        with Following(archive, f"http://{node.address}") as following:
            following.wait(client)
    assert run(["backup", "restore", location, f"--data-dir={tmp_path / 'new'}"]) == 0
    assert "That fence is dropped" in capfd.readouterr().err
    with Node(tmp_path / "new") as node, Client(node.endpoint, 60) as client:
        assert {(alarm.alarm, alarm.member_id) for alarm in client.alarms().alarms} == others
        assert not client.store_identity().from_upgrade
