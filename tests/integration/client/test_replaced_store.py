"""Watches and mirrors notice that the store was replaced, and locks that their key was deleted."""

import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from kvnode import Client, LockLostError, StoreReplacedError
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers.node import CLI, ROOT, Node
from tests.support.waiting import wait_until

WAIT_SECONDS = 60


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Node]]:
    """All have the key "a" at revision 2.

    "older" has the same ID as the first store, but its revision is lower by one.
    "other" has a higher revision than the first store.
    """
    folder = tmp_path_factory.mktemp("stores")
    with (
        Node(folder / "first") as first,
        Node(folder / "older") as older,
        Node(folder / "other", "--initial-cluster-token=other") as other,
    ):
        made = {"first": first, "older": older, "other": other}
        ids = []
        for (name, node), more in zip(made.items(), (3, 2, 9), strict=True):
            with Client(node.endpoint, WAIT_SECONDS) as client:
                ids.append(client.put("a", name).header.cluster_id)
                for _ in range(more):
                    client.put(name)
        assert ids[0] == ids[1] != ids[2]
        yield made


@pytest.mark.parametrize("second", ["older", "other"])
@pytest.mark.parametrize("scheme", ["http", "tcp"])
def test_a_watch_fails_and_a_mirror_reloads(
    nodes: dict[str, Node], scheme: str, second: str
) -> None:
    ports = {name: node.port if scheme == "http" else node.zmq_port for name, node in nodes.items()}
    with (
        TcpProxy(ports["first"]) as proxy,
        Client(f"{scheme}://{proxy.address}", WAIT_SECONDS) as client,
        client.mirror() as mirror,
        client.watch("a", timeout=WAIT_SECONDS) as watch,
    ):
        assert mirror.copy() == {b"a": b"first", b"first": b""}
        proxy.target = ports[second]
        proxy.cut()
        wait_until(lambda: mirror["a"] == second.encode() and mirror.connected)
        assert "first" not in mirror
        with pytest.raises(StoreReplacedError, match="gone back" if second == "older" else "ID"):
            next(watch)


def test_a_watch_may_start_in_the_future(client: Client) -> None:
    start = client.put("a").revision + 2
    with client.watch("a", start_revision=start) as watch:
        with pytest.raises(TimeoutError):
            watch.take(0.05)
        client.put("a")
        client.put("a")
        assert next(watch).kv.mod_revision == start


@pytest.mark.parametrize("kind", ["lock", "leadership"])
def test_a_deleted_key_ends_the_lock(client: Client, kind: str) -> None:
    lost, seen = threading.Event(), []

    def on_lost(lock: object) -> None:
        seen.append(first.held)
        lost.set()

    first = (
        client.lock("name", ttl=600, on_lost=on_lost)
        if kind == "lock"
        else client.election("name", ttl=600).lead("me", on_lost)
    )
    with first:
        client.put(first.key, "changed", ignore_lease=True)
        client.delete("name/", prefix=True)
        with client.lock("name") as second:
            assert lost.wait(WAIT_SECONDS) and seen == [False] and second.held
        with pytest.raises(LockLostError):
            client.put("a", guard=first)
    with first:
        assert first.held


def test_a_deletion_that_was_compacted_ends_the_lock(node: Node, client: Client) -> None:
    with (
        TcpProxy(node.port) as proxy,
        Client(f"http://{proxy.address}", WAIT_SECONDS) as holder,
        holder.lock("name", ttl=600) as lock,
    ):
        proxy.refuses = True
        proxy.cut()
        client.delete(lock.key)
        client.compact(client.put("a").revision)
        proxy.refuses = False
        wait_until(lambda: not lock.held)


@pytest.mark.parametrize(
    "words",
    [
        ["lock", "name"],
        ["elect", "name", "me"],
        ["lock", "name", "--", sys.executable, "-uc", "print(); input()"],
    ],
    ids=["lock", "elect", "command"],
)
def test_the_commands_end_with_their_key(node: Node, words: list[str]) -> None:
    with (
        Client(node.endpoint, WAIT_SECONDS) as client,
        subprocess.Popen(
            [*CLI, "--endpoints", node.endpoint, *words],
            cwd=ROOT,
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        ) as command,
    ):
        try:
            assert command.stdout.readline()
            client.delete("name/", prefix=True)
            assert command.wait(WAIT_SECONDS) == 1
        finally:
            command.kill()
        assert "its key was deleted" in command.stderr.read()
