"""Tests the client's typed calls over both protocols, their encoding, and its endpoints."""

import pytest

import kvnode
from kvnode import Credentials
from kvnode.base.codes import Code
from kvnode.base.errors import CallerError, RequestError
from kvnode.base.limits import MIB
from kvnode.base.versions import ETCD_VERSION
from kvnode.client import messages
from kvnode.client.client import Client
from kvnode.client.conditions import delete, get, put, value, version
from kvnode.client.endpoints import parse_endpoints
from kvnode.proto import kvnodepb_pb2, rpc_pb2

pytestmark = pytest.mark.smoke(cases=2)

# --- typed calls ----------------------------------------------------------------------------------


def test_put_get_delete(client: Client) -> None:
    first = client.put("a", "1")
    assert first.header.cluster_id == client.status().header.cluster_id != 0
    assert client.put(b"a", b"2", prev_kv=True).prev_kv.value == b"1"
    kv = client.get("a")
    assert (kv.value, kv.version, kv.create_revision) == (b"2", 2, first.header.revision)
    assert client.get("missing") is None
    assert client.delete("a", prev_kv=True).prev_kvs[0].value == b"2"
    assert client.delete("a").deleted == 0


def test_range_options(client: Client) -> None:
    for i in range(5):
        client.put(f"k{i}", f"{9 - i}")
    response = client.range("k", prefix=True, limit=2, sort_order="DESCEND", sort_target="VALUE")
    assert ([kv.key for kv in response.kvs], response.more, response.count) == (
        [b"k0", b"k1"], True, 5)  # fmt: skip
    assert client.range("", prefix=True, count_only=True).count == 5
    assert len(client.range("k3", b"\0", keys_only=True).kvs) == 2


def test_a_sort_without_an_order_covers_the_whole_range(client: Client) -> None:
    for i in reversed(range(5)):
        client.put(f"k{i}", f"{9 - i}")
    for target in "CREATE", "MODIFY", "VALUE":
        assert client.range("k", prefix=True, limit=1, sort_target=target)[0].key == b"k4"


def test_a_count_obeys_the_filters(client: Client) -> None:
    revisions = [client.put(f"k{i}").revision for i in range(5)]
    for name in "mod", "create":
        for end, count in ("min", 4), ("max", 2):
            options = {f"{end}_{name}_revision": revisions[1], "count_only": True, "limit": 1}
            counted = client.range("k", prefix=True, **options)
            assert (counted.count, len(counted), counted.kvs) == (count, count, [])


def test_txn(client: Client) -> None:
    client.put("k", "1")
    response = client.txn(
        value("k") == "1",
        version("n") == 0,
        then=[put("k", "2"), get("k")],
        otherwise=[delete("k")],
    )
    assert response.succeeded
    assert response.responses[1].kvs[0].value == b"2"


@pytest.mark.parametrize("url", ["tcp"], indirect=True)
def test_batches(client: Client) -> None:
    atomic = client.put_batch([("x", "1"), ("y", "2")], one_revision=True)
    assert (atomic.applied, atomic.first_revision) == (2, atomic.last_revision)
    refused = client.put_batch([("x", "1"), ("", "2"), ("z", "3")])
    assert [(r.index, r.code) for r in refused.refused] == [(1, Code.EMPTY_KEY)]
    txn = messages.txn_request(success=[messages.op_put(messages.put_request(b"t"))])
    assert client.txn_batch([txn, txn]).applied == 2


@pytest.mark.parametrize("url", ["tcp"], indirect=True)
def test_a_batch_is_one_request_up_to_the_nodes_limit(client: Client) -> None:
    def requests(last_bytes: int) -> int:
        pairs = [(bytes([65 + n]), bytes(MIB if n < 15 else last_bytes)) for n in range(16)]
        calls = []
        assert client.put_batch(pairs, progress=lambda *call: calls.append(call)).applied == 16
        return len(calls) - 1

    fitting = MIB - 16 * 11  # the encoding of each pair adds 11 bytes to its value
    assert (requests(fitting), requests(fitting + 1)) == (1, 16)
    with pytest.raises(RequestError, match="position 1,"):
        client.put_batch([("small", ""), ("large", bytes(2 * MIB))], one_revision=True)
    assert client.get("small") is None


def test_status_compact_defragment(client: Client) -> None:
    revision = client.put("k", "1").revision
    assert client.status().version in (ETCD_VERSION, kvnode.__version__)
    assert client.compact(revision, physical=True).header.revision == revision
    client.defragment()
    with pytest.raises(RequestError) as refused:
        client.compact(revision + 1)
    assert refused.value.code is Code.FUTURE_REV


def test_refusal_has_code_and_text(client: Client) -> None:
    with pytest.raises(RequestError, match="key is not provided") as refused:
        client.put("", "x")
    assert refused.value.code is Code.EMPTY_KEY


def test_bodies_equal_protobuf() -> None:
    put = rpc_pb2.PutRequest(key=b"k", value=b"v", lease=-5, prev_kv=True, ignore_lease=True)
    assert messages.put_request(
        "k", "v", lease=-5, prev_kv=True, ignore_lease=True
    ) == put.SerializeToString()  # fmt: skip
    ranged = rpc_pb2.RangeRequest(
        key=b"a", range_end=b"b", limit=3, revision=1 << 40, sort_order=2, sort_target=3,
        serializable=True, keys_only=True, count_only=True, min_mod_revision=1,
        max_mod_revision=2, min_create_revision=3, max_create_revision=4)  # fmt: skip
    assert messages.range_request(
        "a", "b", limit=3, revision=1 << 40, sort_order="DESCEND", sort_target="MODIFY",
        serializable=True, keys_only=True, count_only=True, min_mod_revision=1,
        max_mod_revision=2, min_create_revision=3, max_create_revision=4,
    ) == ranged.SerializeToString()  # fmt: skip
    compare = rpc_pb2.Compare(result=3, target=3, key=b"k", value=b"", range_end=b"z")
    raw = messages.compare("k", "value", "!=", b"", range_end="z")
    assert rpc_pb2.Compare.FromString(raw) == compare
    nested = messages.txn_request(
        [messages.compare("k", "lease", "<", 0)],
        [messages.op_txn(messages.txn_request()), messages.op_range(messages.range_request(""))],
    )
    txn = rpc_pb2.TxnRequest.FromString(nested)
    assert txn.compare[0].WhichOneof("target_union") == "lease"
    assert [op.WhichOneof("request") for op in txn.success] == ["request_txn", "request_range"]
    batch = messages.batch([messages.put_request(key) for key in (b"k" * 200, b"b")])
    assert [p.key for p in kvnodepb_pb2.PutBatch.FromString(batch).puts] == [b"k" * 200, b"b"]


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"a\xff", b"b"), (b"\xff\xff", b"\0"), (b"a\xfe", b"a\xff")]
)
def test_prefix_end(prefix: bytes, end: bytes) -> None:
    assert messages.prefix_end(prefix) == end


# --- endpoints ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text",
    [
        "",
        "ipc://x",
        "tcp://host",
        "tcp://:1",
        "tcp://h:x",
        "tcp://a:1,http://b:2",
    ],
)
def test_bad_endpoints(text: str) -> None:
    with pytest.raises(CallerError, match="tcp://"):
        Client(text)


def test_addresses_as_on_the_command_line(monkeypatch: pytest.MonkeyPatch) -> None:
    def urls(*args: str, **options: Credentials) -> list[str]:
        with Client(*args, **options) as client:
            return [endpoint.url for endpoint in client.endpoints]

    with pytest.raises(CallerError, match="set KVNODE_ENDPOINTS"):
        urls()
    monkeypatch.setenv("KVNODE_ENDPOINTS", "a:1, [::1]:2")
    assert urls() == ["http://a:1", "http://[::1]:2"]
    assert urls("b:1", credentials=Credentials(cacert="ca.crt")) == ["https://b:1"]
    with pytest.raises(CallerError, match="no endpoint"):
        urls("")


def test_the_native_port_without_its_scheme_gets_advice() -> None:
    for address, is_advised in ("a.invalid:2382", True), ("tcp://a.invalid:2382", False):
        with Client(address, timeout=0) as client, pytest.raises(kvnode.UnavailableError) as caught:
            client.get("a")
        assert ("needs tcp://" in str(caught.value)) == is_advised


def test_endpoints() -> None:
    assert parse_endpoints(["a:1,b:1", "c:1"]) == parse_endpoints("a:1,b:1,c:1")
    assert [endpoint.url for endpoint in parse_endpoints("tcp://a:1, tcp://[::1]:2,")] == [
        "tcp://a:1",
        "tcp://[::1]:2",
    ]


@pytest.mark.parametrize("url", ["http://al:secret@a:1", "al:secret@a", "tcp://al:secret,x@a:1"])
def test_a_password_in_an_endpoint_is_not_shown(url: str) -> None:
    with pytest.raises(CallerError, match="`user` and `password`") as refused:
        parse_endpoints(url)
    assert "secret" not in str(refused.value)
