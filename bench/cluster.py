"""Compares the throughput, failover and catch-up of three-member kvnode and etcd clusters.

Both clusters run on this machine with default settings and --keys keys. One is idle while the
other is measured. `--part` selects rows:

    python -m bench.cluster --part put --part range --keys 20000 --rounds 2
    python -m bench.cluster --part failover --kills 5 --only kvnode
    python -m bench.cluster --part put --tls peers

bulk      Method (a) of bench/bulk.py, at the leader of an empty cluster.
put       gRPC Put from h2load at the leader, with 10 x 100 and 1 x 1 (connections x streams).
range     Linearizable gRPC Range from h2load 10 x 100, at the leader and at a follower.
native    Packed puts with 1,000 in flight, compared with h2load 10 x 100, which uses one key.
failover  The time from killing all of the leader's processes until a new write is acknowledged.
          Each survivor is sent a write every 5 ms.
catchup   A member of a cluster with 1 GiB of 1 KiB values is wiped, removed and added again.
          Measures the time until it reaches the index that the leader had when it started. The
          leader serves 1,000 puts per second, whose p99 is compared with a run without catch-up.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import grpc

from bench import bulk, common, h2, peers, tails
from bench.common import Row, Sample
from kvnode._core.loadgen.loadcore import encode_put_batches, key_text
from kvnode.loadgen import bulk as feeding
from kvnode.loadgen import native
from kvnode.proto import rpc_pb2 as pb
from tests.support.authority import Authority
from tests.support.cluster import Cluster, EtcdCluster
from tests.support.etcd import QUOTA_BYTES, find

PARTS = ("bulk", "put", "range", "native", "failover", "catchup")
SINGLE_REQUESTS = 4000
PROBE_SECONDS = 0.005
OUTAGE_SECONDS_MAX = 60.0
CATCHUP_BYTES = 1 << 30
CATCHUP_VALUE_BYTES = 1024
CATCHUP_SECONDS_MAX = 600.0


class Target(NamedTuple):
    """The member that a load tool connects to."""

    cluster: Cluster
    port: int
    endpoint: str

    def cpu_seconds(self) -> float:
        """Returns the CPU time of the whole cluster."""
        return sum(node.cpu_seconds() for node in self.cluster.nodes)


def target_of(cluster: Cluster, node: Any) -> Any:
    """Wraps a member for the load tools."""
    return Target(cluster, node.port, node.endpoint)


@contextlib.contextmanager
def started(args: argparse.Namespace, side: str) -> Iterator[Cluster]:
    """Yields a running, empty cluster of three members."""
    with peers.folder(args) as path:
        made: Cluster
        authority = Authority(path)
        flags = authority.peer_flags() if args.tls else []
        scheme = "https" if args.tls else "http"
        if side == "etcd":
            made = EtcdCluster(path, 3, *flags, scheme=scheme)
        else:
            flags += ["--quota-backend-bytes", str(QUOTA_BYTES), *args.node_flag]
            made = Cluster(path, 3, *flags, scheme=scheme)
        if args.tls == "all":
            certificate = authority.server()
            for node in made.nodes:
                node.tls_url = f"https://127.0.0.1:{peers.add_tls_port(node, certificate)}"
        try:
            made.start()
            yield made
        finally:
            made.kill()


def preload(args: argparse.Namespace, cluster: Cluster, count: int,
            value_bytes: int = 256) -> None:
    """Loads the first `count` records through the leader."""
    peers.preload(args, cluster.leader(), count, value_bytes)  # type: ignore[arg-type]


def both(args: argparse.Namespace, name: str, clusters: dict[str, Cluster],
         measure: Callable[[str, Cluster, int], Sample]) -> dict[str, list[Sample]]:
    """Measures one row on both clusters in interleaved rounds."""
    common.progress(name)
    return common.interleave(
        args, {side: partial(measure, side, cluster) for side, cluster in clusters.items()}
    )


# --- load -------------------------------------------------------------------------------------


def bulk_rows(args: argparse.Namespace) -> list[Row]:
    """Measures loading pre-encoded batches into empty clusters."""
    [path] = peers.record_files(args, args.keys)
    bodies = encode_put_batches(path.read_bytes(), feeding.PUTS_PER_BATCH)

    def etcd(_: int) -> Sample:
        best: Sample | None = None
        for clients in bulk.CLIENTS:
            with started(args, "etcd") as cluster:
                leader = target_of(cluster, cluster.leader())
                cpu = leader.cpu_seconds()
                fed = peers.feeder(leader, path, clients=clients, batch=100)
                sample = Sample(fed.keys_per_s, leader.cpu_seconds() - cpu, fed.cpu_s,
                                f"{clients} clients")
            common.progress(f"  etcd {clients} clients {fed.keys_per_s:,.0f} keys/s")
            if best is None or sample.value > best.value:
                best = sample
        assert best is not None
        return best

    def kvnode(_: int) -> Sample:
        with started(args, "kvnode") as cluster:
            leader = target_of(cluster, cluster.leader())
            cpu = leader.cpu_seconds()
            fed = feeding.feed(leader.endpoint, bodies)
            assert fed.puts == args.keys
            return Sample(fed.puts / fed.seconds, leader.cpu_seconds() - cpu, fed.cpu_seconds)

    fed = common.interleave(args, {"etcd": etcd, "kvnode": kvnode})
    return [Row(f"3 members: bulk, pre-encoded, {args.keys:,} keys", "keys/s", 1.5, 2, True, **fed)]


def _grpc(args: argparse.Namespace, method: str, body: Path, follower: bool, _: str,
          cluster: Cluster, __: int) -> Sample:
    node = cluster.followers()[0] if follower else cluster.leader()
    target = target_of(cluster, node)
    return h2.throughput(target, method, body, 10, 100, args.seconds, node.tls_url)


def _single(body: Path, _: str, cluster: Cluster, __: int) -> Sample:
    node = cluster.leader()
    result = h2.run(target_of(cluster, node), "Put", body, 1, 1, requests=SINGLE_REQUESTS,
                    url=node.tls_url)
    return Sample(result.per_second, result.server_cpu, result.tool_cpu,
                  f"p50 {result.p50_us:.0f} us, p99 {result.p99_us:.0f} us")


def _native(args: argparse.Namespace, put: Path, keys: int, side: str, cluster: Cluster,
            number: int) -> Sample:
    if side == "etcd":
        return _grpc(args, "Put", put, False, side, cluster, number)
    leader = target_of(cluster, cluster.leader())
    with native.driver(leader.endpoint, native.PACKED, reads=False, key_space=keys,
                       seed=args.seed, draw_seed=args.seed + 1000 * number) as load:
        load.run(h2.WARM_UP_SECONDS)
        cpu = leader.cpu_seconds()
        result = load.run(args.seconds)
        cpu = leader.cpu_seconds() - cpu
    return Sample(result.per_second, cpu, result.cpu_seconds,
                  f"p50 {result.p50_us:.0f} us, p99 {result.p99_us:.0f} us")


def load_rows(args: argparse.Namespace, parts: Sequence[str]) -> list[Row]:
    """Measures puts and reads on clusters that hold --keys keys."""
    with contextlib.ExitStack() as stack:
        clusters = {side: stack.enter_context(started(args, side)) for side in common.sides(args)}
        for cluster in clusters.values():
            preload(args, cluster, args.keys)
        put, read = h2.put_body(args.seed, args.dir), h2.range_body(args.seed, args.dir)

        def row(name: str, least: float, aim: float,
                measure: Callable[[str, Cluster, int], Sample]) -> Row:
            sides = both(args, name, clusters, measure)
            return Row(f"3 members: {name}", "/s", least, aim, True, sides["etcd"], sides["kvnode"])

        rows = []
        if "put" in parts:
            many, single = (4, 1.0) if args.tls else (5, 1.2)
            rows += [
                row("gRPC Put, h2load 10 x 100", many, 7, partial(_grpc, args, "Put", put, False)),
                row("gRPC Put, h2load 1 x 1", single, 1.5, partial(_single, put)),
            ]
        if "range" in parts:
            rows += [
                row(f"gRPC Range, h2load 10 x 100, at {name}", 3, 5,
                    partial(_grpc, args, "Range", read, follower))
                for name, follower in (("the leader", False), ("a follower", True))
            ]
        if "native" in parts:
            rows += [
                row(f"native puts, 1,000 in flight packed, {name}, against h2load 10 x 100", 3, 4,
                    partial(_native, args, put, keys))
                for name, keys in (("all keys", args.keys), ("one key as h2load", 1))
            ]
        return rows


# --- failover ---------------------------------------------------------------------------------


class Prober:
    """Sends each survivor a put every few milliseconds until one is acknowledged."""

    def __init__(self, ports: Sequence[int], body: bytes) -> None:
        self._channels = [grpc.insecure_channel(f"127.0.0.1:{port}") for port in ports]
        self._puts = [c.unary_unary("/etcdserverpb.KV/Put") for c in self._channels]
        self._body = body
        self._acknowledged = threading.Event()
        self._at = 0.0
        for put in self._puts:
            put(body, timeout=OUTAGE_SECONDS_MAX)

    def _on_done(self, call: Any) -> None:
        now = time.monotonic()
        if call.code() is grpc.StatusCode.OK and not self._acknowledged.is_set():
            self._at = now
            self._acknowledged.set()

    def wait(self) -> float:
        """Starts sending puts, and returns the monotonic time of the first acknowledgement."""
        until = time.monotonic() + OUTAGE_SECONDS_MAX
        calls = []
        while not self._acknowledged.is_set():
            if time.monotonic() > until:
                raise RuntimeError(f"no write was acknowledged for {OUTAGE_SECONDS_MAX} s")
            for put in self._puts:
                calls.append(put.future(self._body, timeout=OUTAGE_SECONDS_MAX))
                calls[-1].add_done_callback(self._on_done)
            self._acknowledged.wait(PROBE_SECONDS)
        for call in calls:
            call.cancel()
        return self._at

    def close(self) -> None:
        """Closes the connections."""
        for channel in self._channels:
            channel.close()


def _failover(args: argparse.Namespace, _: str, cluster: Cluster, number: int) -> Sample:
    leader = cluster.leader()
    body = pb.PutRequest(key=key_text(args.seed, number), value=b"x").SerializeToString()
    prober = Prober([node.port for node in cluster.nodes if node is not leader], body)
    doomed = leader.pids()
    begun = time.monotonic()
    for pid in doomed:
        os.kill(pid, signal.SIGKILL)   # the supervisor is first, so it can't restart the rest
    try:
        took = prober.wait() - begun
    finally:
        prober.close()
    leader.kill()
    leader.start()
    _wait_applied(cluster, leader)
    return Sample(took)


def _wait_applied(cluster: Cluster, node: Any) -> None:
    """Waits until `node` reaches the leader's current applied index."""
    target = cluster.status(cluster.leader()).raftAppliedIndex
    until = time.monotonic() + CATCHUP_SECONDS_MAX
    while time.monotonic() < until:
        with contextlib.suppress(grpc.RpcError):
            if cluster.status(node).raftAppliedIndex >= target:
                return
        time.sleep(0.02)
    raise RuntimeError(f"a member did not reach index {target}")


def failover_rows(args: argparse.Namespace) -> list[Row]:
    """Measures failover by killing each cluster's leader --kills times."""
    args = argparse.Namespace(**vars(args) | {"rounds": args.kills})
    with contextlib.ExitStack() as stack:
        clusters = {side: stack.enter_context(started(args, side)) for side in common.sides(args)}
        sides = both(args, "failover", clusters, partial(_failover, args))
    rows = []
    for name, of in (("p50", statistics.median), (f"worst of {args.kills}", max)):
        result = {side: [Sample(of([s.value for s in samples]))] if samples else []
                for side, samples in sides.items()}
        rows.append(Row(f"3 members: kill -9 of the leader to the first write, {name}", "s", 1, 0.5,
                        False, **result))
    return rows


# --- catch-up ---------------------------------------------------------------------------------


def _ctl(via: Any, *words: str) -> str:
    done = subprocess.run(
        [str(find("etcdctl")), "--endpoints", f"127.0.0.1:{via.port}", "--command-timeout", "60s",
         *words], capture_output=True, text=True,
    )
    if done.returncode:
        raise RuntimeError(f"etcdctl {' '.join(words)}: {done.stderr}")
    return done.stdout


def _replace(cluster: Cluster, leader: Any, node: Any) -> float:
    """Starts a wiped member and returns the seconds it takes to catch up."""
    target = cluster.status(leader).raftAppliedIndex
    begun = time.monotonic()
    node.start(CATCHUP_SECONDS_MAX)
    until = begun + CATCHUP_SECONDS_MAX
    while time.monotonic() < until:
        with contextlib.suppress(grpc.RpcError):
            if cluster.status(node).raftAppliedIndex >= target:
                return time.monotonic() - begun
        time.sleep(0.02)
    raise RuntimeError(f"the member did not reach index {target}: " + "\n".join(node.tail))


def _wipe(cluster: Cluster, leader: Any, node: Any) -> None:
    """Removes a member, deletes its data and adds it again under the same name."""
    member, name = cluster.status(node).header.member_id, node.data_dir.name
    node.stop()
    _ctl(leader, "member", "remove", f"{member:x}")
    _ctl(leader, "member", "add", name, "--peer-urls", node.peer_url)
    shutil.rmtree(node.data_dir)
    node.argv[node.argv.index("--initial-cluster-state") + 1] = "existing"


def _catch_up(args: argparse.Namespace, quiet: dict[str, list[Sample]],
              busy: dict[str, list[Sample]], side: str, cluster: Cluster, _: int) -> Sample:
    leader, node = cluster.leader(), cluster.followers()[0]
    _wipe(cluster, leader, node)
    took = 0.0

    def during() -> float:
        nonlocal took
        took = _replace(cluster, leader, node)
        return took

    quiet[side].append(tails.paced(args, leader, tails.SMALL_KEYS))
    busy[side].append(tails.paced(args, leader, tails.SMALL_KEYS, during))
    return Sample(took, note=f"p99 {quiet[side][-1].value:.2f} -> {busy[side][-1].value:.2f} ms")


def catchup_rows(args: argparse.Namespace) -> list[Row]:
    """Measures how fast a new member catches up, and the put latency during that time."""
    count = args.catchup_bytes // CATCHUP_VALUE_BYTES
    quiet: dict[str, list[Sample]] = {side: [] for side in common.SIDES}
    busy: dict[str, list[Sample]] = {side: [] for side in common.SIDES}
    args = argparse.Namespace(**vars(args) | {"rounds": min(args.rounds, 3)})
    with contextlib.ExitStack() as stack:
        clusters = {side: stack.enter_context(started(args, side)) for side in common.sides(args)}
        for cluster in clusters.values():
            preload(args, cluster, count, CATCHUP_VALUE_BYTES)
        sides = both(args, "catch-up", clusters, partial(_catch_up, args, quiet, busy))
    size = f"{args.catchup_bytes / (1 << 30):g} GiB"
    ratios = [b.value / q.value for q, b in zip(quiet["kvnode"], busy["kvnode"], strict=True)]
    theirs = [b.value / q.value for q, b in zip(quiet["etcd"], busy["etcd"], strict=True)]
    note = f"etcd {statistics.median(theirs):.2f} x" if theirs else ""
    return [
        Row(f"3 members: catch-up of a wiped member, {size}", "s", 0.7, 0.5, False, **sides),
        Row("3 members: put p99 meanwhile, against quiet", "ms", 1.2, 1, False, busy["etcd"],
            busy["kvnode"], ratios or None, note),
    ]


def rows(args: argparse.Namespace) -> list[Row]:
    """Returns the rows that --part selects."""
    parts = args.part or PARTS
    out = []
    if "bulk" in parts:
        out += bulk_rows(args)
    if {"put", "range", "native"} & set(parts):
        out += load_rows(args, parts)
    if "failover" in parts:
        out += failover_rows(args)
    if "catchup" in parts:
        out += catchup_rows(args)
    return out


def add_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options of the cluster benchmarks."""
    parser.add_argument("--part", action="append", choices=PARTS, help="cluster benchmark to run")
    parser.add_argument("--tls", choices=("peers", "all"),
                        help="TLS between members, or on h2load's client port as well")
    parser.add_argument("--kills", type=int, default=20, help="leader kills per cluster")
    parser.add_argument("--catchup-bytes", type=int, default=CATCHUP_BYTES)


if __name__ == "__main__":
    common.script(__doc__, rows, add_options)
