"""Tests who may finish an upgrade, and who is refused afterwards.

The new version is this build with a higher number. test_last_release.py has two real builds.
"""

import re
import shlex
import shutil
import signal
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest

from kvnode import Client, __version__
from kvnode.base import versions
from kvnode.base.codes import Code, Kind
from kvnode.base.limits import MIB
from kvnode.base.versions import FORMAT
from tests.cluster.versions.upgrades import (
    TOO_NEW,
    ask,
    files,
    finish,
    kvnode,
    refused,
    refused_untouched,
    status,
)
from tests.oracle.requests import Publish, Put, Range, Txn
from tests.support.clients.binding import Binding
from tests.support.clients.commands import ok
from tests.support.paths import ROOT
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

READS = "KVNODE_TEST_FORMAT"  # tests/support/servers/patched_node
OLD, NEW = FORMAT, FORMAT + 1


def use(format: int, *nodes: Node) -> None:
    for node in nodes:
        node.env[READS] = str(format)


def replace(format: int, *nodes: Node) -> None:
    for node in nodes:
        node.stop()
        use(format, node)
        node.start()


def wait_status(node: Node, in_force: int, *formats: int) -> None:
    def newest() -> list[int]:
        return sorted(row.get("newest_format", 0) for row in status(node)["members"])

    wait_until(lambda: newest() == [*formats])
    assert status(node)["format_in_force"] == in_force


def status_index(node: Node) -> int:
    with Client(node.endpoint, timeout=60) as client:
        return client.status().raft_index


@pytest.mark.slow(seconds=20)
def test_one_member_can_downgrade_until_the_finish(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Node(tmp_path / "data") as node:
        assert isinstance(node, Node)
        assert ok(finish(node)).startswith(b"Format %d is in force" % OLD)
        replace(NEW, node)
        wait_status(node, OLD, NEW)
        row = ok(ask(node, "upgrade", "status")).decode()
        assert row.endswith(f", default, {__version__}, {NEW}, {OLD}\n")
        assert b"FORMAT IN FORCE" in ok(ask(node, "upgrade", "status", "-w", "table"))
        with urllib.request.urlopen(f"http://{node.address}/metrics") as response:
            page = response.read().decode()
        assert f'kvnode_version{{newest_format="{NEW}",version="{__version__}"}} 1' in page
        assert f"kvnode_format_in_force {OLD}" in page
        replace(OLD, node)
        replace(NEW, node)

        page = (ROOT / "docs/guides/upgrade.md").read_text()
        for line in re.findall(r"^kvnode (.*)", page, re.M):
            done = ask(node, *shlex.split(line.replace("before.db", f"{tmp_path}/before.db")))
            assert done.status == 0, done.err
        wait_status(node, NEW, NEW)
        node.wait_line("finished the upgrade")
        ok(ask(node, "snapshot", "save", tmp_path / "after.db")._replace(err=""))
        said = ask(node, "backup", "--archive", tmp_path / "backups").err
        assert f"the snapshot {TOO_NEW}" in said, said
        node.kill()  # before a flush

    use(OLD, node)
    refused_untouched(node)
    before, data = files(node.data_dir), node.data_dir
    for words in (
        ("verify", data),
        ("defrag", "--data-dir", data),
        ("recover", data, "--yes"),
        ("snapshot", "save", tmp_path / "x", "--data-dir", data),
        ("snapshot", "restore", tmp_path / "after.db", "--data-dir", tmp_path / "x"),
    ):
        assert TOO_NEW in kvnode(*words).err, words
    assert files(data) == before and not (tmp_path / "x").exists()
    assert not kvnode(
        "snapshot", "restore", tmp_path / "before.db", "--data-dir", tmp_path / "back"
    ).status
    with monkeypatch.context() as patch:
        patch.setattr(versions, "FORMAT", NEW)
        assert not kvnode(
            "snapshot", "restore", tmp_path / "after.db", "--data-dir", tmp_path / "restored"
        ).status
    assert TOO_NEW in kvnode("verify", tmp_path / "restored").err  # before its first start

    (data / "member/format").unlink()  # the log refuses it too
    refused(node)
    use(NEW, node)
    with node:
        wait_status(node, NEW, NEW)
    assert (data / "member/format").exists()


@pytest.mark.slow(seconds=10)
def test_only_root_finishes_and_a_new_node_starts_in_the_newest_format(tmp_path: Path) -> None:
    node = Node(tmp_path, env={READS: str(NEW)})
    with node:
        wait_status(node, NEW, NEW)
        for line in (
            "user add root:r",
            "user grant-role root root",
            "user add al:a",
            "auth enable",
        ):
            assert not ask(node, *line.split()).status
        for url in (node.endpoint, node.address):
            at = f"--endpoints={url}", "upgrade"
            ok(kvnode("--user=al:a", *at, "status"))
            assert "permission denied" in kvnode("--user=al:a", *at, "finish").err
            for action in ("status", "finish"):
                anonymous = kvnode(*at, action)
                assert anonymous.status and "user name is empty" in anonymous.err
            ok(kvnode("--user=root:r", *at, "finish"))
    use(OLD, node)
    refused_untouched(node)


@pytest.mark.slow(seconds=15)
def test_a_finish_without_a_response_is_unknown(tmp_path: Path) -> None:
    with Node(tmp_path) as node:
        assert isinstance(node, Node)
        replace(NEW, node)
        wait_status(node, OLD, NEW)
        index = status_index(node)
        node.signal_processes(signal.SIGSTOP, "applier")
        done = ask(node, "upgrade", "finish")
        assert done.status == 7 and "run it again" in done.err, done.err
        wait_until(lambda: status_index(node) > index)
        node.kill()  # the entry is in the log, and was never applied
    use(OLD, node)
    refused_untouched(node)
    use(NEW, node)
    with node:
        wait_status(node, NEW, NEW)
        ok(finish(node))


@pytest.mark.slow(seconds=5)
def test_the_commands_say_that_etcd_is_not_kvnode(tmp_path: Path) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    with Etcd(tmp_path) as etcd:
        assert isinstance(etcd, Etcd)
        for command in ("status", "finish"):
            done = kvnode(f"--endpoints={etcd.endpoint}", "upgrade", command)
            assert done.status == 4 and "this server is not kvnode" in done.err


@pytest.mark.slow(seconds=40)
def test_the_finish_waits_for_every_member(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    a, b, c = cluster.nodes
    use(NEW, a, b)
    try:
        cluster.start([c, a])  # initial members of both versions choose the old format
        b.start()
        wait_status(a, OLD, OLD, NEW, NEW)
        for node in cluster.nodes:
            said = finish(node, grpc=node is not a).err
            assert re.search(
                rf"version: member n2 \(\w+\) reads formats up to {OLD}, not {NEW}\n"
                "Hint: start the new",
                said,
            ), said

        replace(NEW, c)
        wait_status(a, OLD, NEW, NEW, NEW)
        c.stop()  # the table still says that it is new
        assert re.search(r"member n2 \S+ does not respond", finish(a).err)
        use(OLD, c)
        c.start()
        assert "member n2 " in finish(a).err
        replace(OLD, a)  # a downgrade is still possible
        replace(NEW, a, c)

        learner = cluster.new_node("n3")
        ok(ask(a, "member", "add", "n3", "--learner", f"--peer-urls={learner.peer_url}"))
        assert "has never started" in finish(a).err
        use(NEW, learner)
        learner.start()
        wait_status(a, OLD, NEW, NEW, NEW, NEW)
        replace(OLD, learner)  # it has joined in the old format
        assert "member n3 " in finish(a).err
        replace(NEW, learner)

        ok(finish(b))
        learner.kill()
        use(OLD, learner)
        refused_untouched(learner)
        ok(finish(c))  # a repetition needs no response from it
        wait_status(a, NEW, NEW, NEW, NEW, NEW)
    finally:
        cluster.kill()


@pytest.mark.slow(seconds=30)
def test_an_old_version_is_kept_out_of_a_cluster_in_the_new_format(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, "--auto-join")
    a, b, late = cluster.nodes
    use(NEW, a, b)
    try:
        late.begin()  # it gets its identity while no other initial member is there
        late.wait_line("log opened")
        late.stop()
        cluster.start([a, b])
        wait_status(a, NEW, 0, NEW, NEW)
        refused(late)  # by the members
        use(NEW, late)
        late.start()
        wait_status(a, NEW, NEW, NEW, NEW)

        joiner = cluster.new_node("n3")
        joiner.argv.remove("--auto-join")
        ok(ask(a, "member", "add", "n3", "--learner", f"--peer-urls={joiner.peer_url}"))
        refused(joiner)
        assert not (joiner.data_dir / "member/identity.json").exists()

        late.stop()
        shutil.rmtree(late.data_dir)
        late.argv[late.argv.index("--initial-cluster-state") + 1] = "existing"
        members = status(a)["members"]
        use(OLD, late)
        refused(late)  # before it has the member replaced
        assert status(a)["members"] == members
        use(NEW, late)
        late.start()
        late.kill()
        use(OLD, late)
        refused_untouched(late)
    finally:
        cluster.kill()


@pytest.mark.smoke
def test_an_initial_member_that_never_starts_disables_nothing(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    del cluster.nodes[2]
    with serving(cluster), Client(cluster.endpoints, timeout=60) as client:
        client.put("k" * 5000, "v")
        client.user_add("al")
        client.put("big", bytes(MIB))
        with closing(Binding(cluster.nodes[0].endpoint)) as binding:
            binding.hello()
            assert binding.ask(Kind.PUBLISH, Publish(deletes=(b"k",)).encode()).code == Code.OK
            by_value = Range(b"big", target=4, limit=1, keys_only=True)
            costly = Txn((), (Put(b"mark"), *[by_value] * 64))
            assert binding.ask(Kind.TXN, costly.encode()).code == Code.TOO_MUCH_WORK
