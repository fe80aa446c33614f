"""Starts kvnode like etcd, without a subcommand. For clusters, see tests/cluster/test_manifests."""

import json
import os
import subprocess
import time
from pathlib import Path

import grpc
import pytest

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as pb
from tests.support.servers.authority import Authority
from tests.support.servers.etcd import _is_ready as etcd_is_ready
from tests.support.servers.manifests import KUBEADM_PKI, Machine, certify, kubeadm
from tests.support.servers.node import CLI, ROOT, Node
from tests.support.servers.process import Server, free_ports, move_ports

READY = "ready to serve client requests"
COMPACTED_SECONDS_MAX = 20.0


class DropIn(Server):
    """Runs `kvnode` in place of etcd, and waits for the line that etcd logs when it is ready."""

    name = "kvnode"

    def __init__(self, *flags: str) -> None:
        super().__init__([*CLI, *flags], etcd_is_ready, {"PYTHONPATH": str(ROOT)})


def test_a_moved_port_is_not_moved_again() -> None:
    ports = {2379: 23801, 2380: 2381, 2381: 23790}
    assert move_ports("a:2379,b:2380 c:2381 d:23800", ports) == "a:23801,b:2381 c:23790 d:23800"


@pytest.mark.slow(seconds=20)
def test_kubeadms_command_line(tmp_path: Path) -> None:
    """The first member starts with kubeadm's flags, moved to free ports, and accepts a put."""
    ca = Authority(tmp_path)
    machine = Machine("control-plane", "127.0.0.1", tmp_path)
    certify(ca, machine, KUBEADM_PKI, ["ca.crt"], "server", "peer")
    flags = "\n".join(kubeadm(machine, [machine.peer]).flags)
    ports = free_ports(3)
    flags = move_ports(flags, dict(zip((2379, 2380, 2381), ports, strict=True)))
    client = ca.issue("kube-apiserver-etcd-client")
    credentials = grpc.ssl_channel_credentials(
        ca.root.cert.read_bytes(), client.key.read_bytes(), client.cert.read_bytes()
    )
    server = DropIn(*flags.split("\n"), "--log-format=json")
    with server, grpc.secure_channel(f"127.0.0.1:{ports[0]}", credentials) as channel:
        put = channel.unary_unary("/etcdserverpb.KV/Put")
        request = pb.PutRequest(key=b"a", value=b"1").SerializeToString()
        answer = put(request, timeout=20, wait_for_ready=True)
        assert pb.PutResponse.FromString(answer).header.revision == 2
    # Every line is a JSON record, including the warnings about flags that have no effect.
    records = [json.loads(line) for line in server.tail]
    logged = [record["msg"] for record in records]
    assert logged.count(READY) == 1
    warned = [record["msg"] for record in records if record["level"] == "warn"]
    assert [text for text in warned if "--feature-gates" in text]
    assert not [text for text in warned if "unknown" in text]


@pytest.mark.smoke
def test_history_is_compacted_automatically(tmp_path: Path) -> None:
    """With a retention of 500 ms, reading an old revision soon fails."""
    node = Node(tmp_path / "data", "--auto-compaction-retention=500ms")
    node.start()
    try:
        with Client(node.endpoint) as client:
            first = client.put(b"a", b"1").header.revision
            assert client.get(b"a", revision=first) is not None
            ends = time.monotonic() + COMPACTED_SECONDS_MAX
            while True:
                client.put(b"a", b"2")
                try:
                    client.get(b"a", revision=first)
                except RequestError as error:
                    assert error.code == Code.COMPACTED
                    break
                assert time.monotonic() < ends, "nothing was compacted"
            assert client.get(b"a") is not None
    finally:
        node.stop()
    node.fsck()


@pytest.mark.slow(seconds=20)
def test_unreadable_certificate_is_reported_at_startup(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    file = tmp_path / "not-pem"
    file.write_text("x")
    for cert, logged in ((tmp_path / "none", "No such file"), (file, "--cert-file")):
        done = subprocess.run(
            [*CLI, "--data-dir", str(tmp_path / "data"), "--cert-file", str(cert),
             "--key-file", str(file), "--listen-client-urls", f"https://127.0.0.1:{port}"],
            capture_output=True, text=True, timeout=60, env=os.environ | {"PYTHONPATH": str(ROOT)},
        )  # fmt: skip
        assert done.returncode == 2
        assert logged in done.stderr and str(cert) in done.stderr
        assert "Traceback" not in done.stderr
