"""Changes membership the way shell scripts do, on both kvnode and etcd.

Scripts parse etcdctl's output, start a member with the printed variables, and write to it as soon
as it reports that it is ready.
"""

import re
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvnode.proto import rpc_pb2 as pb
from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.etcd import _is_ready, etcdctl_or_kvnode, find, require
from tests.support.servers.node import CLI, ROOT
from tests.support.servers.process import Server, free_ports


@pytest.fixture(params=["kvnode", "etcd"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    """One member without the strict reconfiguration check, which makes etcd wait for 5 s."""
    if request.param == "etcd":
        require("etcd")
    made = (EtcdCluster if request.param == "etcd" else Cluster)(
        tmp_path, 1, "--strict-reconfig-check=false"
    )
    try:
        made.start()
        yield made
        made.stop()
    finally:
        made.kill()
    if request.param == "kvnode":
        made.fsck()


@pytest.mark.slow(seconds=20)
def test_output_of_member_add_starts_a_member(cluster: Cluster, tmp_path: Path) -> None:
    first = cluster.nodes[0]

    def member(*words: str) -> str:
        return subprocess.run(
            [*etcdctl_or_kvnode(), "--endpoints", first.address, "member", *words],
            check=True, capture_output=True, text=True, timeout=60,
        ).stdout  # fmt: skip

    waiting, peer, client = (f"http://127.0.0.1:{port}" for port in free_ports(3))
    output = member("add", "waiting", "--learner", f"--peer-urls={waiting}")
    assert re.match(r"Member +[0-9a-f]+ added as learner to cluster +[0-9a-f]+\n", output)
    output = member("add", "joining", f"--peer-urls={peer}")
    added = re.match(r"Member +([0-9a-f]+) added to cluster +[0-9a-f]+\n\nETCD_NAME=", output)
    assert added, output
    printed = dict(re.findall(r'(ETCD_\w+)="(.*)"', output))
    assert f"={waiting}" in printed["ETCD_INITIAL_CLUSTER"].split(","), "expected no name"

    joining = Server(
        [*CLI, "serve"] if first.name == "kvnode" else [str(find("etcd"))], _is_ready,
        {"PYTHONPATH": str(ROOT), **printed, "ETCD_DATA_DIR": str(tmp_path / "joining"),
         "ETCD_LISTEN_PEER_URLS": peer, "ETCD_LISTEN_CLIENT_URLS": client,
         "ETCD_ADVERTISE_CLIENT_URLS": client, "ETCD_LOG_FORMAT": "json"},
    )  # fmt: skip
    try:
        joining.start()
        with grpc.insecure_channel(client.removeprefix("http://")) as channel:
            put = channel.unary_unary("/etcdserverpb.KV/Put")
            put(pb.PutRequest(key=b"a", value=b"1").SerializeToString(), timeout=20)
        member("remove", added[1])
        assert joining.wait_end() == 0, "a service manager would start it again"
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.bind(joining.env.setdefault("NOTIFY_SOCKET", str(tmp_path / "notify")))
            sock.setblocking(False)
            joining.begin()
            status = joining.wait_end()
            # etcd's shutdown races with its startup here, so it sometimes exits with an error.
            assert status == 0 or first.name == "etcd"
            assert status or sock.recv(64) == b"READY=1", "systemd would report a failed start"
    finally:
        joining.kill()
