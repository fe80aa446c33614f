"""Metadata beside a key, from the client through a node, its snapshots and its backup archive."""

from collections.abc import Iterator
from contextlib import nullcontext
from itertools import chain
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from kvnode import Client
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from kvnode.backup.pipeline_source import ArchiveSource
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
from kvnode.cli.fault import EXIT_INTERRUPTED
from kvnode.cli.main import run
from kvnode.client.messages import publish_request
from tests.support.files.archives import Following, hurry
from tests.support.servers.node import Node


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("metadata") / "data") as made:
        yield made
    made.fsck()


@pytest.fixture(params=["native", "grpc"])
def client(request: pytest.FixtureRequest, node: Node) -> Iterator[Client]:
    url = node.endpoint if request.param == "native" else f"http://{node.address}"
    with Client(url, timeout=60) as made:
        made.delete("", prefix=True)
        yield made


def metadata_of(client: Client, **options: int) -> dict[bytes, bytes]:
    return {kv.key: kv.metadata for kv in client.range("", prefix=True, metadata=True, **options)}


def test_a_publication_sets_keeps_and_clears_it(client: Client) -> None:
    assert client.supports_metadata()
    first = client.publish(dict.fromkeys("abc", "no"), metadata=dict.fromkeys("abc", "bool"))
    client.put("a", "yes", message="a hot fix")
    client.publish({"b": "1", "c": "1", "d": "1"}, metadata={"b": b"", "d": b"\0"})
    assert metadata_of(client) == {b"a": b"bool", b"b": b"", b"c": b"bool", b"d": b"\0"}
    assert set(metadata_of(client, revision=first.revision).values()) == {b"bool"}
    assert client.get("a", metadata=True).metadata == b"bool" and not client.get("a").metadata


def test_watches_and_past_events_return_it(client: Client) -> None:
    with client.watch("k", prev_kv=True, metadata=True, timeout=60) as watch:
        start = client.publish({"k": "1"}, metadata={"k": "first"}).revision
        client.publish({"k": "2"}, metadata={"k": "second"})
        client.delete("k")
        events = [next(watch) for _ in range(3)]
    assert [event.prev_kv.metadata for event in events[1:]] == [b"first", b"second"]
    past = chain.from_iterable(client.past_events("k", start_revision=start, metadata=True))
    for found in (events, past):
        assert [event.kv.metadata for event in found] == [b"first", b"second", b""]


def test_a_large_response_has_all_of_it(client: Client) -> None:
    """Such a response is measured before it is sent."""
    wanted = {b"%05d" % n: b"m" * (n % 257) for n in range(6000)}
    client.publish(dict.fromkeys(wanted, bytes(3000)), metadata=wanted)
    assert metadata_of(client) == metadata_of(client, stamps=True, sort_target="MODIFY") == wanted
    parts = client.range_stream("", prefix=True, metadata=True)
    assert {kv.key: kv.metadata for part in parts for kv in part} == wanted


def test_bad_metadata_is_refused_and_writes_nothing(client: Client) -> None:
    with pytest.raises(RequestError, match="longer than 256 bytes"):
        client.publish({"a": "", "b": ""}, metadata={"b": bytes(257)})
    with pytest.raises(ValueError, match="but puts does not"):
        client.publish({"a": ""}, metadata={"b": "text"})
    assert not metadata_of(client)


def test_a_snapshot_brings_it_back(client: Client, node: Node, tmp_path: Path) -> None:
    first = client.publish({"a": "", "b": "", "c": ""}, metadata={"a": "A", "c": "C"}).revision
    client.publish({"b": "", "c": ""}, metadata={"b": "B", "c": ""})
    file, data = str(tmp_path / "snapshot.db"), tmp_path / "data"
    assert run(["snapshot", "save", file, f"--endpoints={node.endpoint}"]) == 0
    assert run(["snapshot", "restore", file, f"--data-dir={data}", "--bump-revision=0"]) == 0
    with Node(data) as copy, Client(copy.endpoint, timeout=60) as again:
        assert metadata_of(again, revision=first) == {b"a": b"A", b"b": b"", b"c": b"C"}
        again.put("a", "changed")
    assert run(["recover", str(data), "--yes", "--force"]) == 0
    with copy, Client(copy.endpoint, timeout=60) as again:
        assert metadata_of(again) == {b"a": b"A", b"b": b"B", b"c": b""}
    copy.fsck()


def test_the_backup_archive_has_it(
    client: Client, node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hurry(monkeypatch)
    archive, url = Archive(Folder(str(tmp_path))), f"http://{node.address}"
    client.publish(dict.fromkeys("abc", ""), metadata={"a": "A", "c": "C"})
    with Following(archive, url) as following:
        following.wait(client)
        client.put("a", "changed")
        last = client.publish(dict.fromkeys("bde", ""), metadata={"b": "B", "e": "E"}).revision
        following.wait(client)
        assert run(["backup", "verify", f"--archive={tmp_path}", f"--against={url}"]) == 0
    wanted = {b"a": b"A", b"b": b"B", b"c": b"C", b"d": b"", b"e": b"E"}
    assert run(["backup", "restore", f"--archive={tmp_path}", f"--data-dir={tmp_path}.data"]) == 0
    with Node(Path(f"{tmp_path}.data")) as copy, Client(copy.endpoint, timeout=60) as again:
        assert metadata_of(again) == wanted
    excerpt = ArchiveSource(archive).excerpt(b"", last)
    found = excerpt.range(b"\0", b"\0", limit=9, revision=last, metadata=True)
    assert {kv.key: kv.metadata for kv in found} == wanted


@pytest.mark.parametrize("format", ["4", "3"])
def test_make_mirror_copies_it_or_warns(
    client: Client,
    node: Node,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    format: str,
) -> None:
    def watch_once(_: Client, *args: bytes, **options: Any) -> Any:
        client.publish({"a": "", "d": ""}, ["c"], metadata={"a": "", "d": "D"})
        with real_watch(client, *args, **options) as watch:
            take = Mock(side_effect=[watch.take(), KeyboardInterrupt])
        return nullcontext(Mock(take=take))

    real_watch = Client.watch
    monkeypatch.setattr(Client, "watch", watch_once)
    client.publish(dict.fromkeys("abc", ""), metadata={"a": "A", "b": "B"})
    with Node(tmp_path, env={"KVNODE_TEST_FORMAT": format}) as other:
        words = ["make-mirror", f"--endpoints={node.endpoint}", other.endpoint]
        assert run(words) == EXIT_INTERRUPTED
        with Client(other.endpoint, timeout=60) as copy:
            found = metadata_of(copy)
    is_kept = format == "4"
    assert found == {b"a": b"", b"b": b"B" * is_kept, b"d": b"D" * is_kept}
    assert capfd.readouterr().err.count("can't keep the keys' metadata") == (not is_kept)


def test_it_is_refused_until_the_upgrade_is_finished(tmp_path: Path) -> None:
    node = Node(tmp_path, env={"KVNODE_TEST_FORMAT": "3"})
    with node:
        pass
    del node.env["KVNODE_TEST_FORMAT"]
    with node, Client(node.endpoint, timeout=60) as client:
        body = publish_request({b"k": b"no"}, [], 0, [], [], metadata={b"k": b"bool"})
        for send in (
            lambda: client.call(Kind.PUBLISH, body),
            lambda: client.publish({"k": "no"}, metadata={"k": "bool"}),
        ):
            with pytest.raises(RequestError) as refused:
                send()
            assert refused.value.code == Code.NEEDS_UPGRADE
        assert not client.supports_metadata() and not metadata_of(client)
        client.publish({"k": "no"}, metadata={"k": b""})
        assert run(["upgrade", "finish", f"--endpoints={node.endpoint}"]) == 0
        client.publish({"k": "no"}, metadata={"k": "bool"})
        assert metadata_of(client) == {b"k": b"bool"}
