"""Runs the `kvnode backup` examples of the guides against a folder and against S3."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from obstore.store import from_url
from pyrage import x25519

from kvnode import pipeline
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import open_storage
from kvnode.base.limits import ENDED_LEASE_SECONDS
from kvnode.base.text.times import format_iso, from_ms
from kvnode.cli.fault import EXIT_DATA_LOST
from kvnode.cli.main import run
from kvnode.client.client import Client
from tests.support.checkers.pages import shell_blocks
from tests.support.files.archives import ArchiverProcess, wait_archived
from tests.support.servers.cluster import Cluster
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import ROOT, Node
from tests.support.servers.s3 import s3_bucket

GUIDE = shell_blocks((ROOT / "docs/guides/backup-and-restore.md").read_text(), depth=3)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("cluster") / "data") as node:
        yield node


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """An S3 server with the bucket that the examples use."""
    with s3_bucket(monkeypatch):
        yield


@pytest.mark.slow(seconds=20)
def test_documented_backup_commands_work(
    cluster: Node,
    s3: None,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("KVNODE_ENDPOINTS", f"http://{cluster.address}")
    with Client(f"http://{cluster.address}") as client:
        for value in ("first", "second", "third"):
            client.put("key", value)
        before = client.status().header.revision
    blocks = GUIDE["Take a snapshot backup"] + GUIDE["Save a single snapshot"]
    blocks += GUIDE["Disaster recovery: restore a cluster"] + GUIDE["Restore an earlier revision"]
    output = {}
    for command in "".join(blocks).replace("/var/", f"{tmp_path}/").splitlines():
        words = shlex.split(command)
        if words[0] == "export":
            for word in words[1:]:
                monkeypatch.setenv(*word.split("=", 1))
        elif words[:2] == ["kvnode", "serve"]:
            restored = words[-1]
        elif words[0] == "kvnode":
            assert run(words[1:]) == 0, command
            output[" ".join(words[1:3])] = capfd.readouterr().out
    # A backup that never got its manifest counts as interrupted, so the next one reuses its data.
    storage = open_storage("s3://backups/kvnode")
    listing = storage.listing()
    storage.remove([*listing.files, *(f"{folder}/.complete" for folder in listing.folders)])
    assert run(["backup", "--archive", "s3://backups/kvnode"]) == 0
    assert run(["backup", "verify", "--archive", "s3://backups/kvnode"]) == 0
    assert "revisions 1 to 4, " in output["backup list"] and ": intact\n" in output["backup verify"]
    with Node(Path(restored)) as node, Client(f"http://{node.address}") as client:
        found = client.range("", prefix=True)
        assert [kv.value for kv in found.kvs] == [b"second"]
        assert found.header.revision == 1_000_000_004
    # The cluster recorded the backup without changing its keys or its revision.
    with urllib.request.urlopen(f"http://{cluster.address}/metrics") as page:
        (age,) = re.findall(r"^kvnode_backup_age_seconds (\S+)", page.read().decode(), re.M)
    assert 0 <= float(age) < 600
    with Client(f"http://{cluster.address}") as client:
        assert client.status().header.revision == before

    for part in (tmp_path / "backups/kvnode").glob("*/*"):
        part.write_bytes(part.read_bytes()[:-1])
    assert run(["backup", "verify", "--archive", f"{tmp_path}/backups/kvnode"]) == 1
    assert ": corrupt: " in capfd.readouterr().err


@pytest.mark.slow(seconds=10)
def test_each_stage_shows_its_progress(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    def stages(*words: str) -> str:
        assert run([*words, "--progress"]) == 0
        text = re.sub(r"\x1b\[.*?[a-zA-Z]", " ", capfd.readouterr().err)
        return " ".join(dict.fromkeys(re.findall(r"[a-z]+ing\b", text)))

    file, location = str(tmp_path / "backup.db"), f"--archive={tmp_path}/backups"
    with Node(tmp_path / "data") as node, Client(node.endpoint, 60) as client:
        for number in range(5):
            client.put(f"key-{number}", bytes(1_000_000))
        endpoint = f"--endpoints=http://{node.address}"
        assert stages("snapshot", "save", file, endpoint) == "downloading"
        assert stages("backup", location, endpoint) == "downloading counting storing verifying"
    assert stages("backup", "verify", location) == "verifying"
    assert stages("snapshot", "save", file, f"--data-dir={node.data_dir}") == "saving"
    assert stages("snapshot", "status", file) == "verifying counting"
    restored = f"--data-dir={tmp_path}/restored"
    assert stages("snapshot", "restore", file, restored) == "scanning restoring indexing"


@pytest.mark.smoke
def test_a_second_restore_does_not_reuse_revisions(
    cluster: Node, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    location = f"--archive={tmp_path}/backups"

    def restore(folder: str, *words: str) -> list[str]:
        """Returns the arguments for the other members."""
        assert run(["backup", "restore", location, f"--data-dir={tmp_path / folder}", *words]) == 0
        output = capfd.readouterr()
        assert ("downloading" in output.err) == ("--progress" in words)
        return output.out.partition("other members with: ")[2].split()

    assert run(["backup", location, f"--endpoints=http://{cluster.address}"]) == 0
    first = restore("first", "--progress")
    with Node(tmp_path / "first") as node, Client(node.endpoint) as client:
        seen = client.put("after", "the restore").revision
        assert run(["backup", location, f"--endpoints=http://{node.address}"]) == 0
        # A restore would ask now. The backup does not count, so that an alert fires.
        assert "a restore would ask" in capfd.readouterr().err
        with urllib.request.urlopen(f"http://{node.address}/metrics") as page:
            assert b"\nkvnode_backup_age_seconds " not in page.read()
    _, _, revision, _, bump = restore("second", first[0])
    assert int(revision) + int(bump) == seen + 1_000_000_000
    assert restore("other", *first) == first


def test_a_restored_lock_ends(cluster: Node, tmp_path: Path) -> None:
    location = f"--archive={tmp_path}/backups"
    with Client(cluster.endpoint, 60) as client:
        lease = client.grant(600).id
        held = client.put("lock", "", lease=lease).revision
        client.revoke(lease)
    assert run(["backup", location, f"--endpoints={cluster.address}"]) == 0
    assert run(["backup", "restore", location, f"--at={held}", f"--data-dir={tmp_path}/new"]) == 0
    with Node(tmp_path / "new") as node, Client(node.endpoint, 60) as client:
        found = client.time_to_live(lease, keys=True)
        assert (found.granted_ttl, found.keys) == (ENDED_LEASE_SECONDS, [b"lock"])


def test_backup_of_etcd(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    location = str(tmp_path / "backups")
    with Etcd(tmp_path / "etcd") as etcd:
        assert run(["backup", "--archive", location, "--endpoints", f"http://{etcd.address}"]) == 0
    output = capfd.readouterr()
    assert output.err == "" and " is verified: revision 1, " in output.out
    assert output.out.endswith(f" at {location}\n")


@pytest.mark.slow(seconds=15)
def test_a_snapshot_without_a_quorum_is_saved_but_may_lack_data(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    pair = Cluster(tmp_path, 2)
    try:
        pair.start()
        (follower,) = pair.followers()
        save = ["snapshot", "save", f"--endpoints={follower.address}"]
        assert run([*save, f"{tmp_path}/current.db"]) == 0
        pair.leader().kill()
        assert run([*save, f"{tmp_path}/stale.db"]) == EXIT_DATA_LOST
    finally:
        pair.kill()
    assert "may lack the latest writes" in capfd.readouterr().err
    assert run(["snapshot", "status", f"{tmp_path}/stale.db"]) == 0


def test_documented_encryption_works_with_the_real_age_and_zstd(
    cluster: Node, tmp_path: Path
) -> None:
    if not (shutil.which("age") and shutil.which("zstd")):
        pytest.skip("age or zstd is missing: run tools/test_packages.sh")
    script = "".join(GUIDE["Encrypt backups"]).replace("/var/", f"{tmp_path}/")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        env=os.environ | {"KVNODE_ENDPOINTS": f"http://{cluster.address}", "PATH": path},
        timeout=120,
    )
    assert done.returncode == 0 and ": intact\n" in done.stdout, done.stderr
    assert [part.suffix for part in tmp_path.glob("backups/kvnode/*/[0-9]*")] == [".age"]
    # A restore checks the hash at the end of the snapshot.
    assert run(["snapshot", "restore", f"{tmp_path}/backup.db", f"--data-dir={tmp_path}/own"]) == 0


@pytest.mark.slow(seconds=20)
def test_an_encrypted_archive_in_s3_restores_and_rolls_back_but_shows_nothing(
    s3: None, tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the commands that read get the private key."""
    location, identity = "s3://backups/prod", x25519.Identity.generate()
    archive = Archive(open_storage(location))
    with Node(tmp_path / "live") as node, Client(node.endpoint, timeout=60) as client:
        monkeypatch.setenv("KVNODE_ENDPOINTS", url := f"http://{node.address}")
        client.put("/shop/secret-early", "secret value")
        with ArchiverProcess(
            location, url, "--keep", "30d", f"--encrypt-to={identity.to_public()}"
        ):
            wait_archived(archive, client)
            pipeline.plan(client, {"secret-late": "secret value"}, prefix="/shop/").apply(
                message="secret message"
            )
            before = format_iso(from_ms(wait_archived(archive, client).end_ms - 1))
            client.delete("/shop/", prefix=True)
            client.compact(client.put("/other", "stays").revision)
            wait_archived(archive, client)
        (tmp_path / "key").write_text(str(identity))
        monkeypatch.setenv("KVNODE_IDENTITY", f"{tmp_path}/key")
        for command in (
            f"backup restore --archive {location} --at {before} --data-dir {tmp_path}/restored",
            f"history --archive {location} --prefix /shop/ --since 7d",
            f"rollback --archive {location} --prefix /shop/ --at {before}",
        ):
            assert run(command.split()) == 0, command
        assert re.search(r"127\.0\.0\.1.*secret message", capfd.readouterr().out)
        shop = [b"/shop/secret-early", b"/shop/secret-late"]
        assert [kv.key for kv in client.range("", prefix=True).kvs] == [b"/other", *shop]
    with Node(tmp_path / "restored") as node, Client(node.endpoint, timeout=60) as client:
        assert [kv.key for kv in client.range("", prefix=True).kvs] == shop
    bucket = from_url(location, client_options={"allow_http": True})
    names = [row["path"] for page in bucket.list() for row in page]
    with_contents = filter(archive.storage.read, names)
    assert {name.rpartition(".")[2] for name in with_contents} - {"merged"} == {"age", "json"}
    for name in names:
        assert not re.search(rb"secret|shop|127\.0\.0", name.encode() + archive.storage.read(name))
