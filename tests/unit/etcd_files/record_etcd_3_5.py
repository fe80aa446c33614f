"""Records tests/data/etcd-3.5-cluster.tar.xz with real etcd 3.5.16, whose database loses members.

    KVNODE_PEERS=folder/with/that/etcd python -m tests.unit.etcd_files.record_etcd_3_5

The cluster grows as kubeadm's do. It is recorded twice: without `.snap` files, and with them.
"""

import json
import tarfile
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import grpc

from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as rpcpb
from tests.support.paths import DATA
from tests.support.servers.etcd import Etcd
from tests.support.servers.membership import add, call, members, remove
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

ARCHIVE = DATA / "etcd-3.5-cluster.tar.xz"


def succeeds(change: Any, *arguments: Any) -> bool:
    with suppress(grpc.RpcError):
        return bool(change(*arguments))
    return False


def record(folder: Path, *flags: str) -> None:
    urls = [f"http://127.0.0.1:{port}" for port in free_ports(3)]
    with ExitStack() as stack:
        first: Any = Etcd(folder / "n0", *flags, member="n0", peer_url=urls[0])
        stack.enter_context(first)
        for at in (1, 2):
            wait_until(lambda: succeeds(add, first, urls[at], True))  # noqa: B023
            assert not succeeds(add, first, "http://127.0.0.1:9", True), "a second learner"
            (learner,) = [row.ID for row in members(first) if row.isLearner]
            cluster = ",".join(f"n{n}={urls[n]}" for n in range(at + 1))
            stack.enter_context(
                Etcd(
                    folder / f"n{at}",
                    "--initial-cluster-state=existing",
                    *flags,
                    member=f"n{at}",
                    peer_url=urls[at],
                    cluster=cluster,
                )
            )
            promote = "Cluster/MemberPromote", rpcpb.MemberPromoteRequest(ID=learner)
            wait_until(lambda: succeeds(call, first, *promote, rpcpb.MemberPromoteResponse))  # noqa: B023
        wait_until(lambda: succeeds(add, first, "http://127.0.0.1:10", True))
        remove(first, *[row.ID for row in members(first) if row.isLearner])
        assert not succeeds(add, first, urls[1]), "a URL that is in use"
        update = rpcpb.MemberUpdateRequest(ID=learner, peerURLs=[urls[2], "http://127.0.0.1:11"])
        call(first, "Cluster/MemberUpdate", update, rpcpb.MemberUpdateResponse)
        with Client(f"http://{first.address}") as client:
            client.put(b"key", b"value")
        rows = [[row.ID, row.name, [*row.peerURLs], [*row.clientURLs]] for row in members(first)]
        (folder / "members.json").write_text(json.dumps(sorted(rows)))
    for path in folder.glob("*/member/wal/*"):  # etcd allocates 64 MB for each
        path.write_bytes(path.read_bytes().rstrip(b"\0") + bytes(512))


if __name__ == "__main__":
    with TemporaryDirectory() as temporary, tarfile.open(ARCHIVE, "w:xz") as archive:
        for name, flags in (("log", ()), ("snapshots", ("--snapshot-count=4",))):
            record(Path(temporary, name), *flags)
            archive.add(Path(temporary, name), name)
