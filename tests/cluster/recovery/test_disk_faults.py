"""One member's disk fills up, fails or hangs. The others keep serving, and the member recovers."""

import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import grpc
import pytest

from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.cluster.nemesis import TOTALS, Trial, trial
from tests.faults.disk.disk_faults import Injector, fill, small_disk, why_not
from tests.faults.power.cut_disk import CutDisk, available
from tests.support.checkers.linear import OK
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

FLAGS = ("--flush-interval", "200ms", "--wal-segment-bytes", "1MiB")
MIB = 1 << 20


@pytest.fixture(autouse=True, scope="module")
def print_totals() -> Iterator[None]:
    yield
    print(f"\n{TOTALS}")


def skip_for(reason: str) -> None:
    if reason:
        print(f"skipped: {reason}")
        pytest.skip(reason)


def force_role(made: Trial, node: Node, leads: bool) -> None:
    """Makes `node` the leader, or a follower if `leads` is false."""
    for _ in range(30):
        leader = made.cluster.leader()
        if (leader is node) == leads:
            return
        successor = node if leads else made.cluster.followers()[0]
        move = rpcpb.MoveLeaderRequest(targetID=made.cluster.status(successor).header.member_id)
        with grpc.insecure_channel(leader.address) as channel:
            ask(channel, "Maintenance/MoveLeader", move)
        made.wait_ops(20)
    raise AssertionError("the node did not get the wanted role in 30 transfers")


def exited(node: Node) -> bool:
    """Returns whether the node has exited."""
    assert node._process is not None
    return node._process.poll() is not None


@pytest.mark.slow
@pytest.mark.parametrize("as_leader", [False, True])
def test_a_member_whose_wal_fails(tmp_path: Path, as_leader: bool) -> None:
    """When fdatasync fails with EIO, the member logs why and exits without acknowledging."""
    skip_for(why_not("strace"))
    name = f"fsync error of the {'leader' if as_leader else 'follower'}"
    with trial(name, lambda: Cluster(tmp_path, 3, *FLAGS)) as made:
        node = made.cluster.nodes[0]
        force_role(made, node, as_leader)
        made.faults += 1
        paths = list((node.data_dir / "member" / "wal").iterdir())
        pid = node.process_ids()["consensus"]
        injector = Injector(pid, paths, "fdatasync", "EIO", tmp_path / "strace.log")
        try:
            wait_until(lambda: exited(node), "the member's exit")
        finally:
            injector.close()
        assert "The node must stop: check the disk" in "\n".join(node.tail)
        node.kill()
        made.wait_ops()
        node.start()
        made.wait_ops()


@pytest.mark.slow
@pytest.mark.parametrize("as_leader", [False, True])
def test_a_member_whose_disk_is_full(tmp_path: Path, as_leader: bool) -> None:
    """The cluster continues on two disks, and the third member recovers once it has space."""
    skip_for(why_not("mount"))
    name = f"full disk of the {'leader' if as_leader else 'follower'}"
    with (
        small_disk(tmp_path, 64) as disk,
        trial(name, lambda: Cluster(tmp_path, 3, *FLAGS, folders={0: disk / "data"})) as made,
    ):
        node = made.cluster.nodes[0]
        force_role(made, node, as_leader)
        made.faults += 1
        filler = fill(disk, 0)
        before = len(made.load.history.writes(OK))
        made.wait_ops(2000)
        written = len(made.load.history.writes(OK)) - before
        filler.unlink()
        # 55 % of operations are writes. A full leader that did not step down would reject them all.
        assert written > 300, f"{written} of 2,000 operations were writes that went through"
        if exited(node):
            node.kill()
            node.start()
        made.wait_ops(200)


@pytest.mark.slow
def test_leader_whose_disk_hangs_steps_down(tmp_path: Path) -> None:
    skip_for(why_not("fsfreeze") or available(tmp_path))
    disk = CutDisk(tmp_path / "frozen", 256)
    disk.mount()
    try:
        with trial(
            "the leader's disk hung",
            lambda: Cluster(tmp_path, 3, *FLAGS, folders={0: disk.path / "data"}),
        ) as made:
            node = made.cluster.nodes[0]
            for _ in range(2):
                force_role(made, node, True)
                made.faults += 1
                subprocess.run(["fsfreeze", "-f", str(disk.path)], check=True)
                try:
                    others = [n for n in made.cluster.nodes if n is not node]
                    wait_until(lambda: made.leads(others), "another leader")  # noqa: B023
                    made.wait_ops()
                    made.hold()
                finally:
                    subprocess.run(["fsfreeze", "-u", str(disk.path)], check=True)
                # Consensus may have been blocked in an fsync until now.
                wait_until(lambda: not made.leads([node]), "the leader change")
                made.wait_ops()
    finally:
        disk.close()


# --- requests to the affected member --------------------------------------------------------------

TIMEOUT_SECONDS = 60.0  # should never be reached: a gateway times out after 7 s
TIMED_OUT = "etcdserver: request timed out"
LEASE = 7001


def ask(channel: grpc.Channel, path: str, request: object, stream: bool = False) -> str:
    """Calls an RPC and returns "ok" or the error text. Fails if the server does not respond."""
    path = f"/etcdserverpb.{path}"
    rpc = RPCS[path]
    make = channel.stream_stream if stream else channel.unary_unary
    call = make(path, rpc.request.SerializeToString, rpc.response.FromString)
    try:
        if stream:
            next(call(iter([request]), timeout=TIMEOUT_SECONDS))
        else:
            call(request, timeout=TIMEOUT_SECONDS)
    except grpc.RpcError as error:
        assert error.code() != grpc.StatusCode.DEADLINE_EXCEEDED, f"{path}: no response"
        return str(error.details())
    return "ok"


def page(url: str) -> str:
    """Returns the HTTP status of a page."""
    try:
        with urlopen(url, timeout=TIMEOUT_SECONDS) as answer:
            return str(answer.status)
    except HTTPError as error:
        return str(error.code)


@pytest.mark.slow
@pytest.mark.parametrize("as_leader", [False, True])
def test_a_member_whose_disk_hangs_answers_its_clients(tmp_path: Path, as_leader: bool) -> None:
    """Requests that do not need the disk succeed. The rest time out as they do in etcd."""
    skip_for(why_not("fsfreeze") or available(tmp_path))
    disk = CutDisk(tmp_path / "frozen", 256)
    disk.mount()
    try:
        made = Cluster(tmp_path, 3, *FLAGS, folders={0: disk.path / "data"})
        with serving(made):
            node, others = made.nodes[0], made.nodes[1:]
            if (made.leader() is node) != as_leader:
                wanted = made.status(node if as_leader else others[0]).header.member_id
                with grpc.insecure_channel(made.leader().address) as channel:
                    move = rpcpb.MoveLeaderRequest(targetID=wanted)
                    assert ask(channel, "Maintenance/MoveLeader", move) == "ok"
                wait_until(lambda: (made.leader() is node) == as_leader, "the wanted leader")
            put = rpcpb.PutRequest(key=b"k", value=b"v")
            with (
                grpc.insecure_channel(node.address) as mine,
                grpc.insecure_channel(others[0].address) as other,
            ):
                grant = rpcpb.LeaseGrantRequest(ID=LEASE, TTL=600)
                assert ask(mine, "Lease/LeaseGrant", grant) == "ok"
                assert ask(mine, "KV/Put", put) == "ok"
                assert ask(mine, "KV/Range", rpcpb.RangeRequest(key=b"k")) == "ok"
                subprocess.run(["fsfreeze", "-f", str(disk.path)], check=True)
                try:
                    wait_until(lambda: ask(other, "KV/Put", put) == "ok", "a write by the others")
                    results = ask_all(mine, node.address)
                    assert ask(other, "KV/Put", put) == "ok"
                finally:
                    subprocess.run(["fsfreeze", "-u", str(disk.path)], check=True)
                print(
                    "\nwith a hung disk: "
                    + "; ".join(
                        f"{what} {text} ({seconds:.2f} s)"
                        for what, (text, seconds) in results.items()
                    )
                )
                for what in ("status", "serializable range", "hash", "members", "metrics"):
                    assert results[what][0] in ("ok", "200"), results
                for what in ("put", "txn", "grant", "revoke"):
                    assert results[what][0] == TIMED_OUT, results
                assert results["add"][0] in (TIMED_OUT, "etcdserver: unhealthy cluster"), results
                for what in ("time to live", "leases", "keep-alive"):
                    assert results[what][0] in ("ok", TIMED_OUT), results
                # These two are reads. A read that is queued after another may get "no leader".
                assert results["alarm"][0] in (TIMED_OUT, "etcdserver: no leader"), results
                assert results["range"][0] in ("ok", TIMED_OUT, "etcdserver: no leader"), results
                assert results["health"][0] in ("200", "503"), results
                # Consensus may have been blocked in an fsync until now.
                wait_until(lambda: not as_leader or made.leader() is not node, "the leader change")
                wait_until(lambda: ask(mine, "KV/Put", put) == "ok", "a successful write")
    finally:
        disk.close()


def ask_all(channel: grpc.Channel, address: str) -> dict[str, tuple[str, float]]:
    """Sends each kind of request in parallel. Returns (result, seconds) by name."""
    key = {"key": b"k"}
    asked: dict[str, Callable[[], str]] = {
        name: lambda path=path, request=request, stream=stream: ask(  # type: ignore[misc]
            channel, path, request, stream
        )
        for name, path, request, stream in (
            ("status", "Maintenance/Status", rpcpb.StatusRequest(), False),
            ("hash", "Maintenance/HashKV", rpcpb.HashKVRequest(), False),
            ("alarm", "Maintenance/Alarm", rpcpb.AlarmRequest(), False),
            ("range", "KV/Range", rpcpb.RangeRequest(**key), False),
            ("serializable range", "KV/Range", rpcpb.RangeRequest(**key, serializable=True), False),
            ("put", "KV/Put", rpcpb.PutRequest(**key), False),
            (
                "txn",
                "KV/Txn",
                rpcpb.TxnRequest(success=[rpcpb.RequestOp(request_put=rpcpb.PutRequest(**key))]),
                False,
            ),
            ("members", "Cluster/MemberList", rpcpb.MemberListRequest(), False),
            (
                "add",
                "Cluster/MemberAdd",
                rpcpb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True),
                False,
            ),
            ("grant", "Lease/LeaseGrant", rpcpb.LeaseGrantRequest(TTL=600), False),
            ("revoke", "Lease/LeaseRevoke", rpcpb.LeaseRevokeRequest(ID=1), False),
            (
                "time to live",
                "Lease/LeaseTimeToLive",
                rpcpb.LeaseTimeToLiveRequest(ID=LEASE),
                False,
            ),
            ("leases", "Lease/LeaseLeases", rpcpb.LeaseLeasesRequest(), False),
            ("keep-alive", "Lease/LeaseKeepAlive", rpcpb.LeaseKeepAliveRequest(ID=LEASE), True),
        )
    }
    asked["health"] = lambda: page(f"http://{address}/health")
    asked["metrics"] = lambda: page(f"http://{address}/metrics")

    def timed(call: Callable[[], str]) -> tuple[str, float]:
        began = time.monotonic()
        return call(), time.monotonic() - began

    with ThreadPoolExecutor(len(asked)) as pool:
        made = {name: pool.submit(timed, call) for name, call in asked.items()}
        return {name: future.result() for name, future in made.items()}
