"""Restores a kvnode snapshot into etcd, kills etcd, and migrates its directory back to kvnode.

The snapshot holds a random history. Both servers then continue it and must respond identically.
"""

import contextlib
import json
import subprocess
from pathlib import Path

import pytest

from kvnode.base.codes import Kind
from kvnode.cli.main import run
from kvnode.client.client import Client
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
from kvnode.proto.kv_pb2 import Stamp
from kvnode.proto.rpc_pb2 import RangeRequest, RangeResponse
from tests.differential import runner
from tests.differential.generator import Generator
from tests.differential.runner import EtcdTarget, KvnodeTarget
from tests.support.clients.binding import Binding
from tests.support.clients.load import put_until
from tests.support.servers.etcd import Etcd, find, require
from tests.support.servers.node import Node
from tests.support.servers.process import Server

SECONDS = 60
ACKNOWLEDGED = 400
LONG_ONES = [pytest.param(seed, 150, marks=pytest.mark.slow(seconds=150)) for seed in range(2, 8)]


def ctl(server: Server, *words: str) -> str:
    return subprocess.run(
        [
            str(find("etcdctl")),
            "--endpoints",
            f"http://{server.address}",
            "--command-timeout",
            f"{SECONDS}s",
            *words,
        ],
        check=True,
        capture_output=True,
        text=True,
        errors="replace",
    ).stdout


def facts(server: Server) -> list[object]:
    """Returns the state that a client can see, except for the server's identity."""
    sums = json.loads(ctl(server, "endpoint", "hashkv", "-w", "json"))[0]["HashKV"]
    kvs = json.loads(ctl(server, "get", "", "--prefix", "-w", "json"))["kvs"]
    return [
        sums["hash"],
        sums["compact_revision"],
        sums["header"]["revision"],
        kvs,
        ctl(server, "get", "", "--prefix", "--rev", str(sums["compact_revision"])),
        # Leases are listed by expiry, and etcd restarts their clocks after a restore.
        sorted(ctl(server, "lease", "list").splitlines()),
        *(
            ctl(server, *words.split())
            for words in ("user get root", "user get ann", "role get r", "auth status")
        ),
    ]


def stamp_of(node: Node, key: bytes) -> Stamp:
    with contextlib.closing(Binding(node.endpoint)) as binding:
        binding.hello()
        answer = binding.ask(Kind.RANGE, RangeRequest(key=key, stamps=True).SerializeToString())
    return RangeResponse.FromString(answer.body).kvs[0].stamp


@pytest.mark.parametrize(("seed", "steps"), [(1, 40), *LONG_ONES])
def test_to_etcd_and_back(tmp_path: Path, seed: int, steps: int) -> None:
    etcdutl = require("etcdutl")
    node, saved = Node(tmp_path / "first"), tmp_path / "s.db"
    node.start()
    with Client(node.endpoint) as client:
        for version in range(3):
            client.put_batch([(b"k%d" % i, b"%d" % version * 100) for i in range(200)])
        client.put(b"large", b"x" * 200_000)
        for size in (4_097, 200_000):
            client.put(b"long" + b"y" * size, b"1")
        client.delete(b"k7")
        client.compact(4)
    generator = Generator(seed, server_limits=False)
    with contextlib.closing(KvnodeTarget(node.endpoint)) as target:
        for _ in range(steps):
            for answer in target.send(generator.step()):
                if answer.response is not None:
                    generator.observe(answer.response.header.revision)
    lease = ctl(node, "lease", "grant", "600").split()[1]
    ctl(node, "put", "leased", "1", "--lease", lease)
    with Client(node.endpoint) as client:
        client.publish({"typed": "no"}, metadata={"typed": "bool"})
    for words in (
        "role add r",
        "role grant-permission r readwrite k l",
        "user add root:x",
        "user grant-role root root",
        "user add ann:y",
        "user grant-role ann r",
    ):
        ctl(node, *words.split())
    expected, stamp = facts(node), stamp_of(node, b"leased")
    assert run(["snapshot", "save", str(saved), "--endpoints", f"http://{node.address}"]) == 0
    node.stop()

    # etcdutl and kvnode agree on the snapshot's contents, and etcd can serve it.
    status = subprocess.run(
        [etcdutl, "snapshot", "status", saved, "-w", "json"], check=True, capture_output=True
    ).stdout
    source = EtcdDatabaseFile(saved)
    assert json.loads(status) == source.summary()
    source.close()
    subprocess.run(
        [etcdutl, "snapshot", "restore", saved, "--data-dir", tmp_path / "etcd"],
        check=True,
        capture_output=True,
    )
    etcd = Etcd(tmp_path / "etcd")
    etcd.start()
    assert facts(etcd) == expected

    keys = put_until(etcd.address, ACKNOWLEDGED, etcd.kill)
    second = tmp_path / "second"
    assert run(["migrate", "--source-data-dir", str(etcd.data_dir), "--data-dir", str(second)]) == 0
    node = Node(second, "--name", "peer")
    node.start()
    stored = ctl(node, "get", "load/", "--prefix", "--keys-only").encode().split()
    assert keys <= set(stored)
    assert stamp.author and stamp_of(node, b"leased") == stamp
    assert stamp_of(node, min(keys)) == Stamp()
    with Client(node.endpoint) as client:
        assert client.get("typed", metadata=True).metadata == b"bool"
    etcd.start()  # the migration left etcd's data intact, so both have the same state
    assert facts(etcd)[:4] == facts(node)[:4]
    with (
        contextlib.closing(EtcdTarget(etcd.endpoint)) as left,
        contextlib.closing(KvnodeTarget(node.endpoint)) as right,
    ):
        more_steps = (generator.step() for _ in range(steps))
        report = runner.compare(more_steps, left, right, generator.observe)
    assert report.mismatch is None, f"seed {seed}: {report.mismatch}"
    etcd.stop()
    node.stop()
    node.fsck()
