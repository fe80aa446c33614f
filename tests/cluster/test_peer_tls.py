"""Tests peer TLS in real clusters: enabling it, disabling it, and running under faults."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import grpc
import pytest

from kvnode.proto import rpc_pb2 as rpcpb
from tests.cluster.nemesis import Trial, trial
from tests.support.authority import Authority
from tests.support.cluster import Cluster, MemberNode
from tests.support.linear import wait_until
from tests.support.membership import call
from tests.support.process import free_ports


def updated(node: MemberNode, request: rpcpb.MemberUpdateRequest) -> bool:
    """Returns whether the update succeeded. On a busy machine there may briefly be no leader."""
    try:
        call(node, "Cluster/MemberUpdate", request, rpcpb.MemberUpdateResponse)
    except grpc.RpcError:
        return False
    return True


def update_urls(made: Trial, urls: Sequence[str]) -> None:
    """Updates the peer URL of each member."""
    for node, url in zip(made.cluster.nodes, urls, strict=True):
        ident = made.cluster.status(node).header.member_id
        request = rpcpb.MemberUpdateRequest(ID=ident, peerURLs=[url])
        wait_until("the new URL", lambda: updated(node, request))  # noqa: B023
        made.wait_ops(20)


def listen(made: Trial, *urls: Sequence[str]) -> None:
    """Restarts the members one at a time, listening on these peer URLs."""
    for node, own in zip(made.cluster.nodes, zip(*urls, strict=True), strict=True):
        node.argv[node.argv.index("--listen-peer-urls") + 1] = ",".join(own)
        node.stop()
        node.start()
        made.wait_ops(20)
    made.faults += len(urls[0])


@pytest.mark.slow(seconds=90)
def test_a_cluster_moves_to_https_and_back(tmp_path: Path) -> None:
    """Follows the procedure in docs/security.md while clients read and write."""
    cluster = Cluster(tmp_path, 3, *Authority(tmp_path).peer_flags())
    plain = [node.peer_url for node in cluster.nodes]
    secure = [f"https://127.0.0.1:{port}" for port in free_ports(3)]
    for node, url in zip(cluster.nodes, secure, strict=True):
        node.argv[node.argv.index("--listen-peer-urls") + 1] += f",{url}"
    with trial("moved to https and back", lambda: cluster) as made:
        update_urls(made, secure)
        listen(made, secure)
        made.cluster.leader()
        listen(made, plain, secure)
        update_urls(made, plain)


@pytest.mark.slow(seconds=90)
def test_members_are_killed_with_tls(tmp_path: Path) -> None:
    flags = Authority(tmp_path).peer_flags()
    with trial("killed, with TLS", lambda: Cluster(tmp_path, 3, *flags, scheme="https")) as made:
        for _ in range(4):
            leader = made.kill_leader()
            made.wait_ops()
            leader.start()
            made.kill_process(made.cluster.leader(), "consensus")
            made.wait_ops()
            with made.stopped(made.cluster.leader()):
                made.hold()
                made.wait_ops()
