"""Tests authentication in a cluster: changes are visible on every member, and tokens expire.

The peer traffic and the data directories are searched for leaked passwords and tokens.
"""

import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from google.protobuf.message import Message

from kvnode._core.storage.store_txn import ReadTxn
from kvnode.base.codes import STATUS, Code
from kvnode.base.trees import TREE_AUTH
from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as pb
from tests.cluster.nemesis import suspended
from tests.cluster.network.peer_proxy import Outbox, PeerProxy
from tests.support.clients.users import FLAGS, Server, both
from tests.support.files.live_database import read_database
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

TTL = 2
TWO_GATEWAYS = *FLAGS, f"--auth-token-ttl={TTL}", "--gateways=2"
DENIED, INVALID = STATUS[Code.PERMISSION_DENIED], STATUS[Code.INVALID_AUTH_TOKEN]
PASSWORD = "correct horse battery staple"


class Recorder(PeerProxy):
    """Records peer messages without changing them."""

    def __init__(self) -> None:
        super().__init__(1, share=0.0)
        self.messages: list[bytes] = []

    def pass_on(self, outbox: Outbox, message: bytes) -> None:
        self.messages.append(message)
        super().pass_on(outbox, message)


class Setup(NamedTuple):
    """The cluster, a connection to each member (with shared tokens), and the recorded traffic."""

    cluster: Cluster
    servers: list[Server]
    recorder: Recorder


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Setup]:
    """Three members with authentication on, root logged in."""
    cluster = Cluster(tmp_path_factory.mktemp("users"), 3, *FLAGS, f"--auth-token-ttl={TTL}")
    recorder = Recorder()
    recorder.between(cluster)
    with recorder, serving(cluster):
        tokens: dict[str, str] = {}
        servers = [Server(node.port, tokens) for node in cluster.nodes]
        servers[0].start_auth()
        yield Setup(cluster, servers, recorder)


def put(server: Server, key: bytes, user: str) -> object:
    """Puts a key and returns the revision, or (status, text) on failure."""
    answer = server.call("KV/Put", pb.PutRequest(key=key, value=b"v"), user)
    return answer.header.revision if isinstance(answer, Message) else answer


@pytest.mark.slow(seconds=20)
def test_acknowledged_auth_changes_are_visible_on_all_members(made: Setup) -> None:
    for turn in range(6):
        first, other, third = [made.servers[(turn + n) % 3] for n in range(3)]
        name, key = f"turn{turn}", b"turn%d" % turn
        first.log_in("root")
        first.make_user(name, both(key))
        assert isinstance(other.log_in(name), Message)
        third.done("Auth/UserGet", pb.AuthUserGetRequest(name=name), name)
        assert isinstance(put(third, key, name), int)
        assert put(first, b"x", name) == DENIED
        read = pb.RangeRequest(key=key)
        assert isinstance(other.call("KV/Range", read, name), Message)
        other.done(
            "Auth/RoleRevokePermission", pb.AuthRoleRevokePermissionRequest(role=name, key=key)
        )
        assert [put(server, key, name) for server in made.servers] == [DENIED] * 3
        assert [server.call("KV/Range", read, name) for server in made.servers] == [DENIED] * 3
        third.done(
            "Auth/UserChangePassword", pb.AuthUserChangePasswordRequest(name=name, password="other")
        )
        assert [put(server, key, name) for server in made.servers] == [INVALID] * 3


def writes_of(server: Server, user: str, until: threading.Event, seen: list[object]) -> None:
    while not until.is_set():
        seen.append(put(server, b"w", user))


def retry_as_root(made: Setup, name: str, request: Message, *already: Code) -> None:
    """Retries a request as root on each member until it succeeds or returns a code in `already`."""
    until = time.monotonic() + 60
    while True:
        for server in made.servers:
            answer = server.call(name, request, "root")
            if isinstance(answer, Message) or answer in [STATUS[code] for code in already]:
                return
            assert time.monotonic() < until, answer
            if answer == INVALID:
                server.log_in("root")


def revoked_under_load(made: Setup, user: str, fault: threading.Timer | None = None) -> None:
    """Checks that none of the user's writes succeed after the revocation is acknowledged.

    `fault` is started once the user exists.
    """
    made.servers[0].log_in("root")
    made.servers[0].make_user(user, both(b"w"))
    made.servers[0].log_in(user)
    for server in made.servers:
        assert put(server, b"w", user) != DENIED
        wait_until(lambda server=server: isinstance(put(server, b"w", user), int), "a write")
    until, seen = threading.Event(), [list[object]() for _ in made.servers]
    writers = [
        threading.Thread(target=writes_of, args=(server, user, until, outcomes))
        for server, outcomes in zip(made.servers, seen, strict=True)
    ]
    for thread in filter(None, [*writers, fault]):
        thread.start()
    wait_until(lambda: all(len(outcomes) > 20 for outcomes in seen))
    revoke = pb.AuthUserRevokeRoleRequest(name=user, role=user)
    retry_as_root(made, "Auth/UserRevokeRole", revoke, Code.ROLE_NOT_GRANTED)
    count = [len(outcomes) for outcomes in seen]
    while not all(
        len(outcomes) > before + 20 for outcomes, before in zip(seen, count, strict=True)
    ):
        time.sleep(0.01)
    until.set()
    for writer in writers:
        writer.join()
    for outcomes, before in zip(seen, count, strict=True):
        # Skip one write, which may have been in flight.
        late = outcomes[before + 1 :]
        assert DENIED in late and not [answer for answer in late if isinstance(answer, int)]


def test_no_write_succeeds_after_a_revocation(made: Setup) -> None:
    revoked_under_load(made, "busy")


def test_token_expires_when_it_is_idle(made: Setup) -> None:
    made.servers[0].log_in("root")
    made.servers[0].make_user("idle", both(b"i"))
    made.servers[0].log_in("idle")
    began = time.monotonic()
    while time.monotonic() < began + 1.5 * TTL:  # use on one member keeps it valid on all
        assert isinstance(put(made.servers[1], b"i", "idle"), int)
        time.sleep(TTL / 10)
    last = time.monotonic()
    assert isinstance(put(made.servers[2], b"i", "idle"), int)
    token = made.servers[0].tokens["idle"]
    wait_until(lambda: not token_exists(made.cluster), pause=0.05)
    assert time.monotonic() > last + 0.9 * TTL
    assert [put(server, b"i", "idle") for server in made.servers] == [INVALID] * 3, token


@pytest.mark.slow(seconds=10)
def test_a_gateway_without_clients_expires_tokens(tmp_path: Path) -> None:
    """No request shows the first gateway that authentication has been enabled."""
    with serving(Cluster(tmp_path, 1, *TWO_GATEWAYS)) as cluster:
        (node,) = cluster.nodes
        with node.only_gateway(1):
            server = log_in_idle_user(node.port)
            assert token_exists(cluster)
        wait_until(lambda: not token_exists(cluster), "the token expires", pause=0.05)
        assert put(server, b"i", "idle") == INVALID


@pytest.mark.slow(seconds=10)
def test_a_token_expires_after_the_exit_of_the_gateway_that_used_it(tmp_path: Path) -> None:
    """The uses that it has not reported are lost. Its client logs in again at another gateway."""
    with serving(Cluster(tmp_path, 1, *TWO_GATEWAYS)) as cluster:
        (node,) = cluster.nodes
        with node.only_gateway(1):
            server = log_in_idle_user(node.port)
            for _ in range(2):  # only the first use is reported at once
                assert isinstance(put(server, b"i", "idle"), int)
        node.kill_process("gateway-1")
        wait_until(lambda: not token_exists(cluster), "the token expires", pause=0.05)
        with node.only_gateway(0):
            server = Server(node.port, server.tokens)
            assert put(server, b"i", "idle") == INVALID
        server.log_in("idle")
        assert isinstance(put(server, b"i", "idle"), int)


def log_in_idle_user(port: int) -> Server:
    """Creates the user `idle`, enables authentication, and returns a connection with its token."""
    server = Server(port)
    server.make_user("idle", both(b"i"))
    server.start_auth()
    server.log_in("idle")
    return server


def token_exists(cluster: Cluster) -> bool:
    """Returns whether any member has a token for `idle`, without refreshing the token."""

    def has_token(txn: ReadTxn) -> bool:
        return any(
            int.from_bytes(value[:4], "little")
            for key, value in txn.items(TREE_AUTH, b"n")
            if len(key) == 5 and value[4:] == b"idle"
        )

    return any(read_database(node, has_token) for node in cluster.nodes)


@pytest.mark.slow(seconds=20)
def test_no_password_and_no_token_leaves_the_gateway(made: Setup) -> None:
    server, node = made.servers[1], made.cluster.nodes[1]
    server.log_in("root")
    add = pb.AuthUserAddRequest(name="secret", password=PASSWORD)
    server.done("Auth/UserAdd", add)
    change = pb.AuthUserChangePasswordRequest(name="secret", password=PASSWORD[::-1])
    server.done("Auth/UserChangePassword", change)
    assert isinstance(server.log_in("secret", PASSWORD[::-1]), Message)
    with Client(node.endpoint, user="secret", password=PASSWORD[::-1]) as client:
        client.status()
        native = client._async._own_link._handshake.token
    assert native
    server.done("KV/Put", pb.PutRequest(key=b"found", value=b"marker"), "root")
    made.cluster.settle()
    data = b"".join(made.recorder.messages)
    for member in made.cluster.nodes:
        for path in Path(member.data_dir).rglob("*"):
            if path.is_file():
                data += path.read_bytes()
        data += "\n".join(member.tail).encode()
    assert b"marker" in data and b"secret" in data
    for word in (PASSWORD, PASSWORD[::-1], native, *made.servers[0].tokens.values()):
        assert not word or word.encode() not in data, word


def leader_of(made: Setup) -> Node:
    """Returns the leader, using Status requests as root."""
    until = time.monotonic() + 60
    while time.monotonic() < until:
        for server, node in zip(made.servers, made.cluster.nodes, strict=True):
            status = server.call("Maintenance/Status", pb.StatusRequest(), "root")
            if status == INVALID:
                server.log_in("root")
            elif isinstance(status, Message) and status.leader == status.header.member_id:
                return node
    raise AssertionError("there is no leader")


def restart(node: Node, role: str) -> None:
    """Kills and restarts one process of a member, or the whole member if `role` is empty."""
    if role:
        node.kill_process(role)
    else:
        node.kill()
        node.start()


@pytest.mark.slow(seconds=60)
def test_a_revocation_while_members_and_processes_die(made: Setup) -> None:
    """Revocation holds under load, across leader changes and restarts of each process."""
    for turn, role in enumerate(["gateway", "consensus", "applier", ""] * 3):
        timer = threading.Timer(0.1 * (turn % 5), restart, (leader_of(made), role))
        revoked_under_load(made, f"hurt{turn}", timer)
        timer.join()


@pytest.mark.slow(seconds=12)
def test_a_login_right_after_a_pause(made: Setup) -> None:
    """The pause exceeds the request timeout, so a write would fail."""
    leader = leader_of(made)
    at = next(at for at, node in enumerate(made.cluster.nodes) if node is not leader)
    with suspended(made.cluster.nodes[at]):
        time.sleep(8)
    assert isinstance(made.servers[at].log_in("root"), Message)
