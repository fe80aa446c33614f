"""The archiver on real servers: restores are exact, and no gap is silent."""

import gc
import json
import math
import shutil
import subprocess
import sys
import threading
import time
import tomllib
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvnode import delete, put
from kvnode.backup import capture, clocks, snapshot_backup
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.change_reader import NotArchivedError
from kvnode.backup.files.changes import list_timelines
from kvnode.backup.files.encryption import AgeKeys
from kvnode.backup.files.storage import Folder
from kvnode.backup.restore.lineages import Lineages, list_recovery_windows
from kvnode.backup.restore.recovery_windows import time_text
from kvnode.backup.restore.restore_point import choose
from kvnode.base.errors import DiskError, UnavailableError
from kvnode.base.limits import ENDED_LEASE_SECONDS, REVISION_BUMP
from kvnode.cli.main import run
from kvnode.client.client import Client
from kvnode.client.links.link import ConnectionLost
from tests.support.files.archives import Following, hurry, live, restored
from tests.support.files.handmade_archives import add_changes
from tests.support.paths import ROOT
from tests.support.servers.etcd import Etcd, require
from tests.support.servers.node import Node
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def quick_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    hurry(monkeypatch)


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Node(tmp_path_factory.mktemp("cluster") / "data") as node:
        yield f"http://{node.address}"


@pytest.fixture
def client(url: str) -> Iterator[Client]:
    with Client(url, 60) as client:
        client.delete("", prefix=True)
        yield client


@pytest.fixture
def archive(tmp_path: Path) -> Archive:
    return Archive(Folder(str(tmp_path / "archive")))


def kvnode(archive: Archive, *words: object) -> int:
    return run(["backup", *map(str, words), "--archive", archive.storage.location])


def listed(archive: Archive, capfd: pytest.CaptureFixture[str]) -> list[str]:
    capfd.readouterr()
    assert kvnode(archive, "list", "-w", "json") == kvnode(archive, "list") == 0
    rows, *lines = capfd.readouterr().out.splitlines()
    kinds = [row["type"] for row in json.loads(rows) if row["type"] not in ("backup", "lineage")]
    assert kinds == [line.split()[0] for line in lines[-len(kinds) :]]
    return kinds


def moment() -> int:
    """Returns a time that is after all earlier writes, and before all later ones."""
    time.sleep(0.003)
    now = clocks.now_ms()
    time.sleep(0.003)
    return now


@pytest.mark.smoke
def test_a_restore_has_the_keys_and_leases_of_its_time(
    url: str, client: Client, archive: Archive, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """The snapshot has a lease that ends later. That drops no write after it."""
    old = client.grant(500).id
    client.put("old", "1", lease=old)
    with Following(archive, url) as following:
        following.wait(client)
        new = client.grant(700).id
        client.put("new", "2", lease=new)
        client.put("old", "3", lease=old)
        following.wait(client)
        client.revoke(old)
        client.put("after", "4")
        following.wait(client)
    brief = client.grant(900).id
    revision, at_ms = client.put("brief", "5", lease=brief).revision, moment()
    expected = live(client)
    client.revoke(brief)
    client.delete("", prefix=True)
    with Following(archive, url) as following:
        period = following.wait(client)
    assert len(list_recovery_windows(archive)) == len(period.snapshots) == 1
    for archived_revision in range(period.first, period.last + 1):
        assert restored(archive, revision=archived_revision) == live(client, archived_revision)
    assert kvnode(archive, "restore", "--at", time_text(at_ms), "--data-dir", tmp_path / "r") == 0
    with Node(tmp_path / "r") as node, Client(f"http://{node.address}", 60) as second:
        assert live(second) == expected
        assert second.range("any").revision == period.last + REVISION_BUMP
        assert second.time_to_live(new, keys=True).keys == [b"new"]
        assert [second.time_to_live(id).granted_ttl for id in (new, brief)] == [
            700,
            ENDED_LEASE_SECONDS,
        ]
        assert (
            second.range("new", stamps=True).kvs
            == client.range("new", revision=revision, stamps=True).kvs
        )

        # The restored cluster backs up to the same place.
        with Following(archive, f"http://{node.address}") as following:
            following.wait(second)
            second.put("later", "6")
            following.wait(second)
        assert len(list_timelines(archive.storage)) == 2
        assert kvnode(archive, "verify", "--against", url) == 1
        assert kvnode(archive, "restore", "--data-dir", tmp_path / "asks") == 1
        out, err = capfd.readouterr()
        assert err.count("several lineages could be the newest") == 2
        (retire,) = (line.split() for line in out.splitlines() if "backup retire" in line)
        assert run(retire[1:]) == 0
        assert restored(archive) == live(second)
        assert restored(archive, time_ms=at_ms) == expected


def test_a_lease_ends_although_its_lookup_has_failed(
    url: str, client: Client, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a lock from the cluster's last second would be held for ever."""

    async def fail(*_: Any, **__: Any) -> None:
        raise UnavailableError("no leader")

    with Following(archive, url) as following:
        following.wait(client)
        lease = client.grant(700).id
        with monkeypatch.context() as patch:
            patch.setattr(capture.WatchClient, "time_to_live", fail)
            client.put("lock", "1", lease=lease)
            following.wait(client)
        client.put("other", "2")
        following.wait(client)
    assert [batch.leases for batch in choose(archive).changes()] == [{lease: 0}, {lease: 700}]


def test_two_archivers_write_one_timeline(url: str, client: Client, archive: Archive) -> None:
    with Following(archive, url) as following, Following(archive, url) as other:
        first = following.wait(client).last
        wait_until(lambda: following.log and other.log, "both follow")
        for number in range(60):
            client.put(f"key{number % 7}", str(number))
            time.sleep(0.004)
        following.wait(client)
    (period,) = list_recovery_windows(archive)
    revisions = [
        event.kv.mod_revision
        for changes in period.reader.read(first + 1, period.last)
        for event in changes.events()
    ]
    assert revisions == list(range(first + 1, first + 61))
    for revision in revisions[::20]:
        assert restored(archive, revision=revision) == live(client, revision)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("missed", [0, 1, 2])
def test_a_compaction_leaves_a_listed_gap(
    url: str,
    client: Client,
    archive: Archive,
    tmp_path: Path,
    missed: int,
    capfd: pytest.CaptureFixture[str],
) -> None:
    """The compacted revision is a deletion. If the archive has it, there is no gap."""
    for key in "abcd":
        client.put(key, "1")
    with Following(archive, url) as following:
        following.wait(client)
        client.delete("a")
        following.wait(client)
    inside = moment()
    for key in "bc"[:missed]:
        client.delete(key)
    client.compact(client.range("any").revision, physical=True)
    with Following(archive, url) as following:
        following.wait(client)
        client.put("e", "2")
        following.wait(client)
    assert restored(archive) == live(client)
    assert listed(archive, capfd) == (["period", "gap", "period"] if missed else ["period"])
    status = kvnode(archive, "restore", "--at", time_text(inside), "--data-dir", tmp_path / "r")
    assert status == bool(missed) != (tmp_path / "r").exists()
    assert ("it has a gap from" in capfd.readouterr().err) == bool(missed)


class Stalling(Folder):
    """A storage that hangs, and then fails once, while `works` is not set."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.works, self.hangs = threading.Event(), threading.Event()
        self.works.set()

    def write(self, name: str, data: bytes) -> None:
        if not self.works.is_set():
            self.hangs.set()
            self.works.wait()
            raise DiskError("timed out")
        super().write(name, data)


def test_a_stalled_bucket_stops_the_reading_and_raises_the_lag(
    url: str, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(capture, "FILE_BYTES", 50_000)
    storage = Stalling(str(tmp_path))
    with Following(Archive(storage), url) as following:
        archiver = following.archiver
        following.wait(client)
        idle_since = time.monotonic()
        wait_until(
            lambda: archiver.lag() < (time.monotonic() - idle_since) / 3,
            "an idle cluster has no lag",
        )
        storage.works.clear()
        try:
            wait_until(lambda: storage.hangs.is_set() and archiver.lag() > 0.5, "the lag rises")
            for number in range(100):
                last = client.put(f"key{number % 5}", bytes(40_000)).revision
            stalled_at = time.monotonic()
            assert archiver._capture
            events = archiver._capture.events
            wait_until(lambda: events.size >= 50_000, "the buffer is full")
            wait_until(lambda: time.monotonic() > stalled_at + 0.3, "the lag rises")
            assert events.last < last and archiver.lag() > 0.8
        finally:
            storage.works.set()
        following.wait(client)
        wait_until(lambda: archiver.lag() < time.monotonic() - stalled_at, "the lag falls")
    assert restored(following.archive) == live(client)
    assert len(list_recovery_windows(following.archive)) == 1


def test_a_stuck_watch_raises_the_lag_and_is_replaced(
    url: str, client: Client, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member answers reads and progress requests, but its watch delivers no events."""
    stuck, real = threading.Event(), capture.WatchClient.watch_stream

    async def watch_stream(self: capture.WatchClient) -> object:
        stream = await real(self)
        receive, is_first = stream.receive, not stuck.is_set()

        async def filtered() -> bytes | None:
            while (body := await receive()) and is_first and b"hidden" in body:
                pass
            return body

        stream.receive = filtered  # type: ignore[method-assign]
        return stream

    monkeypatch.setattr(capture.WatchClient, "watch_stream", watch_stream)
    monkeypatch.setattr(capture, "STALL_SECONDS", 3600)
    with Following(archive, url) as following:
        last = following.wait(client).last
        stuck.set()
        client.put("hidden", "1")
        written_at, written_ms = time.monotonic(), moment()
        wait_until(lambda: time.monotonic() > written_at + 0.4, "time passes")
        assert following.archiver.lag() > 0.4
        (period,) = list_recovery_windows(archive)
        assert period.last == last and period.end_ms < written_ms
        assert following.archiver._capture
        following.archiver._capture._stall_seconds = 0
        following.wait(client)
    assert any("the watch is stuck" in line for line in following.log)
    assert restored(archive) == live(client)


def test_ended_watches_leave_no_clients_in_memory(
    url: str, client: Client, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Python's own collections are too rare in an archiver, so the test switches them off."""
    breaks, real = 4, capture.WatchClient.watch_stream
    clients: list[weakref.ref[capture.WatchClient]] = []

    async def lose_connection() -> None:
        raise ConnectionLost("the test has broken the watch")

    async def watch_stream(self: capture.WatchClient) -> object:
        clients.append(weakref.ref(self))
        stream = await real(self)
        if len(clients) <= breaks:
            stream.receive = lose_connection  # type: ignore[method-assign]
        return stream

    monkeypatch.setattr(capture.WatchClient, "watch_stream", watch_stream)
    gc.disable()
    try:
        with Following(archive, url) as following:
            following.wait(client)
            # The archiver still held the last broken one when it freed the others.
            assert [reference() for reference in clients[: breaks - 1]] == [None] * (breaks - 1)
    finally:
        gc.enable()


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("native", [False, True])
def test_a_revision_above_the_clients_memory_limit(
    archive: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, native: bool
) -> None:
    """Each event repeats the message. The probes wait until the events are read."""
    monkeypatch.setattr(capture, "TICK_SECONDS", 0.005)
    with (
        Node(tmp_path / "data", f"--max-client-bytes={4 << 20}") as node,
        Client(url := node.endpoint if native else f"http://{node.address}", 60) as client,
    ):
        with Following(archive, url) as following:
            following.wait(client)
            client.publish(dict.fromkeys(map(str, range(30_000)), ""), message="m" * 1000)
            following.wait(client)
        with Following(archive, url) as following:  # It reads that revision again.
            following.wait(client)
            last = client.put("last", "1").revision
            following.wait(client)
        assert not [line for line in following.log if "has ended" in line]
    assert [(period.first, period.last) for period in list_recovery_windows(archive)] == [(1, last)]


def test_a_change_of_users_takes_a_snapshot_and_the_older_one_must_be_named(
    url: str, client: Client, archive: Archive, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with Following(archive, url) as following:
        following.wait(client)
        client.put("between", "1")
        client.role_add("reader")
        wait_until(lambda: len(archive.backups()) == 2, "a second snapshot")
    client.role_delete("reader")
    older, newer = archive.backups()
    archive.storage.write(f"{newer.name}/{newer.parts[0]}", b"damaged")
    assert restored(archive, keys_only=True) == live(client)
    assert kvnode(archive, "restore", newer.name, "--data-dir", tmp_path / "r") == 1
    assert "checksum" in capfd.readouterr().err
    assert kvnode(archive, "restore", "--data-dir", tmp_path / "r") == 1
    advice = capfd.readouterr().err.partition("older users and roles, give ")[2].split()
    assert kvnode(archive, "restore", *advice, "--data-dir", tmp_path / "r") == 0
    assert f"members with: {older.name} --at {newer.revision} " in capfd.readouterr().out


@pytest.mark.smoke
def test_the_restore_test_compares_with_the_cluster(
    url: str,
    client: Client,
    archive: Archive,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with Following(archive, url) as following:
        following.wait(client)
        client.publish({f"key{number}": "right" for number in range(150)})
        following.wait(client)
        assert kvnode(archive, "verify", "--against", url) == 0
        assert "its 150 keys equal the cluster's" in capfd.readouterr().out
        unpack = type(archive.files).unpack
        with monkeypatch.context() as patch:
            patch.setattr(
                type(archive.files),
                "unpack",
                lambda *all: (
                    [b"".join(unpack(*all)).replace(b"right", b"wrong")]
                    if "changes" in all[1]
                    else unpack(*all)
                ),
            )
            assert kvnode(archive, "verify", "--against", url) == 1
            assert "differs from the cluster" in capfd.readouterr().err
    monkeypatch.setattr("kvnode.restore_check.WAIT_SECONDS", 0.2)  # The archiver is dead now.
    assert kvnode(archive, "verify", "--against", url) == 1
    assert "check that the archiver runs" in capfd.readouterr().err


@pytest.mark.parametrize("lost", [".", "changes", "*.json"])
def test_a_deleted_archive_raises_the_lag_until_a_new_snapshot_is_stored(
    url: str,
    client: Client,
    archive: Archive,
    tmp_path: Path,
    lost: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with Following(archive, url) as following:
        following.wait(client)
        client.put("key", "1")
        following.wait(client)
        may_download, download = threading.Event(), snapshot_backup.download
        monkeypatch.setattr(
            snapshot_backup,
            "download",
            lambda *all, **more: may_download.wait(90) and download(*all, **more),
        )
        root = tmp_path / "archive"
        (root if lost == "." else next(root.glob(lost))).rename(tmp_path / "deleted")
        wait_until(lambda: following.archiver.lag() == math.inf, "the loss is noticed")
        may_download.set()
        wait_until(lambda: following.archiver.lag() < math.inf, "a new snapshot is stored")
        assert following.archiver.losses == 1
    assert restored(archive) == live(client)


def test_a_timeline_is_left_if_another_cluster_writes_to_it(
    url: str, client: Client, archive: Archive
) -> None:
    with Following(archive, url) as following:
        period = following.wait(client)
        add_changes(archive, period.last + 1, [moment()], period.timeline)
        wait_until(lambda: len(list_recovery_windows(archive)) == 2, "a second timeline")
    with pytest.raises(NotArchivedError, match="several lineages"):
        choose(archive)


@pytest.mark.slow(seconds=8)
def test_a_cloned_vm_gets_a_lineage_of_its_own(archive: Archive, tmp_path: Path) -> None:
    with Node(tmp_path / "data") as node, Client(node.endpoint, 60) as client:
        client.put("site", "both")
    shutil.copytree(tmp_path / "data", tmp_path / "copy", ignore=shutil.ignore_patterns("run"))
    with (
        Node(tmp_path / "data") as node,
        Node(tmp_path / "copy") as copied,
        Client(node.endpoint, 60) as client,
        Client(copied.endpoint, 60) as copy,
        Following(archive, node.endpoint) as following,
    ):
        following.wait(client)
        client.publish({"site": "production", "other": "key"})
        copy.put("site", "copy")
        following.wait(client)
        for source in client, copy, client, copy:
            snapshot_backup.take(source, archive)
        with Following(archive, copied.endpoint) as other:
            other.wait(copy)
        left = Lineages(archive).unretired
        assert [len(lineage.plain_backups) for lineage in left] == [2, 2]
        assert [restored(archive, name=lineage.name) for lineage in left] == [
            live(client),
            live(copy),
        ]


def test_the_archivers_clock_dates_and_expires_nothing(
    url: str, client: Client, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Following(archive, url, every=0.1) as following:
        wait_until(lambda: len(archive.backups()) > 1, "two snapshots")
    for module in "capture", "archiver":
        monkeypatch.setattr(f"kvnode.backup.{module}.now_ms", lambda: clocks.now_ms() + 10**10)
    has_pruned = threading.Event()
    monkeypatch.setattr("kvnode.backup.archiver.merge", lambda *_: has_pruned.set())
    with Following(archive, url, keep=86_400) as following:
        wait_until(has_pruned.is_set, "it has pruned")
        assert following.wait(client).end_ms <= clocks.now_ms()
    assert not archive.storage.listing("expired").files


def test_the_archiver_merges_each_finished_hour(
    url: str, client: Client, archive: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in "files.merged_files", "archiver":
        monkeypatch.setattr(f"kvnode.backup.{module}.HOUR_MS", 400)
    with Following(archive, url) as following:
        following.wait(client)
        wait_until(
            lambda: client.put("key", "1") and list(tmp_path.glob("*/*/*/merged/0*")),
            "a merged file",
        )
        following.wait(client)
        assert not following.archiver.losses
    assert restored(archive) == live(client)


def test_the_extra_backup_suffices_to_archive_and_verify() -> None:
    """--archive and a restore need two more extras. The archiver itself loads neither."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert "kvnode[import,server]" in project["optional-dependencies"]["backup"]
    code = "import sys, kvnode.backup.archiver, kvnode.restore_check; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60).split()
    assert not {"kvnode.pipeline", "kvnode.server", "cryptography", "lmdb", "yaml"} & set(loaded)


@pytest.mark.slow(seconds=5)
@pytest.mark.parametrize("writes", [1, 3, 5])
@pytest.mark.parametrize("encrypted", [False, True])
def test_etcd_is_rewound_under_the_same_cluster_id(
    tmp_path: Path, writes: int, encrypted: bool
) -> None:
    """The rewound cluster is behind the archive's last revision, at it, or past it."""
    require("etcd")
    import pyrage

    key = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(str(key))
    location = Folder(str(tmp_path / "archive"))
    writer = Archive(location, AgeKeys([str(key.to_public())] * encrypted))
    reader = Archive(location, AgeKeys((), [str(tmp_path / "key")]))
    etcd = Etcd(tmp_path / "etcd")
    url, states = f"http://{etcd.address}", []
    for value, count in ("lost", 3), ("kept", writes):
        with etcd, Client(url, 60) as client:
            for number in range(count):
                client.put(f"key{number}", value)
            with Following(writer, url) as following:
                wait_until(lambda: len(writer.backups()) == len(states) + 1, "a snapshot")
                following.wait(client)
                states.append((moment(), live(client)))
                following.wait(client)
        shutil.rmtree(tmp_path / "etcd")
    if writes < 3 or not encrypted:  # Otherwise nothing can be compared, so it is a gap.
        with pytest.raises(NotArchivedError, match="several lineages"):
            choose(reader)
    else:
        assert restored(reader) == states[-1][1]
    assert restored(reader, time_ms=states[0][0]) == states[0][1]
    assert restored(reader, time_ms=states[1][0]) == states[1][1]
    if writes == 3 and not encrypted:
        with pytest.raises(NotArchivedError, match="several lineages"):
            choose(reader, revision=4)


@pytest.mark.slow(seconds=5)
def test_another_etcd_ends_with_the_same_change(archive: Archive, tmp_path: Path) -> None:
    require("etcd")
    etcd = Etcd(tmp_path / "etcd")
    url, states = f"http://{etcd.address}", []
    for site in "production", "copy":
        with etcd, Client(url, 60) as client:
            if not states:
                with Following(archive, url) as following:
                    following.wait(client)
            client.put("site", site)
            client.put("heartbeat", "ok")
            with Following(archive, url) as following:
                following.wait(client)
            states.append(live(client))
        shutil.rmtree(tmp_path / "etcd")
    assert [
        restored(archive, name=lineage.name) for lineage in Lineages(archive).unretired
    ] == states


@pytest.mark.slow(seconds=5)
@pytest.mark.parametrize("product", [Node, Etcd])
def test_restarts_and_compactions_cause_no_ambiguity(
    product: type[Node | Etcd], archive: Archive, tmp_path: Path
) -> None:
    """The compaction ends before, at or after a revision that both puts and deletes."""
    if product is Etcd:
        require("etcd")
    server = product(tmp_path / "data")
    for offset in -1, 0, 1, 0:
        with server, Client(url := f"http://{server.address}", 60) as client:
            with Following(archive, url) as following:
                following.wait(client)
                client.put("a", "1", lease=client.grant(500).id)
                mixed = client.txn(then=[put("z", "1"), delete("a"), put("b", "2")]).revision
                snapshot_backup.take(client, archive)
                following.wait(client)
            client.put("z", "2")
            client.compact(mixed + offset, physical=True)
            snapshot_backup.take(client, archive)
            assert restored(archive) == live(client)


def test_etcd_has_times_of_arrival(
    archive: Archive, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    require("etcd")
    with Etcd(tmp_path / "etcd") as etcd, Client(url := f"http://{etcd.address}", 60) as client:
        with Following(archive, url) as following:
            following.wait(client)
            client.put("key", "seen")
            seen_ms, expected = following.wait(client).end_ms, live(client)
        client.put("key", "missed")
        missed_ms = moment()
        with Following(archive, url) as following:
            following.wait(client)
            assert kvnode(archive, "verify", "--against", url) == 0
        assert restored(archive, time_ms=seen_ms) == expected
        assert restored(archive, time_ms=missed_ms) == expected  # That write arrived later.
        assert restored(archive) == live(client)
    assert listed(archive, capfd) == ["period"]
