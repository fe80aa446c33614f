"""A read that meets corruption starts the scrubber, whose periodic pass is an hour away."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.base.errors import KvnodeError
from tests.support.faults.corruption import flip, load, page
from tests.support.files.live_database import SHARED
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=5)

READS = {
    "range": lambda client: client.range("key/", prefix=True),
    "watch": lambda client: list(client.watch("key/", prefix=True, start_revision=1)),
    "hash": lambda client: client.hash_kv(),
    "backup": lambda client: list(client.snapshot()),
}


@pytest.fixture
def corrupt(tmp_path: Path) -> Iterator[Node]:
    with Node(tmp_path / "data", "--flush-interval=100ms", env=SHARED) as node:
        load(node)
        flip(node, seed=1)
        yield node


def wait_unready(node: Node) -> None:
    wait_until(lambda: "alarm activated: CORRUPT" in page(node, "/readyz"))


@pytest.mark.parametrize("read", READS)
def test_a_failed_read(corrupt: Node, read: str) -> None:
    with Client(corrupt.endpoint, timeout=60) as client, pytest.raises(KvnodeError):
        READS[read](client)
    wait_unready(corrupt)


def test_a_gateway_that_dies_as_on_a_bad_sector(corrupt: Node) -> None:
    corrupt.signal_processes(signal.SIGBUS, "gateway")
    wait_unready(corrupt)


def test_a_start_finds_it_before_it_serves(corrupt: Node) -> None:
    corrupt.stop()
    corrupt.start()
    log = "\n".join(corrupt.tail)
    assert log.index("stored data is corrupt") < log.index("gateway is ready")
    wait_unready(corrupt)
