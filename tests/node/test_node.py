"""Tests a whole node with each link type, one or two gateways, and a forced read barrier."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.client.client import Client
from tests.support.node import Node

SHAPES = {
    "unix": (),
    "barrier": ("--force-read-barrier",),
    "two-gateways": ("--gateways", "2"),
}


@pytest.fixture(scope="module", params=sorted(SHAPES))
def shape(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
          ) -> Iterator[Node]:
    """A shared node in each configuration. Its directory is verified at the end."""
    made = Node(tmp_path_factory.mktemp("node") / "data", *SHAPES[request.param])
    made.start()
    yield made
    made.stop()
    made.fsck()


@pytest.fixture
def node(shape: Node) -> Node:
    """The shared node with all keys deleted."""
    with Client(shape.endpoint, timeout=20) as client:
        client.delete("", prefix=True)
    return shape


def test_a_read_sees_every_write_before_it(node: Node) -> None:
    with Client(node.endpoint) as writer, Client(node.endpoint) as reader:
        for number in range(300):
            written = writer.put(b"k", b"%d" % number)
            kv = reader.get(b"k")
            assert kv is not None and kv.value == b"%d" % number
            assert kv.mod_revision == written.header.revision
            assert kv.version == number + 1


def test_pipelined_reads_after_pipelined_writes(node: Node) -> None:
    from kvnode.base.codes import Kind
    from kvnode.client import messages
    from kvnode.client.results import decode

    with Client(node.endpoint) as client:
        pending = []
        for number in range(2000):
            key = b"p%d" % (number % 50)
            client.submit(Kind.PUT, messages.put_request(key, b"%d" % number))
            if number % 20 == 19:
                pending.append((number, client.submit(Kind.RANGE, messages.range_request(key))))
        client.poll()
        client.drain()
        for number, read in pending:
            # Reads and writes in one message are concurrent, so a read may see any value that was
            # sent for its key.
            kvs = decode(Kind.RANGE, read.result()).kvs
            assert not kvs or (int(kvs[0].value) - number) % 50 == 0


def test_basic_operations(node: Node) -> None:
    with Client(node.endpoint) as client:
        first = client.put(b"a", b"1").header.revision
        assert client.put_batch([(b"b", b"2"), (b"c", b"3")]).last_revision == first + 2
        assert [kv.key for kv in client.range(b"a", b"z").kvs] == [b"a", b"b", b"c"]
        assert client.range(b"a", b"z", limit=1).more
        assert client.delete(b"b").deleted == 1
        client.compact(first + 3)
        with pytest.raises(RequestError) as refused:
            client.range(b"a", revision=first + 1)
        assert refused.value.code == Code.COMPACTED
        status = client.status()
        assert status.raft_applied_index <= status.raft_index
        client.defragment()
        assert client.get(b"c") is not None
        assert client.put(b"a", b"2", prev_kv=True).prev_kv.value == b"1"


@pytest.mark.parametrize("role", ["gateway", "consensus", "applier"])
def test_killed_process_is_restarted(node: Node, role: str) -> None:
    with Client(node.endpoint, timeout=20) as client:
        for number in range(60):
            if number in (20, 40):
                node.kill_process(role)
            client.put(b"k", b"%d" % number)
        kv = client.get(b"k")
        assert kv is not None and (kv.value, kv.version) == (b"59", 60)
