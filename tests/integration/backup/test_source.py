"""A backup archive as the source of history, diff, export, rollback and revert."""

import json
import random
from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path

import pytest
from pyrage import x25519

from kvnode import delete, pipeline, put
from kvnode.backup import snapshot_backup
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.encryption import AgeKeys
from kvnode.backup.files.storage import Folder
from kvnode.backup.pipeline_source import ArchiveSource
from kvnode.base.text.times import format_iso, from_ms
from kvnode.cli.main import run
from kvnode.client.client import Client
from kvnode.pipeline.store_reader import StoreReader
from tests.support.files.recordings import Recording
from tests.support.servers.node import Node

NO_CLUSTER = "--endpoints=http://127.0.0.1:1"
Command = Callable[..., str]


def ms(minute: float) -> int:
    """Returns a time in 2023."""
    return 1_700_000_000_000 + int(minute * 60_000)


def at(minute: float) -> str:
    return format_iso(from_ms(ms(minute)))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("source") / "data") as made:
        yield made


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.endpoint, timeout=60) as made:
        made.delete("", prefix=True)
        yield made


@pytest.fixture
def archive(tmp_path: Path) -> Archive:
    return Archive(Folder(str(tmp_path)))


@pytest.fixture
def kvnode(node: Node, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Command:
    """Runs a command on the archive, checks its exit status, and returns all that it printed."""

    def command(name: str, *words: object, status: int = 0) -> str:
        location = [] if NO_CLUSTER in words else [f"--endpoints={node.endpoint}"]
        found = run([name, f"--archive={tmp_path}", *location, *map(str, words)])
        printed = "".join(capfd.readouterr())
        assert found == status, printed
        return printed

    return command


def stored(client: Client) -> dict[str, str]:
    return {kv.key.decode(): kv.value.decode() for kv in client.range("", prefix=True).kvs}


def listed(printed: str) -> list[int]:
    return [row["revision"] for row in json.loads(printed.splitlines()[0])["revisions"]]


def test_an_excerpt_equals_the_store_at_every_revision(client: Client, archive: Archive) -> None:
    rng = random.Random(3)
    keys = [b"/a", b"/a/", b"/a/\0", b"/a/\xff", b"/a0", b"/b/a/", *(b"/a/%d" % n for n in (1, 2))]

    def change() -> int:
        return client.txn(
            then=[
                put(key, rng.choice([b"", b"/a/", b"x"])) if rng.random() < 0.7 else delete(key)
                for key in rng.sample(keys, 4)
            ]
        ).revision

    first = [change() for _ in range(5)][-1]
    recording = Recording(archive, "0001-c", client, ms(0))
    for minute in range(20, 120, 20):
        last = [change() for _ in range(4)][-1]
        recording.catch_up(ms(minute))
        if minute == 60:
            recording.snapshot(ms(minute))
    source = ArchiveSource(archive)
    for prefix, span in ((b"/a/", (b"/a/", b"/a0")), (b"", (b"\0", b"\0"))):
        whole = source.excerpt(prefix, first, last)
        for revision in range(first, last + 1):
            expected = client.range(*span, revision=revision).kvs
            for excerpt in [whole] + [source.excerpt(prefix, revision)] * (revision % 3 == 0):
                assert [*chain(*StoreReader(excerpt, revision).pages(*span))] == expected
                page = excerpt.range(*span, limit=3, revision=revision)
                assert (page.kvs, page.more) == (expected[:3], len(expected) > 3)


@pytest.mark.smoke
def test_history_and_export_need_no_cluster(
    client: Client, archive: Archive, kvnode: Command
) -> None:
    client.put("/shop/old", "in the snapshot")
    recording, revisions = Recording(archive, "0001-c", client, ms(0)), []
    for minute, key in enumerate(["/shop/a", "/shop/ab", "/other/shop/a", "/shop/a"], 1):
        revisions.append(client.put(key, str(minute)).revision)
        recording.catch_up(ms(minute))
    first, second, _, fourth = revisions

    def history(*words: object) -> list[int]:
        return listed(kvnode("history", NO_CLUSTER, "-wjson", *words))

    assert history("--prefix=/shop/") == [fourth, second, first]
    assert history("/shop/a") == [fourth, first]
    assert '- "1"\n      + "4"\n' in kvnode("history", NO_CLUSTER, "/shop/a", "--show-values")
    assert history("--prefix=/shop/", "--since", at(2), "--until", at(3.9)) == [second]
    assert history("--prefix=/shop/", "--since", second, "--limit=1") == [fourth]
    assert history("--until", at(-1)) == history("--since", at(5)) == history("--author=bob") == []
    printed = kvnode("history", NO_CLUSTER, "--since", at(-99), "--progress")
    assert printed.count("alice") == 4 and "100%" in printed
    assert f"begins after revision {first - 1}" in printed
    assert f"ends at revision {fourth}" in printed
    export = "export", NO_CLUSTER, "--prefix=/shop/", "--format=yaml"
    assert "a: 1\nold: in the snapshot\n" in kvnode(*export, "--at", at(1.5))
    assert f"3 exported; revision {fourth}" in kvnode(*export)
    assert "it ends at" in kvnode(*export, "--at", at(5), status=1)
    assert "no backup holds" in kvnode(*export, "--at", first - 2, status=1)


@pytest.mark.smoke
def test_a_rollback_after_a_compaction_touches_only_its_prefix(
    client: Client, archive: Archive, kvnode: Command, tmp_path: Path
) -> None:
    client.put("/shop/a", "1")
    recording, lease = Recording(archive, "0001-c", client, ms(0)), client.grant(600).id
    client.txn(then=[put("/shop/b", "1"), put("/shop2", "1"), put("/shop/was", "1", lease=lease)])
    recording.catch_up(ms(1))
    client.delete("/shop", prefix=True)
    client.txn(then=[put("/shop/b", "2"), put("/shop/is", "2", lease=lease)])
    client.compact(client.put("/shop/new", "2").revision)  # The archive lacks all of these.
    before, words = stored(client), ("--prefix=/shop/", "--at", at(1))
    assert "- /shop/a\n~ /shop/b\n+ /shop/new\n" in kvnode(
        "diff", "--prefix=/shop/", "--at", at(1), status=1
    )
    assert "- /shop/a\n" in kvnode("diff", "--prefix=/shop/", status=1)
    (tmp_path / "a.env").write_text("a=1\n")
    kvnode("diff", tmp_path / "a.env", "--prefix=/shop/", "--at", at(0), "--prune", NO_CLUSTER)
    assert "1 to add, 1 to change, 1 to delete" in kvnode("rollback", *words, "--dry-run")
    assert "would be deleted" in kvnode("rollback", *words, "--max-deletes=0", status=1)
    assert "needs a --prefix" in kvnode("rollback", "--at", at(1), status=128)
    assert "a revision or a time for --at" in kvnode("rollback", "--prefix=/shop/", status=128)
    assert "source is empty" in kvnode(
        "rollback", "--prefix=/shop/", "--at", at(1), "--exclude=a,b", status=1
    )
    assert stored(client) == before
    assert "1 left out because of a lease" in kvnode("rollback", *words)
    assert stored(client) == {"/shop/a": "1", "/shop/b": "1", "/shop/is": "2"}
    with pytest.raises(pipeline.PipelineError, match="compares with a backup archive"):
        pipeline.plan(ArchiveSource(archive), {"a": "b"}).apply()


def test_a_revert_compares_states_so_it_works_on_a_restored_cluster(
    client: Client, archive: Archive, kvnode: Command, tmp_path: Path
) -> None:
    recording = Recording(archive, "0001-c", client, ms(0))
    lives, ends = client.grant(600).id, client.grant(600).id
    client.txn(
        then=[
            put("/shop/a", "1"),
            put("/shop/b", "1"),
            put("/other", "1"),
            put("/shop/lives", "1", lease=lives),
            put("/shop/ends", "1", lease=ends),
        ]
    )
    mistake = client.delete("/", prefix=True).revision
    client.revoke(ends)
    recording.catch_up(ms(1))
    client.compact(client.put("/shop/b", "2").revision)
    assert "/shop/b: created at" in kvnode("revert", mistake, "--prefix=/shop/", status=1)
    assert "lease that has ended" in kvnode("revert", mistake, "--prefix=/shop/", "--exclude=b")
    assert stored(client) == {"/shop/a": "1", "/shop/b": "2", "/shop/lives": "1"}
    assert client.get("/shop/lives").lease == lives
    assert "does not have revision" in kvnode("revert", f"{mistake}-{10**17}", status=1)
    # This cluster has other revisions, and is not even as far as the mistake.
    with Node(tmp_path / "new") as new, Client(new.endpoint) as other:
        assert (
            run(
                [
                    "revert",
                    str(mistake),
                    f"--archive={tmp_path}",
                    "--prefix=/shop/",
                    f"--endpoints={new.endpoint}",
                ]
            )
            == 0
        )
        assert stored(other) == {"/shop/a": "1", "/shop/b": "1"}


@pytest.mark.smoke
def test_a_snapshot_backup_is_a_source(client: Client, archive: Archive, kvnode: Command) -> None:
    revision = client.put("/shop/a", "1").revision
    client.txn(then=[delete("/shop/a"), put("/shop/b", "2")])
    snapshot_backup.take(client, archive)
    client.compact(client.delete("/shop/b").revision)
    kvnode("rollback", "--prefix=/shop/", "--at", revision)
    assert stored(client) == {"/shop/a": "1"}
    assert '"2"' in kvnode("export", NO_CLUSTER)
    assert "has no changes" in kvnode("revert", revision + 1, status=1)


def test_no_gap_is_silent(client: Client, archive: Archive, kvnode: Command) -> None:
    recording = Recording(archive, "0001-c", client, ms(0))
    before = client.put("/shop/a", "1").revision
    recording.catch_up(ms(1))
    lost = client.put("/shop/a", "2").revision
    client.put("/shop/a", "3")
    recording = Recording(archive, "0002-c", client, ms(10))
    after = client.put("/shop/a", "4").revision
    recording.catch_up(ms(11))

    def history(*words: object, status: int = 0) -> tuple[list[int], list[tuple[str, str]]]:
        printed = kvnode("history", NO_CLUSTER, "-wjson", *words, status=status)
        gaps = json.loads(printed.splitlines()[0]).get("gaps", [])
        return listed(printed), [(gap["start"], gap["end"]) for gap in gaps]

    gap = at(1), at(10)
    assert history() == ([after, before], [(None, at(0)), gap, (at(11), None)])
    assert history("--since", at(5), "--until", at(11), status=1) == ([after], [gap])
    assert history("--since", before, "--until", lost, status=1) == ([before], [gap])
    assert history("--since", at(0), "--until", at(1)) == ([before], [])
    assert history("--since", after, "--until", after) == ([after], [])
    assert "Warning: the archive has a gap" in kvnode("history", NO_CLUSTER)
    for words in (["rollback", "--at", at(5)], ["revert", before, after]):
        assert "has a gap" in kvnode(*words, "--prefix=/shop/", status=1)
    assert "does not have revision" in kvnode("revert", lost, status=1)


def test_a_revision_of_two_timelines_needs_a_choice(
    client: Client, archive: Archive, kvnode: Command
) -> None:
    old, new = (
        Recording(archive, name, client, ms(minute))
        for name, minute in (("0001-a", 0), ("0002-b", 10))
    )
    revision = client.put("/shop/a", "1").revision
    old.catch_up(ms(1))
    new.catch_up(ms(11))
    assert "several lineages have" in kvnode("revert", revision, status=1)
    assert "has no timeline 3" in kvnode("history", "--timeline=3", status=1)
    kvnode("revert", revision, "--timeline=L1-a")
    assert stored(client) == {}


def test_an_encrypted_or_corrupt_archive_says_so(
    client: Client, kvnode: Command, tmp_path: Path
) -> None:
    assert "has no changes from `--follow`" in kvnode("history", status=1)
    right, wrong = x25519.Identity.generate(), x25519.Identity.generate()
    (tmp_path / "right").write_text(str(right))
    (tmp_path / "wrong").write_text(str(wrong))
    archive = Archive(Folder(str(tmp_path)), AgeKeys([str(right.to_public())]))
    recording = Recording(archive, "0001-c", client, ms(0))
    client.put("/shop/a", "1")
    recording.catch_up(ms(1))
    for name in ("history", "export"):
        assert "name the key's file with --identity" in kvnode(name, status=1)
        assert "does not fit" in kvnode(name, f"--identity={tmp_path}/wrong", status=1)
        assert "/shop/a" in kvnode(name, f"--identity={tmp_path}/right")
    for path in tmp_path.glob("changes/*/*/*"):
        path.write_bytes(path.read_bytes()[:-1])
    assert "checksum" in kvnode(
        "rollback",
        "--prefix=/shop/",
        "--at",
        recording.last,
        f"--identity={tmp_path}/right",
        status=1,
    )


@pytest.mark.parametrize(
    ("flag", "reason"), [("--archive=", "it is empty"), ("--timeline=0001-c", "needs --archive")]
)
def test_a_command_never_falls_back_to_the_cluster(
    node: Node, flag: str, reason: str, capfd: pytest.CaptureFixture[str]
) -> None:
    """An unset variable must not make a revision mean one of the live cluster."""
    assert run(["history", flag, f"--endpoints={node.endpoint}"]) != 0
    assert reason in capfd.readouterr().err
    assert run(["history", f"--endpoints={node.endpoint}"]) == 0


def test_an_environment_refuses_the_archive_of_another_cluster(
    client: Client, archive: Archive, kvnode: Command, tmp_path_factory: pytest.TempPathFactory
) -> None:
    first = client.put("/shop/a", "1").revision
    recording = Recording(archive, "0001-c", client, ms(0))
    second = client.put("/shop/a", "2").revision
    recording.catch_up(ms(1))
    folder = tmp_path_factory.mktemp("config")
    ids = {"archived": "c", "live": f"{client.store_identity().cluster_id:x}"}
    environments = {
        name: {"layers": ["a.yml"], "prefix": "/shop/", "cluster-id": id}
        for name, id in ids.items()
    }
    (folder / ".kvnode.yml").write_text(json.dumps({"environments": environments}))
    (folder / "a.yml").write_text("a: 2")

    for words in ["export"], ["diff"], ["rollback", f"--at={first}"], ["revert", str(second)]:
        printed = kvnode(
            *words, "--env=live", f"--env-dir={folder}", status=2 if "diff" in words else 1
        )
        assert "the backup is of the cluster c;" in printed
    assert stored(client) == {"/shop/a": "2"}
    assert "1 exported" in kvnode("export", "--env=archived", f"--env-dir={folder}", "--at", at(1))
    kvnode("rollback", "--prefix=/shop/", f"--at={first}")
    assert stored(client) == {"/shop/a": "1"}
