"""A native connection can't impersonate another one, whatever routing id it announces."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import zmq

from kvnode.base.codes import Kind
from kvnode.net import native
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as pb
from tests.faults.memory import greedy_client
from tests.support.clients import users
from tests.support.clients.zmtp import Raw
from tests.support.servers.node import Node

FIRST_ID = 0x6B8B4567
"""The first routing id of a process. libzmq takes it from rand(), which it never seeds."""


@pytest.fixture
def fresh(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path / "data", *users.FLAGS)
    node.start()
    try:
        yield node
    finally:
        node.stop()
    node.fsck()


def test_another_client_does_not_inherit_a_login(fresh: Node) -> None:
    admin = users.Server(fresh.port)
    admin.call("Auth/UserAdd", pb.AuthUserAddRequest(name="root", password="secret"))
    admin.call("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))
    admin.call("Auth/AuthEnable", pb.AuthEnableRequest())
    login = kvnodepb.Hello(version_min=1, version_max=1, user="root", password="secret")
    with Raw(fresh.zmq_port) as root:
        root.message(b"KVN1\x01".ljust(32, b"\0") + login.SerializeToString())
        assert kvnodepb.HelloOk.FromString(root.read_frame()[32:]).token
    read = next(greedy_client.native(Kind.RANGE, pb.RangeRequest(key=b"a").SerializeToString())())
    for _ in range(10):
        assert admin.call("KV/Range", pb.RangeRequest(key=b"a"))[1].endswith("user name is empty")
        with Raw(fresh.zmq_port, routing_id=FIRST_ID.to_bytes(5, "big")) as untrusted:
            untrusted.send(read)
            assert native.decode_error(untrusted.read_frame())[1].endswith("must be HELLO")


def test_announcing_the_next_routing_id_ends_no_process(fresh: Node) -> None:
    before = fresh.process_ids()
    with ExitStack() as stack:
        for announced in (FIRST_ID.to_bytes(5, "big"), b"", b"twice", b"twice"):
            stack.enter_context(Raw(fresh.zmq_port, routing_id=announced)).hello()
    assert fresh.process_ids() == before


def test_a_req_socket_is_explained_in_the_log(fresh: Node) -> None:
    with zmq.Context() as context, context.socket(zmq.REQ) as sock:
        sock.linger = 0
        sock.connect(fresh.endpoint)
        sock.send(b"hello")
        fresh.wait_line("must use a DEALER socket, not REQ")
