"""Stamps through every port of a node: authors, reads, watches, times, permissions, snapshots."""

import base64
import http.client
import json
import time
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import MessageToDict, ParseDict

from kvnode.base.codes import Code, Kind
from kvnode.cli.main import run
from kvnode.client.results import TxnResult, WatchResult
from kvnode.proto import rpc_pb2 as pb
from kvnode.proto.kv_pb2 import Event, KeyValue, Stamp
from kvnode.proto.kvnodepb_pb2 import PublishRequest, RevisionAtRequest, RevisionAtResponse
from kvnode.proto.v3lock_pb2 import LockRequest, UnlockRequest
from tests.support.clients.binding import Binding, put, watch
from tests.support.clients.http_requests import ask
from tests.support.clients.users import FLAGS, Server, both
from tests.support.servers.authority import Authority, client_context
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

HERE = (Stamp.ADDRESS, "127.0.0.1")
PUBLISH, REVISION_AT = Kind.PUBLISH.request.rpc, Kind.REVISION_AT.request.rpc


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("stamps") / "data") as made:
        yield made


@pytest.fixture
def server(node: Node) -> Iterator[Server]:
    made = Server(node.port)
    with made.channel:
        yield made


@pytest.fixture
def binding(node: Node) -> Iterator[Binding]:
    with closing(Binding(node.endpoint)) as made:
        made.hello(want=True)
        yield made


def stamp_of(server: Server, key: bytes) -> Stamp:
    return server.done("KV/Range", pb.RangeRequest(key=key, stamps=True)).kvs[0].stamp


def who(stamp: Stamp) -> tuple[int, str]:
    return stamp.kind, stamp.author


def events(binding: Binding, number: int, count: int, key: bytes, **fields: Any) -> list[Event]:
    binding.stream(number, Kind.WATCH, watch(key, **fields))
    found: list[Event] = []
    while len(found) < count:
        found += pb.WatchResponse.FromString(binding.message(number).body).events
    return found


def take_stamps(kvs: Iterable[KeyValue]) -> dict[int, str]:
    """Requires a stamp in just the first key of each revision. Removes it, and returns messages."""
    messages: dict[int, str] = {}
    for kv in kvs:
        assert kv.HasField("stamp") == (kv.mod_revision not in messages)
        messages.setdefault(kv.mod_revision, kv.stamp.message)
        kv.ClearField("stamp")
    return messages


def publish_in_turns(server: Server, puts: list[pb.PutRequest], count: int) -> dict[int, str]:
    """Gives neighbouring keys different revisions. Returns the messages by revision."""
    requests = [PublishRequest(puts=puts[n::count], message=f"Größe {n}") for n in range(count)]
    return {server.done(PUBLISH, request).header.revision: request.message for request in requests}


def as_json(**fields: Any) -> bytes:
    return json.dumps(fields, default=lambda data: base64.b64encode(data).decode()).encode()


def post(node: Node, path: str, **fields: Any) -> Any:
    return json.loads(ask(node.port, "POST", f"/v3/{path}", as_json(**fields))[1])


def put_later(server: Server, key: bytes, value: bytes) -> Any:
    """Puts a key in a millisecond of its own, and returns it with its stamp."""
    now = time.time()
    wait_until(lambda: time.time() > now + 0.001, "the next millisecond")
    server.done("KV/Put", pb.PutRequest(key=key, value=value))
    return server.done("KV/Range", pb.RangeRequest(key=key, stamps=True)).kvs[0]


def test_every_protocol_records_the_address_as_author(
    node: Node, server: Server, binding: Binding
) -> None:
    before = time.time_ns() // 10**6
    server.done("KV/Put", pb.PutRequest(key=b"grpc"))
    binding.ask(Kind.PUT, put(b"native", b""))
    binding.ask(Kind.PUT, put(b"session", b""), sequence=1)
    post(node, "kv/put", key=b"json")
    lock = server.done("/v3lockpb.Lock/Lock", LockRequest(name=b"lock")).key
    json_lock = base64.b64decode(post(node, "lock/lock", name=b"json-lock")["key"])
    for key in (b"grpc", b"native", b"session", b"json", lock, json_lock):
        stamp = stamp_of(server, key)
        assert who(stamp) == HERE and before <= stamp.time_ms <= time.time() * 1000, key
    revision = server.done("/v3lockpb.Lock/Unlock", UnlockRequest(key=lock)).header.revision
    (unlocked,) = events(binding, 2, 1, lock, start_revision=revision, stamps=True)
    assert who(unlocked.kv.stamp) == HERE


def test_clients_that_share_a_group_keep_their_own_addresses(node: Node, server: Server) -> None:
    hosts = [f"127.0.0.{n}" for n in range(2, 10)]
    clients = [
        http.client.HTTPConnection(node.address, timeout=20, source_address=(host, 0))
        for host in hosts
    ]
    for client, host in zip(clients, hosts, strict=True):
        client.request("POST", "/v3/kv/put", as_json(key=host.encode()))
    for client, host in zip(clients, hosts, strict=True):
        with closing(client):
            client.getresponse().read()
        assert stamp_of(server, host.encode()).author == host


def test_a_resent_write_has_one_stamp(server: Server, binding: Binding) -> None:
    first = binding.ask(Kind.PUT, put(b"resent", b""), sequence=1)
    stamp = stamp_of(server, b"resent")
    put_later(server, b"between", b"")
    assert binding.ask(Kind.PUT, put(b"resent", b""), sequence=1).body == first.body
    assert stamp_of(server, b"resent") == stamp


@pytest.mark.smoke
def test_an_expiry_differs_from_a_revoke(server: Server, binding: Binding) -> None:
    for lease, ttl in ((1, 600), (2, 1)):
        leased = pb.PutRequest(key=b"leased%d" % lease, lease=lease)
        grant = pb.LeaseGrantRequest(ID=lease, TTL=ttl)
        # Both are in one message, so the lease can't expire between them.
        binding.request(
            (8, Kind.LEASE_GRANT, 0, grant.SerializeToString()),
            (9, Kind.PUT, 0, leased.SerializeToString()),
        )
        assert binding.answer(9).code == Code.OK
    server.done("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=1))
    found = events(
        binding, 2, 2, b"leased", end=b"leasee", start_revision=1, stamps=True, filters=["NOPUT"]
    )
    assert {event.kv.key: who(event.kv.stamp) for event in found} == {
        b"leased1": HERE,
        b"leased2": (Stamp.EXPIRY, ""),
    }


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"keys_only": True},
        {"keys_only": True, "sort_target": "VALUE"},
        {"sort_order": "DESCEND"},
        {"limit": 3},
    ],
)
def test_every_kind_of_read_adds_each_stamp_once(
    node: Node, server: Server, binding: Binding, options: dict[str, Any]
) -> None:
    """The values make the response long, and put some lengths just below a longer varint."""
    sizes = [*range(70, 130), *range(16_330, 16_390, 3), 70_000]
    puts = [pb.PutRequest(key=b"r/%d" % size, value=bytes(size)) for size in sizes]
    messages = publish_in_turns(server, puts, 31)
    request = pb.RangeRequest(key=b"r/", range_end=b"r0", **options)
    expected = server.done("KV/Range", request).kvs
    assert not any(kv.HasField("stamp") for kv in expected)
    request.stamps = True
    read, write = {"request_range": request}, {"request_delete_range": {"key": b"none"}}
    stream = server.channel.unary_stream(Kind.RANGE_STREAM.request.rpc)
    parts = [
        pb.RangeStreamResponse.FromString(part).range_response
        for part in stream(request.SerializeToString(), timeout=20)
    ]
    wholes = [
        server.done("KV/Range", request),
        pb.RangeResponse.FromString(binding.ask(Kind.RANGE, request.SerializeToString()).body),
        server.done("KV/Txn", pb.TxnRequest(success=[read, read])).responses[1].response_range,
        server.done("KV/Txn", pb.TxnRequest(success=[read, write])).responses[0].response_range,
        ParseDict(post(node, "kv/range", **MessageToDict(request)), pb.RangeResponse()),
    ]
    for found in wholes + parts:
        assert take_stamps(found.kvs).items() <= messages.items()
    assert all(found.kvs == expected for found in wholes)
    assert [kv for part in parts for kv in part.kvs] == list(expected)


def test_each_message_of_a_watch_carries_its_stamps_once(server: Server, binding: Binding) -> None:
    puts = [pb.PutRequest(key=b"w/%d" % n, value=bytes(60_000)) for n in range(40)]
    messages = publish_in_turns(server, puts, 3)
    change = PublishRequest(puts=puts[:1], deletes=[put.key for put in puts[1:]], message="gone")
    revision = server.done(PUBLISH, change).header.revision
    messages[revision] = "gone"
    for number, (options, message_count, event_count) in enumerate(
        [
            ({}, 1, 40),
            ({"fragment": True}, 2, 40),
            ({"filters": ["NOPUT"]}, 1, 39),
        ],
        2,
    ):
        binding.stream(
            number,
            Kind.WATCH,
            watch(b"w/", b"w0", start_revision=revision, stamps=True, prev_kv=True, **options),
        )
        _, *bodies = (binding.message(number).body for _ in range(1 + message_count))
        for body in bodies:
            sent = pb.WatchResponse.FromString(body).events
            assert take_stamps(kv for event in sent for kv in (event.kv, event.prev_kv)) == messages
        decoded = [
            kv
            for body in bodies
            for event in WatchResult.decode(body).events
            for kv in (event.kv, event.prev_kv)
        ]
        assert len(decoded) == 2 * event_count
        assert all(kv.stamp.message == messages[kv.mod_revision] for kv in decoded)


def test_the_client_shares_a_stamp_only_within_its_range() -> None:
    bare, stamped = {"mod_revision": 2}, {"mod_revision": 2, "stamp": {"time_ms": 5}}
    ranges = [stamped, {"mod_revision": 3}, bare], [bare]
    response = pb.TxnResponse(responses=[{"response_range": {"kvs": kvs}} for kvs in ranges])
    found = TxnResult.decode(response.SerializeToString()).responses
    times = [kv.stamp and kv.stamp.time_ms for response in found for kv in response.kvs]
    assert times == [5, None, 5, None]


def test_only_the_watchers_that_ask_get_stamps(server: Server, binding: Binding) -> None:
    options = [{"stamps": s, "prev_kv": p} for s in (False, True) for p in (False, True)]
    old = put_later(server, b"watched", b"old")
    for number, fields in enumerate(options, 2):
        binding.stream(number, Kind.WATCH, watch(b"watched", **fields))
        assert pb.WatchResponse.FromString(binding.message(number).body).created
    server.done(PUBLISH, PublishRequest(deletes=[b"watched"], message="gone"))
    for number, fields in enumerate(options, 2):
        (event,) = pb.WatchResponse.FromString(binding.message(number).body).events
        assert event.kv.HasField("stamp") == fields["stamps"]
        assert event.kv.stamp.message == "gone" * fields["stamps"]
        assert event.prev_kv.value == b"old" * fields["prev_kv"]
        assert event.prev_kv.stamp == (old.stamp if all(fields.values()) else Stamp())


def test_reads_at_a_time(node: Node, server: Server, binding: Binding) -> None:
    old, new = put_later(server, b"t", bytes(300_000)), put_later(server, b"t", b"new")
    at = new.stamp.time_ms - 1
    for end in (b"", b"t\0"):
        request = pb.RangeRequest(key=b"t", range_end=end, time_ms=at, stamps=True)
        for found in (
            server.done("KV/Range", request),
            server.done("KV/RangeStream", request).range_response,
            pb.RangeResponse.FromString(binding.ask(Kind.RANGE, request.SerializeToString()).body),
        ):
            assert (list(found.kvs), found.revision) == ([old], old.mod_revision)
    request = RevisionAtRequest(time_ms=at)
    assert server.done(REVISION_AT, request).revision == old.mod_revision
    native = binding.ask(Kind.REVISION_AT, request.SerializeToString())
    assert RevisionAtResponse.FromString(native.body).revision == old.mod_revision
    assert post(node, "history/revisionat", time_ms=at)["revision"] == str(old.mod_revision)
    found = post(node, "kv/range", key=b"t", range_end=b"u", time_ms=at, stamps=True)
    assert found["revision"] == str(old.mod_revision)
    assert found["kvs"][0]["stamp"] == {
        "time_ms": str(old.stamp.time_ms),
        "author": "127.0.0.1",
        "kind": "ADDRESS",
    }


def test_refused_times_and_messages(server: Server, binding: Binding) -> None:
    at = put_later(server, b"k", b"").stamp.time_ms
    in_txn = {"request_range": {"key": b"k", "time_ms": at}}
    for kind, request, code in (
        (Kind.REVISION_AT, RevisionAtRequest(), Code.TIME_TOO_OLD),
        (Kind.RANGE, pb.RangeRequest(key=b"k", time_ms=1), Code.TIME_TOO_OLD),
        (Kind.RANGE, pb.RangeRequest(key=b"k", time_ms=at, revision=2), Code.TIME_NOT_ALLOWED),
        (Kind.TXN, pb.TxnRequest(success=[in_txn]), Code.TIME_NOT_ALLOWED),
        (Kind.PUBLISH, PublishRequest(message="ä" * 513), Code.MESSAGE_TOO_LONG),
    ):
        assert server.call(kind.request.rpc, request) == code.status
        assert binding.ask(kind, request.SerializeToString()).code == code


def test_a_user_comes_before_a_certificate_and_outlives_its_deletion(tmp_path: Path) -> None:
    ca, (port,) = Authority(tmp_path), free_ports(1)
    own, web = ca.server(), ca.issue("web")
    node = Node(
        tmp_path / "data",
        *FLAGS,
        f"--cert-file={own.cert}",
        f"--key-file={own.key}",
        "--client-cert-auth",
        f"--trusted-ca-file={ca.root.cert}",
    )
    node.argv += ["--listen-client-urls", f"http://{node.address},https://127.0.0.1:{port}"]
    files = (ca.root.cert, web.key, web.cert)
    context = client_context(ca.root.cert)
    context.load_cert_chain(web.cert, web.key)
    with (
        node,
        grpc.secure_channel(
            f"localhost:{port}", grpc.ssl_channel_credentials(*map(Path.read_bytes, files))
        ) as channel,
        closing(http.client.HTTPSConnection("localhost", port, context=context)) as https,
    ):
        server, signed_put = Server(node.port), channel.unary_unary(Kind.PUT.request.rpc)
        server.make_user("web", both(b"a", b"b"))
        signed_put(put(b"a1", b""), timeout=20)
        https.request("POST", "/v3/kv/put", as_json(key=b"a2"))
        https.getresponse().read()
        server.start_auth()
        signed_put(put(b"a3", b""), timeout=20)
        server.done(
            "Auth/UserChangePassword", pb.AuthUserChangePasswordRequest(name="web", password="pw")
        )
        with closing(Binding(node.endpoint)) as binding:
            binding.hello(user="web", password="pw")
            binding.ask(Kind.PUT, put(b"a4", b""))

        server.log_in("web")
        at = put_later(server, b"secret", b"").stamp.time_ms
        for time_ms in (0, 1, at):
            secret = pb.RangeRequest(key=b"secret", stamps=True, time_ms=time_ms)
            assert server.call("KV/Range", secret, "web") == Code.PERMISSION_DENIED.status
        assert server.done(REVISION_AT, RevisionAtRequest(time_ms=at), "web").revision
        assert server.call(REVISION_AT, RevisionAtRequest(time_ms=at)) == Code.USER_EMPTY.status

        server.done("Auth/UserDelete", pb.AuthUserDeleteRequest(name="web"))
        assert [who(stamp_of(server, b"a%d" % n)) for n in (1, 2, 3, 4)] == (
            [(Stamp.CERTIFICATE, "web")] * 2 + [(Stamp.USER, "web")] * 2
        )
        server.channel.close()


def test_compaction_defragmentation_and_a_restore_keep_stamps(
    tmp_path: Path, node: Node, server: Server
) -> None:
    server.done(PUBLISH, PublishRequest(puts=[{"key": b"kept"}], message="why"))
    stamp = stamp_of(server, b"kept")
    last = put_later(server, b"last", b"")
    server.done("KV/Compact", pb.CompactionRequest(revision=last.mod_revision, physical=True))
    server.done("Maintenance/Defragment", pb.DefragmentRequest())
    assert stamp_of(server, b"kept") == stamp and stamp.message == "why"
    too_old = RevisionAtRequest(time_ms=stamp.time_ms)
    assert server.call(REVISION_AT, too_old) == Code.TIME_TOO_OLD.status

    saved, folder = str(tmp_path / "s.db"), tmp_path / "restored"
    assert run(["snapshot", "save", saved, "--endpoints", f"http://{node.address}"]) == 0
    assert run(["snapshot", "restore", saved, "--data-dir", str(folder)]) == 0
    with Node(folder) as restored, (other := Server(restored.port)).channel:
        assert stamp_of(other, b"kept") == stamp
        first = put_later(other, b"first", b"")
        now = RevisionAtRequest(time_ms=first.stamp.time_ms)
        assert other.done(REVISION_AT, now).revision == first.mod_revision
        assert other.call(REVISION_AT, too_old) == Code.TIME_TOO_OLD.status
