"""Adds, promotes, updates and removes real members through etcd's API."""

import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest

from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as rpcpb
from tests.faults.history import Writers
from tests.support.faults.corruption import page
from tests.support.servers.cluster import Cluster
from tests.support.servers.etcd import etcdctl_or_kvnode
from tests.support.servers.membership import add, call, members, remove, votes
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

FLAGS = ("--flush-interval", "200ms")


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Callable[..., Cluster]]:
    """A factory for clusters, which are compared, stopped and verified after the test."""
    made: list[Cluster] = []

    def build(count: int, *flags: str) -> Cluster:
        cluster = Cluster(tmp_path, count, *FLAGS, *flags)
        made.append(cluster)
        cluster.start()
        return cluster

    try:
        yield build
        for cluster in made:
            cluster.settle()
            cluster.stop()
    finally:
        for cluster in made:
            cluster.kill()
    for cluster in made:
        cluster.fsck()


def refused(node: Node, name: str, request) -> tuple[grpc.StatusCode, str]:  # type: ignore[no-untyped-def]
    with pytest.raises(grpc.RpcError) as caught:
        call(node, name, request, rpcpb.MemberListResponse)
    return caught.value.code(), caught.value.details()


@pytest.mark.slow(seconds=20)
def test_one_member_grows_to_three_and_shrinks_again(make: Callable[..., Cluster]) -> None:
    cluster = make(1)
    first = cluster.nodes[0]
    with Client(first.endpoint) as client:
        for number in range(100):
            client.put(b"before/%d" % number, b"x")
    for name in ("n1", "n2"):
        joining = cluster.new_node(name)
        answer = add(first, joining.peer_url)
        assert not answer.member.isLearner and not answer.member.name
        assert answer.member.ID in {m.ID for m in answer.members}
        joining.start()
        wait_until(lambda name=name: votes(first, name))
        wait_until(lambda joining=joining: not cluster.status(joining).isLearner)
    rows = members(cluster.nodes[2])
    assert [m.name for m in sorted(rows, key=lambda m: m.name)] == ["n0", "n1", "n2"]
    for row, node in zip(sorted(rows, key=lambda m: m.name), cluster.nodes, strict=True):
        assert list(row.clientURLs) == [f"http://127.0.0.1:{node.port}"]
        assert list(row.peerURLs) == [node.peer_url]
    with Client(cluster.nodes[2].endpoint) as client:
        assert client.get(b"before/99").value == b"x"
        client.put(b"after", b"y")
    # Remove the initial member while it is the leader. The others continue without it.
    ids = {m.name: m.ID for m in rows}
    remove(cluster.nodes[1], ids["n0"])
    wait_until(lambda: not first.running())
    assert "permanently removed from the cluster" in "\n".join(first.tail)
    gone = cluster.nodes.pop(0)
    with Client(cluster.nodes[0].endpoint, timeout=20) as client:
        assert client.get(b"after").value == b"y"
        client.put(b"without", b"z")
    assert {m.name for m in members(cluster.nodes[0])} == {"n1", "n2"}
    # It cannot restart: it learns of its removal from its own database or from its peers.
    gone.kill()
    with pytest.raises(RuntimeError, match="permanently removed from the cluster"):
        gone.start()


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("asks_leader", [True, False])
@pytest.mark.parametrize("leader_leaves", [True, False])
def test_one_of_two_is_removed_under_load(
    make: Callable[..., Cluster], asks_leader: bool, leader_leaves: bool
) -> None:
    cluster = make(2)
    wait_until(lambda: all(m.clientURLs for m in members(cluster.nodes[0])))
    leader, [follower] = cluster.leader(), cluster.followers()
    writers = Writers(cluster.endpoints, count=2, pause=0.01)
    writers.start()
    writers.wait_answered(20)
    leaving, staying = (leader, follower) if leader_leaves else (follower, leader)
    response = remove(leader if asks_leader else follower, cluster.status(leaving).header.member_id)
    assert len(response.members) == 1
    staying.kill()
    staying.start()
    assert leaving.wait_end() == 0
    cluster.nodes.remove(leaving)
    writers.wait_answered(20)
    writers.finish()
    verdict = writers.check()
    assert verdict.ok, f"{verdict}\n{verdict.notes}"


@pytest.mark.smoke
def test_learner_replicates_and_serves_only_permitted_requests(
    make: Callable[..., Cluster],
) -> None:
    cluster = make(1)
    first = cluster.nodes[0]
    with Client(first.endpoint) as client:
        client.put(b"k", b"v")
    joining = cluster.new_node("n1")
    member = add(first, joining.peer_url, learner=True).member.ID
    promote = rpcpb.MemberPromoteRequest(ID=member)
    not_ready = "etcdserver: can only promote a learner member which is in sync with leader"
    assert refused(first, "Cluster/MemberPromote", promote) == (
        grpc.StatusCode.FAILED_PRECONDITION,
        not_ready,
    )
    # etcd's limit: one learner at a time.
    assert refused(
        first,
        "Cluster/MemberAdd",
        rpcpb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True),
    ) == (grpc.StatusCode.FAILED_PRECONDITION, "etcdserver: too many learner members in cluster")
    joining.start()
    key = rpcpb.RangeRequest(key=b"k", serializable=True)
    wait_until(lambda: call(joining, "KV/Range", key, rpcpb.RangeResponse).count == 1)
    error = (grpc.StatusCode.FAILED_PRECONDITION, "etcdserver: rpc not supported for learner")
    assert refused(joining, "KV/Range", rpcpb.RangeRequest(key=b"k")) == error
    assert refused(joining, "KV/Put", rpcpb.PutRequest(key=b"k")) == error
    assert refused(joining, "Cluster/MemberList", rpcpb.MemberListRequest()) == error
    assert refused(joining, "Lease/LeaseGrant", rpcpb.LeaseGrantRequest(TTL=9)) == error
    assert cluster.status(joining).isLearner and not cluster.status(first).isLearner
    assert page(joining, "/health") == '200 {"health":"true","reason":""}'
    assert page(joining, "/readyz").split("\n")[2:4] == [
        "[+]linearizable_read ok",
        "[-]non_learner failed: not supported for learner",
    ]
    assert refused(first, "Maintenance/MoveLeader", rpcpb.MoveLeaderRequest(targetID=member)) == (
        grpc.StatusCode.FAILED_PRECONDITION,
        "etcdserver: bad leader transferee",
    )
    wait_until(lambda: any(member == m.ID and m.name == "n1" for m in members(first)))
    rows = call(first, "Cluster/MemberPromote", promote, rpcpb.MemberPromoteResponse).members
    assert not any(m.isLearner for m in rows)
    assert refused(first, "Cluster/MemberPromote", promote) == (
        grpc.StatusCode.FAILED_PRECONDITION,
        "etcdserver: can only promote a learner member",
    )
    wait_until(lambda: not cluster.status(joining).isLearner)
    assert call(joining, "KV/Range", rpcpb.RangeRequest(key=b"k"), rpcpb.RangeResponse).count == 1


def test_bogus_peer_url_does_not_affect_availability(make: Callable[..., Cluster]) -> None:
    cluster = make(1)
    first = cluster.nodes[0]
    bogus = "http://127.0.0.1:9"
    member = add(first, bogus).member.ID
    with Client(first.endpoint, timeout=10) as client:
        for number in range(20):
            client.put(b"k", b"%d" % number)
    again = rpcpb.MemberAddRequest(peerURLs=[bogus])
    assert refused(first, "Cluster/MemberAdd", again) == (
        grpc.StatusCode.FAILED_PRECONDITION,
        "etcdserver: Peer URLs already exists",
    )
    other = "http://127.0.0.1:10"
    updated = call(
        first,
        "Cluster/MemberUpdate",
        rpcpb.MemberUpdateRequest(ID=member, peerURLs=[other]),
        rpcpb.MemberUpdateResponse,
    ).members
    assert [list(m.peerURLs) for m in updated if member == m.ID] == [[other]]
    assert len(remove(first, member).members) == 1
    unknown = rpcpb.MemberRemoveRequest(ID=member)
    assert refused(first, "Cluster/MemberRemove", unknown) == (
        grpc.StatusCode.NOT_FOUND,
        "etcdserver: member not found",
    )
    own = rpcpb.MemberRemoveRequest(ID=members(first)[0].ID)
    assert refused(first, "Cluster/MemberRemove", own) == (
        grpc.StatusCode.FAILED_PRECONDITION,
        "etcdserver: re-configuration failed due to not enough started members",
    )


@pytest.mark.slow(seconds=20)
def test_leadership_moves_on_request_and_changes_pass_through_followers(
    make: Callable[..., Cluster],
) -> None:
    cluster = make(3)
    wait_until(lambda: all(m.clientURLs for m in members(cluster.nodes[0])))
    writers = Writers(cluster.endpoints, count=2, timeout=60, pause=0.01)
    writers.start()
    for _ in range(3):
        writers.wait_answered(20)
        leader, follower = cluster.leader(), cluster.followers()[0]
        target = cluster.status(follower).header.member_id
        move = rpcpb.MoveLeaderRequest(targetID=target)
        assert refused(follower, "Maintenance/MoveLeader", move) == (
            grpc.StatusCode.FAILED_PRECONDITION,
            "etcdserver: not leader",
        )
        call(leader, "Maintenance/MoveLeader", move, rpcpb.MoveLeaderResponse)
        wait_until(lambda target=target: cluster.status(cluster.nodes[0]).leader == target)
    # With a member down, removing one that is up would lose the quorum.
    down = cluster.followers()[0]
    down_id = cluster.status(down).header.member_id
    follower = next(n for n in cluster.followers() if n is not down)
    down.kill()
    up = rpcpb.MemberRemoveRequest(ID=cluster.status(follower).header.member_id)
    wait_until(
        lambda: (
            refused(follower, "Cluster/MemberRemove", up)
            == (grpc.StatusCode.UNAVAILABLE, "etcdserver: unhealthy cluster")
        )
    )
    remove(follower, down_id)
    cluster.nodes.remove(down)
    joining = cluster.new_node("n3")
    add(follower, joining.peer_url)
    joining.start()
    wait_until(lambda: votes(follower, "n3"))
    writers.wait_answered(50)
    writers.finish()
    verdict = writers.check()
    assert verdict.ok, f"{verdict}\n{verdict.notes}"


@pytest.mark.slow
def test_outdated_data_directory_is_detected(make: Callable[..., Cluster], tmp_path: Path) -> None:
    """The member was started once after the copy, and no leader remembers its progress."""
    cluster = make(3)
    old = cluster.followers()[0]
    old.stop()
    shutil.copytree(old.data_dir, tmp_path / "old")
    old.start()
    with Client(cluster.leader().endpoint, timeout=20) as client:
        for number in range(50):
            client.put(b"k", b"%d" % number)
    member = str(cluster.status(old).header.member_id)
    # The member table shows the second start only after it has been published.
    for node in cluster.nodes:
        wait_until(lambda: cluster.starts(node).get(member) == 2)  # noqa: B023
    cluster.settle()
    cluster.stop()
    now = tmp_path / "now"
    old.data_dir.rename(now)
    shutil.copytree(tmp_path / "old", old.data_dir)
    cluster.start([node for node in cluster.nodes if node is not old])
    with pytest.raises(RuntimeError, match="is an older copy: it was started 2 times, and so was"):
        old.start()
    shutil.rmtree(old.data_dir)
    now.rename(old.data_dir)
    old.start()


@pytest.mark.smoke
def test_etcdctl_manages_members(make: Callable[..., Cluster]) -> None:
    cluster = make(1)
    first = cluster.nodes[0]

    def ctl(*words: str) -> str:
        done = subprocess.run(
            [*etcdctl_or_kvnode(), "--endpoints", f"127.0.0.1:{first.port}", *words],
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    joining = cluster.new_node("n1")
    printed = ctl("member", "add", "n1", f"--peer-urls={joining.peer_url}")
    assert 'ETCD_NAME="n1"' in printed and 'ETCD_INITIAL_CLUSTER_STATE="existing"' in printed
    line = next(x for x in printed.splitlines() if x.startswith("ETCD_INITIAL_CLUSTER="))
    joining.argv[joining.argv.index("--initial-cluster") + 1] = line.split('"')[1]
    joining.start()
    wait_until(lambda: votes(first, "n1"))
    wait_until(lambda: not cluster.status(joining).isLearner)
    rows = json.loads(ctl("member", "list", "-w", "json"))["members"]
    assert {row["name"] for row in rows} == {"n0", "n1"}
    status = json.loads(ctl("endpoint", "status", "--cluster", "-w", "json"))
    assert len(status) == 2
    target = next(row["ID"] for row in rows if row["name"] == "n1")
    moved = ctl("--endpoints", f"127.0.0.1:{cluster.leader().port}", "move-leader", f"{target:x}")
    assert moved.startswith("Leadership transferred from")
