"""Tests a cluster under load with full and one-way partitions, packet loss and slow links.

pytest does not collect this file. test_networks runs each test in its own network namespace
(tests/support/faults/netns). Clients can reach every member unless a test hides one.
"""

import contextlib
import os
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest

from kvnode.base.errors import KvnodeError
from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.consensus.catch_up.snapshot_transfer import SILENCE_SECONDS
from tests.cluster.consistency.stale_reads import Reader
from tests.cluster.membership.joining import STEP, joining, learner, next_chunk, throttled_cluster
from tests.cluster.nemesis import LONG_SECONDS, Trial, trial
from tests.support.faults.netns import Net, shared_net
from tests.support.servers.authority import Authority
from tests.support.servers.catch_up import received
from tests.support.servers.cluster import Cluster
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

FLAGS = ("--flush-interval", "200ms")
ROUNDS = 15


@pytest.fixture(scope="module")
def net() -> Net:
    return shared_net()


def three(net: Net, path: Path) -> Callable[[], Cluster]:
    return lambda: Cluster(path, 3, *FLAGS, hosts=net.hosts[:3])


def number(made: Trial, node: Node) -> int:
    return made.cluster.nodes.index(node)


def leads(made: Trial, among: list[int]) -> bool:
    return made.leads([made.cluster.nodes[at] for at in among])


def test_full_partitions(net: Net, tmp_path: Path) -> None:
    run_partitions("full partitions, 3", net, three(net, tmp_path))


def test_full_partitions_with_tls(net: Net, tmp_path: Path) -> None:
    hosts = net.hosts[:3]
    ca = Authority(tmp_path)
    flags = ca.peer_flags(ca.member(hosts=[address for address, _ in hosts]))
    run_partitions(
        "full partitions, 3, TLS",
        net,
        lambda: Cluster(tmp_path, 3, *FLAGS, *flags, hosts=hosts, scheme="https"),
    )


def run_partitions(name: str, net: Net, make: Callable[[], Cluster]) -> None:
    """Isolates the leader, then each follower, and finally the leader from its clients too."""
    with trial(name, make, pinned=True) as made:
        for turn in range(4):
            leader = number(made, made.cluster.leader())
            alone = leader if turn in (0, 3) else (leader + turn) % 3
            rest = [m for m in range(3) if m != alone]
            net.partition([alone], rest)
            if turn == 3:
                net.hide(alone)
            wait_until(lambda: leads(made, rest), "a leader on the larger side")  # noqa: B023
            made.hold()
            made.wait_ops()
            net.restore()
            made.wait_ops()
        made.faults += net.faults


def test_one_way_partitions(net: Net, tmp_path: Path) -> None:
    """Cuts each direction between the leader and one follower, and then all followers."""
    with trial("one-way partitions, 3", three(net, tmp_path), pinned=True) as made:
        before = net.faults
        for towards in (True, False):
            for many in (False, True):
                leader = number(made, made.cluster.leader())
                others = [m for m in range(3) if m != leader]
                for other in others if many else others[:1]:
                    net.cut(*((leader, other) if towards else (other, leader)))
                made.hold(4)
                made.wait_ops()
                net.restore()
                made.wait_ops()
        made.faults += net.faults - before


def test_five_members_are_partitioned(net: Net, tmp_path: Path) -> None:
    def five() -> Cluster:
        return Cluster(tmp_path, 5, *FLAGS, hosts=net.hosts)

    with trial("two of five cut off", five, pinned=True) as made:
        before = net.faults
        for _ in range(2):
            leader = number(made, made.cluster.leader())
            few = [leader, (leader + 1) % 5]
            many = [m for m in range(5) if m not in few]
            net.partition(few, many)
            wait_until(lambda: leads(made, many), "a leader on the larger side")  # noqa: B023
            made.hold()
            made.wait_ops()
            net.restore()
            made.wait_ops()
        made.faults += net.faults - before


def test_a_third_of_all_packets_is_lost(net: Net, tmp_path: Path) -> None:
    with trial("30 % loss", three(net, tmp_path), pinned=True) as made:
        before = net.faults
        net.lose(0.3)
        until = time.monotonic() + 12
        while time.monotonic() < until:
            made.wait_ops(20)
        net.restore()
        made.wait_ops()
        made.faults += net.faults - before


def test_a_slow_follower(net: Net, tmp_path: Path) -> None:
    """The follower's link is slower than the write rate. The other members do not wait for it."""
    with trial("a slow follower", three(net, tmp_path), pinned=True) as made:
        before = net.faults
        slow = next(m for m in range(3) if made.cluster.nodes[m] is not made.cluster.leader())
        net.slow(slow, 15)
        made.hold(8)
        made.wait_ops(300)
        net.restore()
        made.wait_ops()
        made.faults += net.faults - before


def test_an_isolated_leader_serves_no_stale_reads(net: Net, tmp_path: Path) -> None:
    """It can't learn of its successor. In some rounds it is also suspended."""
    with trial("reads from an isolated leader", three(net, tmp_path), pinned=True) as made:
        before = net.faults
        for role in (None, "", "consensus", None, "consensus"):
            leader = made.cluster.leader()
            reader = Reader(made, leader)
            alone = number(made, leader)
            rest = [m for m in range(3) if m != alone]
            with contextlib.ExitStack() as asleep:
                net.partition([alone], rest)
                if role is not None:
                    asleep.enter_context(made.stopped(leader, role))
                wait_until(lambda: leads(made, rest), "another leader")  # noqa: B023
                made.wait_ops(60)
                reader.ask()
            made.hold(1)  # resumed, but still isolated
            reader.ask()
            made.wait_ops(20)
            net.restore()
            reader.close()
            made.wait_ops(60)
        made.faults += net.faults - before


def test_learner_is_cut_off_during_a_snapshot_transfer(net: Net, tmp_path: Path) -> None:
    """It is cut off from all members until the transfer times out, then only from the leader."""
    made = throttled_cluster(tmp_path, net.hosts[:4])
    with joining(made) as (late, ident):
        wait_until(next_chunk(late), "a chunk")
        net.partition([3], [0, 1, 2])
        before = received(late)
        deadline = time.monotonic() + SILENCE_SECONDS + 2
        wait_until(lambda: time.monotonic() > deadline, "the transfer timeout")
        assert received(late) - before < STEP and learner(made.leader(), ident)
        net.restore()
        wait_until(next_chunk(late), "a chunk")
        net.partition([3], [made.nodes.index(made.leader())])
        deadline = time.monotonic() + LONG_SECONDS
        wait_until(lambda: time.monotonic() > deadline, "the end of the partition")
        assert learner(made.leader(), ident)
        net.restore()


def test_leader_without_a_quorum_returns_errors(net: Net, tmp_path: Path) -> None:
    """Linearizable reads and writes fail instead of hanging."""
    with trial("cut off", three(net, tmp_path), pinned=True) as made:
        leader = made.cluster.leader()
        client = Client(leader.endpoint, timeout=4)
        client.get(b"r/0")
        alone = number(made, leader)
        others = [m for m in range(3) if m != alone]
        net.partition([alone], others)
        made.faults += 4
        wait_until(lambda: leads(made, others), "a leader on the larger side")
        made.wait_ops()
        with grpc.insecure_channel(leader.address) as channel:
            ask = channel.unary_unary("/etcdserverpb.KV/Range")
            local_read = rpcpb.RangeRequest(key=b"r/0", serializable=True).SerializeToString()
            ask(local_read, timeout=2)
            for _ in range(2):
                with pytest.raises(grpc.RpcError) as caught:
                    ask(rpcpb.RangeRequest(key=b"r/0").SerializeToString(), timeout=20)
                assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
                ask(local_read, timeout=2)
        # One client connected before the partition, and the other connects now.
        with client, Client(leader.endpoint, timeout=4) as late:
            for reader in (client, late):
                reader.get(b"r/0", serializable=True)
                with pytest.raises(KvnodeError):
                    reader.get(b"r/0")
                reader.get(b"r/0", serializable=True)
                # This write fails even if it is applied, so it cannot affect the history.
                with pytest.raises(KvnodeError):
                    reader.put(b"r/0", b"v", lease=1 << 40)
        net.restore()
        made.wait_ops()


def test_a_long_nemesis(net: Net, tmp_path: Path) -> None:
    """Five members suffer two faults at a time, chosen by KVNODE_SEED, and may lose quorum."""
    seed = int(os.environ.get("KVNODE_SEED", "1"))
    rng = random.Random(seed)
    print(f"\nseed {seed}")

    def five() -> Cluster:
        return Cluster(tmp_path, 5, *FLAGS, hosts=net.hosts)

    with trial(f"long nemesis, seed {seed}", five, pinned=True, timeout=20) as made:
        before = net.faults
        for _ in range(ROUNDS):
            names = [rng.choice(sorted(ACTIONS)) for _ in range(2)]
            with contextlib.ExitStack() as stack:
                for name in names:
                    stack.enter_context(ACTIONS[name](made, net, rng))
                made.hold(rng.uniform(0.2, 3))
            made.wait_ops(40)
        made.faults += net.faults - before


@contextlib.contextmanager
def cut(made: Trial, net: Net, rng: random.Random) -> Iterator[None]:
    first, other = rng.sample(range(5), 2)
    net.cut(first, other)
    yield
    net.restore()


@contextlib.contextmanager
def parted(made: Trial, net: Net, rng: random.Random) -> Iterator[None]:
    order = rng.sample(range(5), 5)
    few = rng.choice((1, 2))
    net.partition(order[:few], order[few:])
    yield
    net.restore()


@contextlib.contextmanager
def lossy(made: Trial, net: Net, rng: random.Random) -> Iterator[None]:
    net.lose(rng.choice((0.05, 0.3)))
    yield
    net.restore()


@contextlib.contextmanager
def killed(made: Trial, net: Net, rng: random.Random) -> Iterator[None]:
    """Keeps a random member down during the block. Does nothing if it is already down."""
    node = rng.choice(made.cluster.nodes)
    if node._process is None:
        yield
        return
    made.faults += 1
    node.kill()
    yield
    net.restore()  # the member needs a quorum to become ready
    node.start()


@contextlib.contextmanager
def process_killed(made: Trial, net: Net, rng: random.Random) -> Iterator[None]:
    node = rng.choice(made.cluster.nodes)
    role = rng.choice(("gateway", "consensus", "applier"))
    if node._process is not None:
        with contextlib.suppress(StopIteration, ProcessLookupError):  # it may be restarting
            made.kill_process(node, role)
    yield


@contextlib.contextmanager
def stalled(made: Trial, net: Net, rng: random.Random) -> Iterator[None]:
    node = rng.choice([n for n in made.cluster.nodes if n._process is not None])
    with made.stopped(node, rng.choice(("", "consensus", "applier", "gateway"))):
        yield


ACTIONS = {
    "cut": cut,
    "parted": parted,
    "lossy": lossy,
    "killed": killed,
    "process_killed": process_killed,
    "stalled": stalled,
}
