"""Membership changes that --strict-reconfig-check allows or refuses, on kvnode and on etcd.

etcd counts a member only once it has been connected for 5 s, so the tests wait for each success.
"""

from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

from kvnode.proto import rpc_pb2 as rpcpb
from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.etcd import find, why_missing
from tests.support.servers.membership import add, call, members, remove
from tests.support.waiting import wait_until

UNHEALTHY = "etcdserver: unhealthy cluster"
NOT_STARTED = "etcdserver: re-configuration failed due to not enough started members"
URL, OTHER_URL = "http://127.0.0.1:9", "http://127.0.0.1:10"


def error_of(change: Callable[..., object], *arguments: object) -> str:
    try:
        change(*arguments)
    except grpc.RpcError as error:
        return str(error.details())
    return ""


@pytest.mark.slow(seconds=60)
@pytest.mark.parametrize("server", ["kvnode", "etcd"])
def test_changes_while_one_of_three_is_down(tmp_path: Path, server: str) -> None:
    if server == "etcd" and find("etcd") is None:
        pytest.skip(why_missing())
    cluster = (EtcdCluster if server == "etcd" else Cluster)(tmp_path, 3)
    try:
        cluster.start()
        wait_until(lambda: all(row.clientURLs for row in members(cluster.nodes[0])))
        leader, (up, down) = cluster.leader(), cluster.followers()
        up_id, down_id = (cluster.status(node).header.member_id for node in (up, down))
        wait_until(lambda: error_of(add, leader, URL, True) == "")
        (learner,) = [row.ID for row in members(leader) if row.isLearner]
        down.kill()
        wait_until(lambda: error_of(add, leader, URL, True) == UNHEALTHY)  # not "URL exists"
        remove(leader, learner)
        assert error_of(add, leader, URL, True) == UNHEALTHY
        assert error_of(add, up, URL) == UNHEALTHY
        assert error_of(remove, leader, up_id) == UNHEALTHY
        update = rpcpb.MemberUpdateRequest(ID=down_id, peerURLs=[OTHER_URL])
        call(leader, "Cluster/MemberUpdate", update, rpcpb.MemberUpdateResponse)
        remove(leader, down_id)
        wait_until(lambda: error_of(add, leader, URL, True) == "")
        assert len(members(leader)) == 3
    finally:
        cluster.kill()


@pytest.mark.slow(seconds=60)
@pytest.mark.parametrize("server", ["kvnode", "etcd"])
def test_changes_while_an_added_voter_has_not_started(tmp_path: Path, server: str) -> None:
    if server == "etcd" and find("etcd") is None:
        pytest.skip(why_missing())
    cluster = (
        EtcdCluster(tmp_path, 2)
        if server == "etcd"
        else Cluster(tmp_path, 2, "--auto-promote=false")
    )
    try:
        cluster.start()
        node = cluster.nodes[0]
        wait_until(lambda: error_of(add, node, URL) == "")
        (added,) = [row.ID for row in members(node) if URL in row.peerURLs]
        assert error_of(add, node, OTHER_URL) == NOT_STARTED
        assert error_of(add, node, OTHER_URL, True) == UNHEALTHY
        assert error_of(remove, node, cluster.status(node).header.member_id) == NOT_STARTED
        remove(node, added)
    finally:
        cluster.kill()
