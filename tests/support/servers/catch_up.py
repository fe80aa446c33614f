"""Makes a member lag until it needs a snapshot, and follows the transfer."""

import json
import os
from collections.abc import Sequence
from pathlib import Path

from kvnode import Client, put, version
from kvnode.storage.layout import RECEIVED, current_generation
from kvnode.storage.wal.state import parse_name
from tests.support.servers.cluster import Cluster
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

KEPT_BYTES = 256 * 1024
FLAGS = ("--flush-interval", "200ms", "--wal-segment-bytes", "65536")
VALUE = b"v" * 4000
BOOTSTRAP_ENTRIES = 5  # once the Raft log starts after this index, an empty member needs a snapshot
WAIT_SECONDS_MAX = 240.0  # a process restart takes seconds on a busy machine


def short_log_cluster(
    path: Path, *flags: str, hosts: Sequence[tuple[str, Sequence[str]]] = (), **env: str
) -> Cluster:
    kept = {"KVNODE_TEST_LOG_KEPT_BYTES": str(KEPT_BYTES), **env}
    return Cluster(path, 3, *FLAGS, *flags, env=kept, hosts=hosts)


def fill(node: Node, count: int = 600, name: bytes = b"fill") -> None:
    """Writes enough data to push all previously applied entries out of the node's log."""
    with Client(node.endpoint, timeout=60) as client:
        before = client.status().raft_applied_index
        for at in range(0, count, 20):
            items = [(b"%s/%06d" % (name, at + i), VALUE) for i in range(20)]
            client.put_batch(items)
    wait_until(lambda: first_index(node) > before + 1)


def cut_logs(cluster: Cluster, nodes: Sequence[Node], client: Client) -> None:
    """Pushes all entries out of these logs. It creates no revision, which a `Load` would miss."""
    last = max(cluster.status(node).raftIndex for node in nodes)

    def is_cut() -> bool:
        client.txn(version("absent") > 0, then=[put("absent", bytes(KEPT_BYTES // 8))])
        return all(first_index(node) > last + 1 for node in nodes)

    wait_until(is_cut)


def first_index(node: Node) -> int:
    """Returns the index of the oldest entry in the WAL's files."""
    folder = node.data_dir / "member" / "wal"
    segments = [parse_name(str(folder), name) for name in os.listdir(folder)]
    return min(segment.first for segment in segments if segment is not None)


def generation(node: Node) -> int:
    return current_generation(node.data_dir / "member" / "state") or 0


def received(node: Node) -> int:
    """Returns how many bytes of an incoming snapshot have arrived, or 0 if there is none."""
    state = node.data_dir / "member" / "state"
    try:
        return sum(f.stat().st_size for p in left_over(node) for f in (state / p).glob("data.mdb"))
    except FileNotFoundError:
        return 0


def durable(node: Node) -> int:
    """Returns how many bytes of the incoming snapshot would survive a restart."""
    files = [node.data_dir / "member" / "state" / p / RECEIVED for p in left_over(node)]
    return sum(int(file.read_text().split()[2]) for file in files if file.exists())


def resume_offset(node: Node) -> int:
    """Returns the offset at which the latest transfer started or resumed."""
    lines = [line for line in node.tail if '"here"' in line]
    return int(json.loads(lines[-1])["here"]) if lines else 0


def left_over(node: Node) -> list[str]:
    state = node.data_dir / "member" / "state"
    return [p.name for p in state.iterdir() if p.name.endswith(".incoming")]
