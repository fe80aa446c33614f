"""A node stays below its memory limit under load, and while it catches up."""

import random
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from kvnode.base.codes import Kind
from kvnode.base.errors import RequestError
from kvnode.base.limits import MIB
from kvnode.client.client import Client
from tests.oracle.requests import Put, PutBatch
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import CLI, Node, small_memory_limit
from tests.support.waiting import wait_until

LIMIT = small_memory_limit()
FLAG = f"--memory-limit-bytes={LIMIT}"
LARGE_PUTS = (
    "bench",
    "put",
    "--val-size=100000",
    "--key-space-size=500",
    "--clients=2000",
    "--total=3000",
    "--command-timeout=120s",
)


@contextmanager
def within_limit(*nodes: Node) -> Iterator[None]:
    with ExitStack() as stack:
        peaks = [stack.enter_context(node.watch_memory()) for node in nodes]
        yield
    highest = max(peak.unevictable for peak in peaks)
    print(f"\nthe peak was {highest // MIB} MiB")
    assert highest < LIMIT


def load(endpoint: str) -> None:
    subprocess.run([*CLI, "--endpoints", endpoint, *LARGE_PUTS], check=True, timeout=300)


@pytest.mark.slow(seconds=40)
def test_a_node_under_load(tmp_path: Path) -> None:
    rng = random.Random(1)
    with Node(tmp_path / "data", FLAG) as node, within_limit(node):
        load(f"http://{node.address}")
        with Client(node.endpoint, timeout=120) as client:
            for _ in range(100):  # random keys make each flush change pages all over the index
                client.put_batch((rng.randbytes(100), b"v") for _ in range(5000))
    node.fsck()


@pytest.mark.slow(seconds=40)
def test_a_member_that_catches_up(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 3, FLAG)) as cluster:
        leader, (away, other) = cluster.leader(), cluster.followers()
        away.kill()
        with within_limit(leader, other):
            load(f"http://{other.address}")
        away.begin()
        with within_limit(*cluster.nodes):
            away.wait_line('"ready"')
            cluster.settle()


def test_a_request_that_does_not_fit_is_refused(tmp_path: Path) -> None:
    with Node(tmp_path / "data", FLAG) as node:
        for endpoint in (node.endpoint, f"http://{node.address}"):
            with Client(endpoint) as client:
                with pytest.raises(RequestError, match=r"too large|larger than max"):
                    client.publish({b"%d" % n: bytes(MIB) for n in range(10)})
                assert client.get(b"0") is None


def put_parts(client: Client, leases: list[int]) -> None:
    """Puts 4,000 keys for each of the leases."""
    for part, lease in enumerate(leases):
        puts = tuple(Put(b"k/%02d/%08d" % (part, n), b"v", lease) for n in range(4000))
        client.call(Kind.PUT_BATCH, PutBatch(puts).encode())


@pytest.mark.slow(seconds=20)
def test_the_largest_delete_that_is_accepted_fits(tmp_path: Path) -> None:
    with Node(tmp_path / "data", FLAG) as node, Client(node.endpoint, timeout=120) as client:
        put_parts(client, [0] * 100)
        with (
            Client(f"http://{node.address}") as over_grpc,
            pytest.raises(RequestError, match="delete smaller ranges"),
        ):
            over_grpc.delete("k/", prefix=True)
        with within_limit(node):
            for parts in range(99, 0, -1):
                with suppress(RequestError):
                    deleted = client.delete("k/", b"k/%02d" % parts).deleted
                    break
        print(f"{deleted} keys were deleted")
        assert deleted >= 150_000
    node.fsck()


@pytest.mark.slow(seconds=90)
def test_large_leases_fall_due_together(tmp_path: Path) -> None:
    """A new leader gives them the same deadline. The old one later gets all revokes at once."""
    with serving(Cluster(tmp_path, 3, FLAG)) as cluster:
        leader, others = cluster.leader(), cluster.followers()
        with Client(others[0].endpoint, timeout=120) as client:
            put_parts(client, [client.grant(30).id for _ in range(100)])
            leader.kill()
            with within_limit(*others):
                wait_until(
                    lambda: not client.range("k/", prefix=True, count_only=True).count,
                    "the expiry",
                    pause=0.5,
                )
        leader.begin()
        with within_limit(leader):
            leader.wait_line('"ready"')
            cluster.settle()
