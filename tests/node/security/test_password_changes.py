"""What happens to a user's watches when its password is set, or authentication is enabled."""

import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from kvnode.base.errors import RequestError
from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as pb
from tests.support.clients.users import FLAGS, Server, both
from tests.support.clients.watch_stream import Ended, WatchStream, dial
from tests.support.servers import process
from tests.support.servers.etcd import Etcd, require
from tests.support.servers.node import Node


class Users(Server):
    """A server with root, and with `al`, who may access the key k."""

    def __init__(self, node: Node | Etcd) -> None:
        super().__init__(node.port)
        self.node = node
        self.start_auth()
        self.make_user("al", both(b"k"))

    def set_password_and_put(self, password: str, value: bytes) -> None:
        request = pb.AuthUserChangePasswordRequest(name="al", password=password)
        self.done("Auth/UserChangePassword", request)
        self.done("KV/Put", pb.PutRequest(key=b"k", value=value))


@pytest.fixture(scope="module")
def users(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Users]:
    with Node(tmp_path_factory.mktemp("passwords") / "data", *FLAGS) as node:
        yield Users(node)


def test_only_that_users_streams_end_and_its_token_stays_invalid(users: Users) -> None:
    def watch_as(user: str) -> closing[WatchStream]:
        stream = WatchStream(channel, ("token", users.tokens[user]))
        stream.create(key=b"k")
        return closing(stream)

    users.set_password_and_put("pw", b"")
    users.log_in("al")
    with dial(users.node.address) as channel, watch_as("al") as own, watch_as("root") as other:
        assert not own.get(20).canceled and not other.get(20).canceled
        users.set_password_and_put("pw", b"")
        assert other.get(20).events
        with pytest.raises(Ended, match="password was set") as caught:
            own.get(20)
        assert caught.value.code() == grpc.StatusCode.UNAVAILABLE
        with watch_as("al") as again:
            assert "invalid auth token" in again.get(20).cancel_reason


@pytest.mark.parametrize("protocol", ["grpc", "native"])
def test_our_client_resumes_only_with_the_right_password(users: Users, protocol: str) -> None:
    url = users.node.endpoint if protocol == "native" else f"http://{users.node.address}"
    users.set_password_and_put("pw", b"")
    with Client(url, user="al", password="pw") as client, client.watch("k") as watch:
        for value in (b"1", b"2"):
            users.set_password_and_put("pw", value)
            assert [event.kv.value for event in watch.take(timeout=20)] == [value]
        users.set_password_and_put("another", b"secret")
        with pytest.raises(RequestError, match="authentication failed"):
            watch.take(timeout=20)


@pytest.mark.parametrize("kind", [Node, pytest.param(Etcd, marks=pytest.mark.slow(seconds=5))])
def test_the_go_client_misses_no_event(tmp_path: Path, kind: type[Node | Etcd]) -> None:
    command = [require("etcdctl"), "--user=al:pw", "watch", "k", "--rev=1"]
    with kind(tmp_path / "data", *FLAGS) as node:
        users = Users(node)
        users.set_password_and_put("pw", b"0")
        command.append(f"--endpoints={node.address}")
        with subprocess.Popen(command, stdout=subprocess.PIPE) as watch:
            deadline = threading.Timer(60, watch.kill)
            deadline.start()
            try:
                for number in range(4):
                    lines = [watch.stdout.readline() for _ in range(3)]
                    assert lines == [b"PUT\n", b"k\n", b"%d\n" % number]
                    users.set_password_and_put("pw" if number < 3 else "new", b"%d" % (number + 1))
                if kind is Node:  # etcd goes on sending events
                    assert watch.stdout.read() == b"" and watch.wait() > 0
            finally:
                deadline.cancel()
                watch.kill()


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("kind", [Node, Etcd])
def test_auth_enable_ends_no_watch_of_a_go_client_with_a_password(
    tmp_path: Path, kind: type[Node | Etcd]
) -> None:
    def watch(*flags: str) -> process.Server:
        return process.Server(
            [*command, "--endpoints", node.address, *flags], lambda line: line == "before\n"
        )

    command = [str(require("etcdctl")), "watch", "k", "--rev=1"]
    with kind(tmp_path / "data", *FLAGS) as node:
        server = Server(node.port)
        server.done("KV/Put", pb.PutRequest(key=b"k", value=b"before"))
        with watch("--user=root:pw") as permitted, watch() as anonymous:
            server.start_auth()
            server.done("KV/Put", pb.PutRequest(key=b"k", value=b"after"))
            permitted.wait_line("after")
            if kind is Node:  # etcd goes on sending events
                assert anonymous.wait_end() > 0 and "after" not in anonymous.tail
