"""The archiver as a process, while it, its bucket's other users or the cluster are killed."""

import json
import random
import re
import shlex
import shutil
import signal
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from kvnode import put
from kvnode.backup.clocks import storage_ms
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.change_reader import NotArchivedError
from kvnode.backup.files.storage import Folder, open_storage
from kvnode.backup.restore.lineages import Lineages, list_recovery_windows
from kvnode.backup.restore.recovery_windows import time_text
from kvnode.cli.main import run
from kvnode.client.client import Client
from tests.deploy.kubernetes import SECONDS_MAX, ApiServer, Namespace
from tests.faults.disk import disk_faults
from tests.support.checkers.pages import shell_blocks
from tests.support.files.archives import (
    ArchiverProcess,
    Following,
    hurry,
    live,
    restored,
    wait_archived,
)
from tests.support.paths import ROOT
from tests.support.servers.cluster import Cluster
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node
from tests.support.servers.s3 import s3_bucket
from tests.support.waiting import wait_until


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("in_s3", [False, True])
def test_the_documented_commands_work(
    tmp_path: Path, in_s3: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    location = "s3://backups/prod" if in_s3 else str(tmp_path / "backups")
    guide = shell_blocks((ROOT / "docs/guides/backup-and-restore.md").read_text(), depth=3)
    text = "".join(
        guide["Set up continuous backup"]
        + guide["Verify the backup with a restore test"]
        + guide["Free space in the backup archive"]
        + guide["Point-in-time recovery (PITR)"]
    )
    text = text.replace("/var/backups/kvnode", location)
    text = text.replace("/var/lib/kvnode", str(tmp_path / "restored"))
    follow, listing, verify, *prunes, restore, _ = (
        shlex.split(line)[1:] for line in re.findall(r"^kvnode .*", text, re.MULTILINE)
    )
    bucket = s3_bucket(monkeypatch) if in_s3 else nullcontext()
    with bucket, Node(tmp_path / "data") as node, Client(url := f"http://{node.address}") as client:
        archive = Archive(open_storage(location))
        assert follow[:4] == ["backup", "--archive", location, "--follow"]
        with ArchiverProcess(location, url, *follow[4:-2]) as archiver:
            wait_archived(archive, client)
            client.put("key", "wanted")
            at_ms, expected = wait_archived(archive, client).end_ms, live(client)
            client.delete("key")
            wait_archived(archive, client)
            wait_until(lambda: archiver.lag() < 5, "the lag is small")
            assert run([*verify[:-1], url]) == 0
        assert [run(words) for words in (listing, *prunes)] == [0, 0, 0]
        assert run([time_text(at_ms) if word.startswith("2027") else word for word in restore]) == 0
    with Node(tmp_path / "restored") as node, Client(f"http://{node.address}") as client:
        assert live(client) == expected


@pytest.mark.slow(seconds=45)
def test_two_archivers_are_killed_while_they_prune(tmp_path: Path) -> None:
    archive, chance = Archive(Folder(str(tmp_path / "archive"))), random.Random(1)
    with Node(tmp_path / "data") as node, Client(url := f"http://{node.address}", 60) as client:
        archivers = [
            ArchiverProcess(archive.storage.location, url, "--every=2s", "--keep=6s")
            for _ in range(2)
        ]
        try:
            for archiver in archivers:
                archiver.start()
            first = wait_archived(archive, client).first
            for _ in range(12):
                for number in range(chance.randrange(300)):
                    client.put(f"key{chance.randrange(50)}", str(number))
                    time.sleep(0.005)
                client.delete("key1", prefix=True)
                (victim := chance.choice(archivers)).kill()
                victim.begin()
                assert run(["backup", "prune", "--archive", archive.storage.location]) == 0
                for period in list_recovery_windows(archive):
                    oldest = period.first
                    try:
                        assert restored(archive, revision=oldest) == live(client, oldest)
                    except NotArchivedError:  # pruning was faster
                        assert list_recovery_windows(archive)[0].first > oldest
            wait_until(
                lambda: list_recovery_windows(archive)[0].first > first, "a snapshot expires", 90
            )
            assert run(["backup", "verify", f"--archive={tmp_path}/archive", "--against", url]) == 0
        finally:
            for archiver in archivers:
                archiver.kill()
        (period,) = list_recovery_windows(archive)
        assert period.first > first
        for revision in {*range(period.first, period.last, 97), period.last}:
            assert restored(archive, revision=revision) == live(client, revision)


@pytest.mark.slow(seconds=5)
def test_prune_frees_a_full_volume_and_the_archiver_catches_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if reason := disk_faults.why_not("mount"):
        pytest.skip(reason)
    hurry(monkeypatch)
    with (
        disk_faults.small_disk(tmp_path, 8) as disk,
        Node(tmp_path / "data") as node,
        Client(url := f"http://{node.address}", 60) as client,
        Following(archive := Archive(Folder(str(disk / "archive"))), url) as following,
    ):
        following.wait(client)
        client.put("old", random.randbytes(500_000))
        following.wait(client)
        client.delete("old")
        client.role_add("causes a snapshot")
        wait_until(lambda: len(archive.backups()) == 2, "a second snapshot")
        wait_until(
            lambda: storage_ms(archive.storage) > archive.backups()[1].latest_ms + 1000,
            "it is a second old",
        )
        disk_faults.fill(disk, 0)
        client.put("new", random.randbytes(100_000))
        wait_until(lambda: "No space left" in "".join(following.log), "the volume is full")
        assert run(["backup", "prune", "--archive", archive.storage.location, "--keep=1s"]) == 0
        assert following.wait(client).timeline.startswith("0001-")
        assert restored(archive) == live(client)


@pytest.mark.slow(seconds=25)
@pytest.mark.parametrize("server", [Node, Etcd])
def test_a_revision_of_100_000_changes_is_restored_whole(tmp_path: Path, server: Any) -> None:
    """The deletion is larger than a file. From kvnode, it arrives in many fragments."""
    if server is Etcd and find("etcd") is None:
        pytest.skip(why_missing())
    archive = Archive(Folder(str(tmp_path / "archive")))
    with (
        server(tmp_path / "data") as node,
        Client(url := f"http://{node.address}", 120) as client,
        ArchiverProcess(archive.storage.location, url),
    ):
        wait_archived(archive, client)
        for batch in range(1000):
            client.txn(then=[put(f"{batch:050}/{key:050}", "v") for key in range(100)])
        revision = client.delete("", prefix=True).revision
        period = wait_archived(archive, client)
    (changes,) = period.reader.read(revision, revision)
    assert len(changes.events()) == len(restored(archive, revision=revision - 1)) == 100_000
    assert restored(archive, revision=revision) == []


@pytest.mark.slow(seconds=20)
def test_the_watched_member_freezes_and_the_cluster_is_recovered(tmp_path: Path) -> None:
    archive, cluster = Archive(Folder(str(tmp_path / "archive"))), Cluster(tmp_path, 3)
    try:
        cluster.start()
        frozen, survivor = cluster.followers()
        urls = [f"http://{node.address}" for node in (frozen, survivor, cluster.leader())]
        with (
            ArchiverProcess(archive.storage.location, ",".join(urls)),
            Client(urls[1], 60) as client,
        ):
            wait_archived(archive, client)
            frozen.signal_processes(signal.SIGSTOP, "applier")
            client.put("key", "while the member lags")
            before = wait_archived(archive, client)
            expected = live(client)
            cluster.kill()
            assert run(["recover", "--yes", str(survivor.data_dir)]) == 0
            survivor.start()
            client.put("key", "after the recovery")
            after = wait_archived(archive, client)
            assert before.timeline.startswith("0001-") and after.timeline.startswith("0002-")
            assert restored(archive, name=after.timeline) == live(client)
            assert restored(archive, time_ms=before.end_ms) == expected
    finally:
        cluster.kill()


@pytest.mark.slow(seconds=20)
def test_the_old_site_returns_after_a_standby_has_taken_over(tmp_path: Path) -> None:
    archive, old = Archive(Folder(location := str(tmp_path / "archive"))), Node(tmp_path / "old")

    def archive_a_write(node: Node, value: str) -> tuple[str, list[Any]]:
        url = f"http://{node.address}"
        with node, Client(url, 60) as client, ArchiverProcess(location, url):
            client.put("site", value)
            return wait_archived(archive, client).timeline, live(client)

    abandoned, _ = archive_a_write(old, "both")
    shutil.copytree(old.data_dir, tmp_path / "copy", ignore=shutil.ignore_patterns("run"))
    assert run(["recover", "--yes", "--force", str(old.data_dir)]) == 0
    standby, wanted = archive_a_write(old, "standby")
    lineages = Lineages(archive)
    lineages.retire(lineages.named(abandoned).name)
    assert restored(archive) == wanted
    shutil.rmtree(old.data_dir)
    (tmp_path / "copy").rename(old.data_dir)
    assert archive_a_write(old, "abandoned")[0] == abandoned
    with pytest.raises(NotArchivedError, match=f"{abandoned}.*\n.*{standby}"):
        restored(archive)
    assert restored(archive, name=standby) == wanted


def everything(server: ApiServer) -> dict[str, Any]:
    """Returns all objects by their UID, without those that an API server keeps rewriting."""
    kubectl = Namespace(server, "default").kubectl
    kinds = set(kubectl("api-resources", "--verbs=list", "--output=name").split())
    kinds -= {"componentstatuses", "leases.coordination.k8s.io", "events", "events.events.k8s.io"}
    found = kubectl("get", ",".join(sorted(kinds)), "--all-namespaces", "--output=json")
    return {item["metadata"]["uid"]: item for item in json.loads(found)["items"]}


@pytest.mark.deploy
@pytest.mark.slow(seconds=45)
def test_kubernetes_gets_a_deleted_namespace_back(tmp_path: Path) -> None:
    archive = Archive(Folder(str(tmp_path / "archive")))
    (tmp_path / "members").mkdir()
    cluster = Cluster(tmp_path / "members", 3)
    url = f"http://{cluster.nodes[0].address}"
    server, archiver = (
        ApiServer(tmp_path, [f"--etcd-servers={url}"], "127.0.0.1"),
        ArchiverProcess(archive.storage.location, url),
    )

    def start_api_server() -> None:
        server.start(SECONDS_MAX)
        wait_until(server.is_ready, "the API server is ready", SECONDS_MAX)

    try:
        cluster.start()
        archiver.start()
        start_api_server()
        shop = server.new_namespace("shop")
        shop.kubectl("create", "secret", "generic", "password", "--from-literal=a=b")
        shop.kubectl("create", "deployment", "web", "--image=nginx")
        shop.kubectl("create", "service", "clusterip", "web", "--tcp=80")
        seen = [everything(server)]
        wait_until(
            lambda: seen.append(everything(server)) or seen[-1] == seen[-2],
            "the API server has settled",
            SECONDS_MAX,
        )
        time.sleep(2)
        second_before = time_text((int(time.time()) - 1) * 1000 + 999)
        # No controller runs, so the test empties and finalizes the namespace as that would.
        shop.kubectl("delete", "namespace", "shop", "--wait=false")
        shop.kubectl("delete", "secrets,deployments,services,serviceaccounts", "--all")
        finalized = shop.get("namespace/shop") | {"spec": {"finalizers": []}}
        shop.kubectl(
            "replace",
            "--raw=/api/v1/namespaces/shop/finalize",
            "--filename=-",
            stdin=json.dumps(finalized),
        )
        assert "shop" in json.dumps(seen[-1]) and '"shop"' not in json.dumps(everything(server))
        with Client(url, 60) as client:
            wait_archived(archive, client)
        for process in archiver, server, cluster:
            process.kill()
        members = ",".join(f"{node.data_dir.name}={node.peer_url}" for node in cluster.nodes)
        for node in cluster.nodes:
            shutil.rmtree(node.data_dir)
            assert (
                run(
                    [
                        "backup",
                        "restore",
                        "--archive",
                        archive.storage.location,
                        "--at",
                        second_before,
                        f"--data-dir={node.data_dir}",
                        f"--name={node.data_dir.name}",
                        f"--initial-cluster={members}",
                        f"--initial-advertise-peer-urls={node.peer_url}",
                    ]
                )
                == 0
            )
        cluster.start()
        start_api_server()
        assert everything(server) == seen[-1]
    finally:
        for process in archiver, server, cluster:
            process.kill()
