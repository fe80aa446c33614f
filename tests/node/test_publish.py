"""Publish over gRPC and ZeroMQ: permissions, limits, and the largest publication."""

from contextlib import closing
from itertools import islice
from pathlib import Path

import grpc
import pytest

from kvnode import Client
from kvnode.base.codes import Code, Kind, code_of
from kvnode.base.limits import PUBLISH_BYTES_MAX, PUBLISH_CHANGES_MAX
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import rpc_pb2 as pb
from kvnode.proto.kvnodepb_pb2 import PublishRequest
from tests.oracle.requests import Guard, Publish, Put
from tests.support.clients.binding import Binding, watch
from tests.support.clients.users import FLAGS, Server, both
from tests.support.servers.node import Node


def over_grpc(node: Node, request: Publish, user: str = "") -> int:
    server = Server(node.port)
    if user:
        server.log_in(user)
    with server.channel:
        message = PublishRequest.FromString(request.encode())
        answer = server.call(Kind.PUBLISH.request.rpc, message, user)
    return code_of(*answer)[0] if isinstance(answer, tuple) else Code.OK


def over_zmq(node: Node, request: Publish, user: str = "") -> int:
    with closing(Binding(node.endpoint)) as binding:
        binding.hello(user=user, password="pw" if user else "")
        return binding.ask(Kind.PUBLISH, request.encode()).code


def test_permission_on_the_named_keys_is_needed_and_enough(tmp_path: Path) -> None:
    with Node(tmp_path / "data", *FLAGS) as node:
        server = Server(node.port)
        server.make_user(
            "al",
            both(b"a/", b"a0"),
            both(b"c"),
            authpb.Permission(key=b"read"),
            authpb.Permission(permType="WRITE", key=b"write"),
        )
        server.start_auth()
        assert over_grpc(node, Publish()) == Code.USER_EMPTY
        for send in (over_grpc, over_zmq):
            now = server.done("KV/Put", pb.PutRequest(key=b"c")).header.revision
            for denied in (
                Publish((Put(b"read"),)),
                Publish((), (b"read",)),
                Publish((Put(b"write"),), (), now),
                Publish((), (b"write",), now),
                Publish((), (), now, (Guard(b"write"),)),
                Publish((), (), now, (Guard(b"a/", b"d"),)),
            ):
                assert send(node, denied, "al") == Code.PERMISSION_DENIED
            guarded = Publish((Put(b"a/1"),), (b"c",), now, (Guard(b"a/", b"a0"), Guard(b"read")))
            assert send(node, guarded, "al") == Code.OK
            assert send(node, guarded, "al") == Code.CONFLICT
            assert send(node, Publish((Put(b"write"),), (b"a/1",)), "al") == Code.OK
            assert send(node, Publish(), "al") == Code.OK


def test_each_put_obeys_max_request_bytes(tmp_path: Path) -> None:
    with Node(tmp_path / "data", "--max-request-bytes=10000") as node:
        for send in (over_grpc, over_zmq):
            for size, code in {9999: Code.OK, 10000: Code.REQUEST_TOO_LARGE}.items():
                assert send(node, Publish((Put(b"a", bytes(9999)), Put(b"b", bytes(size))))) == code


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(
    ("count", "key_bytes"),
    [
        (1000, 20),
        pytest.param(PUBLISH_CHANGES_MAX, 20, marks=pytest.mark.slow(seconds=20)),
        pytest.param(PUBLISH_CHANGES_MAX, 333, marks=pytest.mark.slow(seconds=20)),
    ],
)
def test_watchers_and_mirrors_receive_the_largest_publication(
    tmp_path: Path, count: int, key_bytes: int
) -> None:
    """Long keys give the largest events, because prev_kv repeats the key."""
    keys = [b"a/%0*d" % (key_bytes - 2, n) for n in range(count)]
    old, new = b"o", b"n" * (PUBLISH_BYTES_MAX // count - key_bytes - 1)
    with Node(tmp_path / "data") as node:
        assert over_zmq(node, Publish(tuple(Put(key, old) for key in keys))) == Code.OK
        puts = tuple(Put(key, new) for key in keys)
        request = Publish(puts, (), 2, (Guard(b"a/", b"a0", count),))
        with Client(node.endpoint, timeout=60) as client, client.mirror("a/") as mirror:
            changes = mirror.changes()
            assert over_grpc(node, request) == Code.OK
            next(changes)
            assert mirror.copy() == dict.fromkeys(keys, new)
        assert over_zmq(node, request) == Code.CONFLICT

        expected = [(key, 3, new, old) for key in keys]
        for url in (node.endpoint, f"http://{node.address}"):
            with (
                Client(url, timeout=60) as client,
                client.watch("a/", prefix=True, start_revision=3, prev_kv=True) as events,
            ):
                assert expected == [
                    (e.kv.key, e.kv.mod_revision, e.kv.value, e.prev_kv.value)
                    for e in islice(events, count)
                ]

        found = []
        with grpc.insecure_channel(node.address) as channel:  # it accepts messages of 4 MiB
            create = watch(b"a/", b"a0", start_revision=3, prev_kv=True, fragment=True)
            for body in channel.stream_stream(Kind.WATCH.request.rpc)(iter([create]), timeout=60):
                response = pb.WatchResponse.FromString(body)
                found += [
                    (e.kv.key, e.kv.mod_revision, e.kv.value, e.prev_kv.value)
                    for e in response.events
                ]
                if found and not response.fragment:
                    break
        assert found == expected
