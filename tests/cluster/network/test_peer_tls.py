"""Tests peer TLS in real clusters: enabling it, disabling it, and running under faults."""

import os
import random
import shutil
import signal
import stat
import time
from collections.abc import Sequence
from pathlib import Path

import grpc
import pytest

from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.process import run_folder
from tests.cluster.nemesis import Trial, trial
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster, MemberNode, serving
from tests.support.servers.membership import call
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until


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
        wait_until(lambda: updated(node, request), "the new URL")  # noqa: B023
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
    """Follows the procedure in docs/guides/set-up-tls.md while clients read and write."""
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


@pytest.mark.slow(seconds=90)
def test_relays_are_killed_at_any_moment(tmp_path: Path) -> None:
    flags, rng = Authority(tmp_path).peer_flags(), random.Random(1)
    with trial("relays killed", lambda: Cluster(tmp_path, 3, *flags, scheme="https")) as made:
        others = [
            {k: v for k, v in n.process_ids().items() if k != "relay"} for n in made.cluster.nodes
        ]
        for _ in range(12):
            node = rng.choice(made.cluster.nodes)
            for _ in range(rng.randint(1, 4)):  # also in a relay's first moments
                kill_relay(node)
                made.faults += 1
                time.sleep(rng.random() / 20)
            made.wait_ops(20)
        for node, before in zip(made.cluster.nodes, others, strict=True):
            assert before.items() <= node.process_ids().items()


@pytest.mark.smoke
def test_the_relay_survives_a_sigterm_to_all_processes(tmp_path: Path) -> None:
    """A leader that is stopping needs it to transfer its leadership."""
    with serving(Cluster(tmp_path, 2, *Authority(tmp_path).peer_flags(), scheme="https")) as made:
        leader = made.leader()
        relay = leader.process_ids()["relay"]
        os.kill(relay, signal.SIGTERM)
        with Client(leader.endpoint, timeout=60) as client:
            client.put("key", "needs the other member")
        assert leader.process_ids()["relay"] == relay


def kill_relay(node: MemberNode) -> None:
    """Kills the relay, and waits until the supervisor has started the next one."""
    wait_until(lambda: "relay" in node.process_ids(), "a relay")
    pid = node.kill_process("relay")
    wait_until(lambda: node.process_ids().get("relay", pid) != pid, "the next relay")


@pytest.mark.slow(seconds=20)
def test_a_member_without_certificates_connects_to_one_with_tls(tmp_path: Path) -> None:
    """Its relay starts on demand, and plain text stays in a folder that no other user can enter."""
    ca, cluster = Authority(tmp_path), Cluster(tmp_path, 2)
    secure, plain = cluster.nodes
    own, url = ca.member(), secure.peer_url.replace("http:", "https:")
    for node in cluster.nodes:
        node.argv = [word.replace(secure.peer_url, url) for word in node.argv]
    secure.argv += [f"--peer-cert-file={own.cert}", f"--peer-key-file={own.key}"]
    plain.env["SSL_CERT_FILE"] = str(ca.root.cert)  # the system's CAs
    try:
        cluster.start()
        cluster.leader()
        for node in cluster.nodes:
            assert "relay" in node.process_ids()
            run = Path(run_folder(str(node.data_dir)))
            assert stat.S_IMODE(run.stat().st_mode) == 0o700 and (run / "relay").is_socket()
    finally:
        cluster.kill()


@pytest.mark.slow(seconds=30)
def test_a_node_asks_the_others_through_tls_before_it_starts(tmp_path: Path) -> None:
    """A new member joins, and is refused once it has lost its directory."""
    cluster = Cluster(tmp_path, 1, *Authority(tmp_path).peer_flags(), scheme="https")
    try:
        cluster.start()
        first, second = cluster.leader(), cluster.new_node("second")
        request = rpcpb.MemberAddRequest(peerURLs=[second.peer_url], isLearner=True)
        call(first, "Cluster/MemberAdd", request, rpcpb.MemberAddResponse)
        second.start()
        member = str(cluster.status(second).header.member_id)
        wait_until(lambda: cluster.starts(first).get(member), "its start is recorded")
        cluster.settle()
        second.stop()
        shutil.rmtree(second.data_dir)
        second.begin()
        second.wait_line("has already been bootstrapped")
    finally:
        cluster.kill()
