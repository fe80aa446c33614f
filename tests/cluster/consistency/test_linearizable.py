"""Checks that a lagging member never returns stale data for calls that are linearizable in etcd.

The same calls go to etcd, where the whole member is suspended because it is one process. In kvnode
only the applier is suspended, so the member could respond from its old state.
"""

import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node

LEASE, KEY, LEARNER = 77, b"k", "http://127.0.0.1:1"
READ = pb.RequestOp(request_range=pb.RangeRequest(key=KEY))

# Each request, with a function that checks whether its response reflects `change`.
LINEARIZABLE: dict[str, tuple[Message, Callable[[Any], object]]] = {
    "KV/Range": (pb.RangeRequest(key=KEY), lambda r: r.kvs),
    "KV/Txn": (pb.TxnRequest(success=[READ]), lambda r: r.responses[0].response_range.kvs),
    "Maintenance/Alarm": (pb.AlarmRequest(), lambda r: r.alarms),
    "Cluster/MemberList": (
        pb.MemberListRequest(linearizable=True),
        lambda r: [m for m in r.members if LEARNER in m.peerURLs],
    ),
    "Lease/LeaseTimeToLive": (pb.LeaseTimeToLiveRequest(ID=LEASE, keys=True), lambda r: r.keys),
    "Auth/AuthStatus": (pb.AuthStatusRequest(), lambda r: r.header.revision > 1),
    "Auth/AuthDisable": (pb.AuthDisableRequest(), lambda r: r.header.revision > 1),
}


def ask(channel: grpc.Channel, name: str, request: Message) -> grpc.Future:
    path = f"/etcdserverpb.{name}"
    call = channel.unary_unary(path, response_deserializer=RPCS[path].response.FromString)
    return call.future(request.SerializeToString(), timeout=60)


def change(node: Node) -> None:
    """Changes everything that the requests read."""
    with grpc.insecure_channel(node.address) as channel:
        for name, request in (
            ("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=LEASE, TTL=600)),
            ("KV/Put", pb.PutRequest(key=KEY, value=b"v", lease=LEASE)),
            ("Cluster/MemberAdd", pb.MemberAddRequest(peerURLs=[LEARNER], isLearner=True)),
            ("Maintenance/Alarm", pb.AlarmRequest(
                action=pb.AlarmRequest.ACTIVATE, memberID=9, alarm=pb.NOSPACE)),
        ):  # fmt: skip
            ask(channel, name, request).result()


@pytest.fixture(params=[Cluster, EtcdCluster], ids=["kvnode", "etcd"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    """Three members that allow a learner to be added immediately."""
    if request.param is EtcdCluster and find("etcd") is None:
        pytest.skip(why_missing())
    made = request.param(tmp_path, 3, "--strict-reconfig-check=false")
    try:
        made.start()
        yield made
    finally:
        made.kill()


def processes(node: Node) -> list[int]:
    """Returns the pids to suspend so that the member lags."""
    if isinstance(node, Etcd):
        return [node.pid]
    return [pid for name, pid in node.process_ids().items() if name.startswith("applier")]


def test_lagging_member_returns_no_stale_data(cluster: Cluster) -> None:
    leader, lagging = cluster.leader(), cluster.followers()[0]
    with grpc.insecure_channel(lagging.address) as channel:
        ask(channel, "KV/Range", pb.RangeRequest(key=KEY)).result()
        still = processes(lagging)
        for pid in still:
            os.kill(pid, signal.SIGSTOP)
        try:
            change(leader)
            asked = {
                name: ask(channel, name, request) for name, (request, _) in LINEARIZABLE.items()
            }
            # etcd refuses Authenticate after a read index, too.
            refused = ask(channel, "Auth/Authenticate", pb.AuthenticateRequest(name="a"))
            if isinstance(lagging, Node):
                # Status reports local state, so it returns first although it is sent last.
                assert ask(channel, "Maintenance/Status", pb.StatusRequest()).result()
                early = [name for name, call in asked.items() if call.done()]
                assert not early and not refused.done()
        finally:
            for pid in still:
                os.kill(pid, signal.SIGCONT)
        for name, (_, fresh) in LINEARIZABLE.items():
            assert fresh(asked[name].result()), name
        assert refused.exception().details() == "etcdserver: authentication is not enabled"
    if isinstance(lagging, Node):
        with Client(lagging.endpoint) as client:
            assert [alarm.member_id for alarm in client.alarms().alarms] == [9]
