"""A client can't tell the gateways of a member apart.

The tests follow the table "What each gateway keeps for itself" in docs/internals/processes.md.
tests/cluster/test_load.py checks its row on rate limits, and test_users.py those on token expiry.
"""

import os
import queue
import random
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

from kvnode.base.codes import Code
from kvnode.client.credentials import Credentials
from kvnode.proto import rpc_pb2 as pb
from tests.cluster.nemesis import suspended
from tests.faults.processes.health import metric
from tests.support.clients.http_requests import ask
from tests.support.clients.users import FLAGS, Server, both
from tests.support.clients.watch_stream import WatchStream, dial
from tests.support.metrics import values
from tests.support.servers.authority import Authority
from tests.support.servers.client_tls import ClientTls
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

TWO = "--gateways=2"
SHORT_TIMERS = ("--heartbeat-interval=10", "--election-timeout=50")
LONG_STALL_SECONDS = 5.5  # above the request timeout of SHORT_TIMERS, which is 5.1 s
PUT, RANGE = pb.PutRequest(key=b"k"), pb.RangeRequest(key=b"k", serializable=True)
pytestmark = pytest.mark.slow(seconds=15)


@contextmanager
def connections(node: Node, tls: Credentials | None = None) -> Iterator[list[Server]]:
    """Yields a connection to each gateway, by its number. They share their logins."""
    servers: list[Server] = []
    tokens: dict[str, str] = {}
    with ExitStack() as stack:
        for number in range(len(node.gateway_pids())):
            servers.append(Server(node.port, tokens, tls))
            stack.enter_context(servers[-1].channel)
            with node.only_gateway(number):
                status(servers[-1])
        yield servers


def status(server: Server) -> Any:
    return server.done("Maintenance/Status", pb.StatusRequest())


def put(server: Server, user: str = "") -> int:
    return int(server.done("KV/Put", PUT, user).header.revision)


def succeeds(server: Server, method: str, request: Message, user: str = "") -> bool:
    return isinstance(server.call(method, request, user), Message)


def watch(server: Server) -> WatchStream:
    stream = WatchStream(server.channel)
    stream.create(key=b"k", prev_kv=True)
    assert next_response(stream).created
    return stream


def next_response(stream: WatchStream) -> pb.WatchResponse:
    response = stream.get(60)
    assert response is not None
    return response


def keep_alive_method(channel: grpc.Channel) -> grpc.StreamStreamMultiCallable:
    return channel.stream_stream(
        "/etcdserverpb.Lease/LeaseKeepAlive",
        pb.LeaseKeepAliveRequest.SerializeToString,
        pb.LeaseKeepAliveResponse.FromString,
    )


def restart_gateway(node: Node, title: str) -> None:
    pid = node.kill_process(title)
    wait_until(lambda: node.process_ids().get(title, pid) != pid, "its successor runs")


# --- the snapshot ---------------------------------------------------------------------------------


def test_a_read_sees_what_another_gateway_has_acknowledged(tmp_path: Path) -> None:
    """Status opens the turn's snapshot, and with a watch, the turn would go on using it.

    Some of the pauses begin after a Status call, and before the other connection is read.
    """
    with (
        Node(tmp_path, TWO) as node,
        connections(node) as (writer, reader),
        connections(node) as (_, monitor),
        closing(watch(reader)),
    ):
        pid, pauses = node.process_ids()["gateway-1"], random.Random(0)
        ask = monitor.channel.unary_unary("/etcdserverpb.Maintenance/Status")
        get = reader.channel.unary_unary(
            "/etcdserverpb.KV/Range", pb.RangeRequest.SerializeToString, pb.RangeResponse.FromString
        )
        for _ in range(100):
            os.kill(pid, signal.SIGSTOP)
            calls = [ask.future(b"", 60) for _ in range(20)] + [get.future(RANGE, 60)]
            put(writer)  # meanwhile, these reach the sockets
            os.kill(pid, signal.SIGCONT)
            time.sleep(pauses.uniform(0, 0.005))
            os.kill(pid, signal.SIGSTOP)
            revision = put(writer)
            read = get.future(RANGE, 60)
            put(writer)
            os.kill(pid, signal.SIGCONT)
            assert read.result().header.revision >= revision
            assert all(call.result() is not None for call in calls)


# --- users and permissions ------------------------------------------------------------------------


@pytest.mark.parametrize("gateways", [1, 2])
def test_a_certificate_outlives_the_password_of_its_user(tmp_path: Path, gateways: int) -> None:
    """The client only writes, so no read shows its gateway that the users have changed."""
    tls = ClientTls(Authority(tmp_path))
    node = tls.configure(Node(tmp_path / "data", *FLAGS, f"--gateways={gateways}"))
    with node, connections(node, tls.credentials) as servers:
        admin, writer = servers[0], servers[-1]
        admin.make_user("client", both(b"k"))
        admin.start_auth()
        change = pb.AuthUserChangePasswordRequest(name="client", password="new")
        for _ in range(3):
            put(writer)
            admin.done("Auth/UserChangePassword", change)
            put(writer)
            admin.done("Auth/UserDelete", pb.AuthUserDeleteRequest(name="client"))
            assert writer.call("KV/Put", PUT) == Code.PERMISSION_DENIED.status
            admin.make_user("client", role="client")


def test_the_keep_alives_of_a_certificate_outlive_the_password(tmp_path: Path) -> None:
    """The stream was opened before the change."""
    tls = ClientTls(Authority(tmp_path))
    node = tls.configure(Node(tmp_path / "data", *FLAGS, TWO))
    with node, connections(node, tls.credentials) as (admin, holder):
        admin.make_user("client", both(b"k"))
        admin.start_auth()
        lease = holder.done("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=60), "").ID
        requests: queue.SimpleQueue[pb.LeaseKeepAliveRequest | None] = queue.SimpleQueue()
        responses = keep_alive_method(holder.channel)(iter(requests.get, None), 20)
        try:
            requests.put(pb.LeaseKeepAliveRequest(ID=lease))
            assert next(responses).TTL > 0
            change = pb.AuthUserChangePasswordRequest(name="client", password="new")
            admin.done("Auth/UserChangePassword", change)
            put(holder)  # a new call works
            requests.put(pb.LeaseKeepAliveRequest(ID=lease))
            assert next(responses).TTL > 0
        finally:
            requests.put(None)
            responses.cancel()


def test_each_change_of_permissions_holds_at_once_on_every_gateway(tmp_path: Path) -> None:
    with Node(tmp_path, *FLAGS, TWO) as node, connections(node) as (admin, other):
        admin.make_user("app", both(b"k"))
        admin.start_auth()
        assert other.call("KV/Put", PUT) == Code.USER_EMPTY.status
        admin.log_in("app")
        other.done("KV/Range", RANGE, "app")
        admin.done("Auth/UserRevokeRole", pb.AuthUserRevokeRoleRequest(name="app", role="app"))
        assert other.call("KV/Range", RANGE, "app") == Code.PERMISSION_DENIED.status
        admin.done("Auth/AuthDisable", pb.AuthDisableRequest())
        put(other)


# --- the leader and the members -------------------------------------------------------------------


def test_every_gateway_knows_the_leader_when_a_transfer_is_acknowledged(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 3, TWO)) as cluster, ExitStack() as stack:
        members = [stack.enter_context(connections(node)) for node in cluster.nodes]
        ids = [status(servers[0]).header.member_id for servers in members]
        leader = cluster.nodes.index(cluster.leader())
        for transfer in range(30):
            servers, leader = members[leader], (leader + 1) % len(members)
            servers[0].done("Maintenance/MoveLeader", pb.MoveLeaderRequest(targetID=ids[leader]))
            assert status(servers[transfer % 2]).leader == ids[leader]
            put(members[leader][0])


def test_every_gateway_lists_a_new_member(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 1, TWO)) as one, connections(one.nodes[0]) as (admin, other):
        learner = pb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
        added = admin.done("Cluster/MemberAdd", learner)
        assert other.done("Cluster/MemberList", pb.MemberListRequest()).members == added.members


def test_every_gateway_of_a_learner_takes_writes_after_its_promotion(tmp_path: Path) -> None:
    """One gateway is a successor, which has missed the frames that its predecessor has read."""
    with serving(Cluster(tmp_path, 1, TWO)) as cluster, connections(cluster.nodes[0]) as (admin, _):
        learner = cluster.new_node("learner")
        request = pb.MemberAddRequest(peerURLs=[learner.peer_url], isLearner=True)
        promotion = pb.MemberPromoteRequest(ID=admin.done("Cluster/MemberAdd", request).member.ID)
        learner.start()
        restart_gateway(learner, "gateway-1")
        with connections(learner) as servers:
            refusal = Code.NOT_FOR_LEARNER.status
            assert [server.call("KV/Put", PUT) for server in servers] == [refusal, refusal]
            wait_until(lambda: succeeds(admin, "Cluster/MemberPromote", promotion), pause=0.1)
            wait_until(lambda: all(succeeds(server, "KV/Put", PUT) for server in servers))


# --- unsent writes --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("gateways", "stalled", "is_executed"),
    [(2, "gateway-0", False), (1, "gateway-0", True), (2, "consensus", True)],
    ids=["one of two gateways", "the only gateway", "the disk"],
)
def test_a_write_that_waits_through_a_long_stall_of_a_single_member(
    tmp_path: Path, gateways: int, stalled: str, is_executed: bool
) -> None:
    """The caller still waits, as it seems to behind a proxy or with the native protocol."""
    flags = (*SHORT_TIMERS, f"--gateways={gateways}")
    with Node(tmp_path, *flags) as node, connections(node) as (server, *_):
        put(server)
        with suspended(node, stalled):
            request = pb.DeleteRangeRequest(key=b"k").SerializeToString()
            delete = server.channel.unary_unary("/etcdserverpb.KV/DeleteRange").future(request, 60)
            time.sleep(LONG_STALL_SECONDS)
        assert delete.code() == (grpc.StatusCode.OK if is_executed else grpc.StatusCode.UNAVAILABLE)
        wait_until(lambda: server.call("KV/Txn", write_other_key()) != Code.TIMEOUT.status)
        assert server.done("KV/Range", RANGE).count == (0 if is_executed else 1)


def write_other_key() -> pb.TxnRequest:
    return pb.TxnRequest(success=[{"request_put": {"key": b"other"}}])


# --- watches --------------------------------------------------------------------------------------


def test_a_short_pause_cancels_no_watch_at_a_compaction(tmp_path: Path) -> None:
    with Node(tmp_path, TWO) as node, connections(node) as (writer, watcher):
        for _ in range(20):
            before = put(writer)
            with closing(watch(watcher)) as stream:
                began = time.monotonic()
                with suspended(node, "gateway-1"):
                    revisions = [put(writer), put(writer)]
                    writer.done("KV/Compact", pb.CompactionRequest(revision=revisions[-1]))
                    time.sleep(0.3)  # garbage collection would have finished by now
                first = next_response(stream)
                if time.monotonic() - began < 2:  # a busy machine can prolong the pause
                    assert [event.kv.mod_revision for event in first.events] == revisions[:1]
                    # Without prev_kv, Kubernetes would end the watch itself.
                    assert first.events[0].prev_kv.mod_revision == before
                    return
        pytest.fail("the machine is too busy for a short pause")


def test_a_frozen_gateway_does_not_hold_up_a_compaction_for_ever(tmp_path: Path) -> None:
    with (
        Node(tmp_path, TWO) as node,
        connections(node) as (writer, watcher),
        closing(watch(watcher)) as stream,
    ):
        with suspended(node, "gateway-1"):
            put(writer)
            revision = put(writer)
            writer.done("KV/Compact", pb.CompactionRequest(revision=revision, physical=True))
        assert next_response(stream).compact_revision == revision


# --- shared memory --------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "stopped"])
def test_leases_expire_after_the_exit_of_a_gateway_with_keep_alives(
    tmp_path: Path, number: int
) -> None:
    with Node(tmp_path, TWO) as node, connections(node) as (other, holder):
        lease = holder.done("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=3)).ID
        holder.done("Lease/LeaseKeepAlive", pb.LeaseKeepAliveRequest(ID=lease))
        node.signal_processes(number, "gateway-1")
        query = pb.LeaseTimeToLiveRequest(ID=lease)
        # With its predecessor's heartbeat, the new gateway would pause all leases for a minute.
        wait_until(lambda: other.done("Lease/LeaseTimeToLive", query).TTL == -1, seconds=45)


def test_a_lease_lasts_until_a_successor_can_serve_its_holder(tmp_path: Path) -> None:
    """A gateway serves only once its session is applied, which can take long on a slow disk."""
    with Node(tmp_path, "--gateways=1") as node, closing(dial(node.address)) as channel:
        with connections(node) as (server,):
            lease = server.done("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=4)).ID

        def keep_alive() -> int:
            requests = iter([pb.LeaseKeepAliveRequest(ID=lease)])
            return int(next(keep_alive_method(channel)(requests, 60, wait_for_ready=True)).TTL)

        assert keep_alive() == 4
        with suspended(node, "applier"):
            restart_gateway(node, "gateway-0")
            time.sleep(6)
        assert keep_alive() == 4


def test_the_gauges_of_a_dead_gateway_are_reset(tmp_path: Path) -> None:
    watchers = "etcd_debugging_mvcc_watcher_total"
    with Node(tmp_path, TWO) as node, connections(node) as (_, watcher), closing(watch(watcher)):
        wait_until(lambda: metric(node, watchers) == 1, pause=0.1)
        restart_gateway(node, "gateway-1")
        wait_until(lambda: metric(node, watchers) == 0, pause=0.1)


def test_the_streams_of_a_dead_gateway_count_as_ended(tmp_path: Path) -> None:
    def open_streams() -> float:
        """As the panel "Watch streams" of etcd's dashboard computes them."""
        samples = values(ask(node.port, "GET", "/metrics")[1].decode())
        signs = {"grpc_server_started_total": 1, "grpc_server_handled_total": -1}
        return sum(
            signs.get(name, 0) * value
            for (name, labels), value in samples.items()
            if "etcdserverpb.Watch" in labels
        )

    with (
        Node(tmp_path, TWO) as node,
        connections(node) as (first, second),
        closing(watch(first)),
        closing(watch(second)),
    ):
        assert open_streams() == 2
        restart_gateway(node, "gateway-1")
        wait_until(lambda: open_streams() == 1, pause=0.1)


# --- background work ------------------------------------------------------------------------------


def test_the_successor_of_the_first_gateway_compacts(tmp_path: Path) -> None:
    flags = (TWO, "--auto-compaction-mode=periodic", "--auto-compaction-retention=1s")
    with Node(tmp_path, *flags) as node, connections(node) as (_, other):
        restart_gateway(node, "gateway-0")
        old = pb.RangeRequest(key=b"k", revision=put(other))
        put(other)
        wait_until(lambda: other.call("KV/Range", old) == Code.COMPACTED.status, pause=0.1)
