"""Tests a whole node with each link type, one or two gateways, and a forced read index."""

from collections.abc import Iterator

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
from kvnode.client.client import Client
from kvnode.client.messages import put_request, range_request
from kvnode.client.results import PutResult, RangeResult, decode
from tests.support.clients.outcomes import call_all
from tests.support.servers.node import Node

SHAPES: dict[str, dict[str, str]] = {
    "unix": {},
    "read-index": {"KVNODE_TEST_READ_INDEX": "1"},
    "two-gateways": {"KVNODE_GATEWAYS": "2"},
}


@pytest.fixture(scope="module", params=sorted(SHAPES))
def shape(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Node]:
    """A shared node in each configuration. Its directory is verified at the end."""
    made = Node(tmp_path_factory.mktemp("node") / "data", env=SHAPES[request.param])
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


def test_reads_among_pipelined_writes(node: Node) -> None:
    """Requests that are open together are concurrent, so a read may see any of the values."""
    requests = []
    for number in range(2000):
        key = b"p%d" % (number % 50)
        requests.append((Kind.PUT, put_request(key, b"%d" % number)))
        if number % 20 == 19:
            requests.append((Kind.RANGE, range_request(key)))
    with Client(node.endpoint) as client:
        first = client.put_batch([(b"p%d" % n, b"first") for n in range(50)], one_revision=True)
        responses = call_all(client, requests)
    results = [decode(kind, body) for (kind, _), body in zip(requests, responses, strict=True)]
    puts = [result for result in results if isinstance(result, PutResult)]
    written = {put.revision: number for number, put in enumerate(puts)}
    assert len(written) == 2000
    reads = [result for result in results if isinstance(result, RangeResult)]
    for number, read in zip(range(19, 2000, 20), reads, strict=True):
        # It returns its key's last write up to the revision in its header.
        earlier = [at for at, n in written.items() if n % 50 == number % 50 and at <= read.revision]
        revision = max(earlier, default=first.last_revision)
        value = b"%d" % written[revision] if earlier else b"first"
        assert [(kv.value, kv.mod_revision) for kv in read.kvs] == [(value, revision)]


@pytest.mark.smoke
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


@pytest.mark.smoke
@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("role", ["gateway", "consensus", "applier"])
def test_killed_process_is_restarted(node: Node, role: str) -> None:
    with Client(node.endpoint, timeout=20) as client:
        for number in range(60):
            if number in (20, 40):
                node.kill_process(role)
            client.put(b"k", b"%d" % number)
        kv = client.get(b"k")
        assert kv is not None and (kv.value, kv.version) == (b"59", 60)
