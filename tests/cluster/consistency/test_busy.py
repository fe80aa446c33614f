"""Real clusters keep their leader while they are busy, and work with the timings in common use."""

import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path

import pytest

from kvnode.client.client import Client
from tests.support.clients.commands import in_background
from tests.support.clients.watch_stream import WatchStream, dial
from tests.support.config import TIMINGS
from tests.support.servers.cluster import Cluster, serving
from tests.support.waiting import SECONDS_MAX, wait_until


@contextmanager
def undisturbed(cluster: Cluster) -> Iterator[None]:
    """Checks that the block causes no election, and ends no watch that requires a leader."""
    leader = cluster.leader()
    term = cluster.status(leader).raftTerm
    with ExitStack() as stack, Client(leader.endpoint, timeout=SECONDS_MAX) as client:
        watches = []
        for node in cluster.nodes:
            watch = WatchStream(stack.enter_context(dial(node.address)), ("hasleader", "true"))
            watches.append(stack.enter_context(closing(watch)))
            watch.create(key=b"watched")
            assert watch.get(SECONDS_MAX).created
        yield
        client.put("watched", "v")
        assert all(watch.get(SECONDS_MAX).events for watch in watches)
    assert cluster.status(leader).raftTerm == term


@pytest.mark.slow(seconds=30)
@pytest.mark.parametrize("name", TIMINGS)
def test_a_lease_expires_and_a_frozen_applier_is_replaced(tmp_path: Path, name: str) -> None:
    heartbeat, election = TIMINGS[name]
    flags = f"--heartbeat-interval={heartbeat}", f"--election-timeout={election}"
    with serving(Cluster(tmp_path, 3, *flags)) as cluster:
        follower = cluster.followers()[0]
        # On a busy machine, a short timeout causes elections.
        with (
            undisturbed(cluster) if election >= 1000 else nullcontext(),
            Client(follower.endpoint, timeout=SECONDS_MAX) as client,
        ):
            begun, lease = time.monotonic(), client.grant(2)
            client.put("lock", "v", lease=lease.id)
            wait_until(lambda: client.get("lock") is None, "the expiry", pause=0.05)
            lived = time.monotonic() - begun
            assert lived >= lease.ttl
        leader, follower = cluster.leader(), cluster.followers()[0]
        old, begun = cluster.status(leader).header.member_id, time.monotonic()
        leader.signal_processes(signal.SIGSTOP, "applier")
        with Client(follower.endpoint, timeout=SECONDS_MAX) as client:
            client.put("k", "v")
        wait_until(lambda: cluster.status(follower).leader not in (0, old), "a leader", pause=0.05)
        print(
            f"\n{name}: a lease of {lease.ttl} s lived for {lived:.1f} s, "
            f"and the leader was replaced after {time.monotonic() - begun:.1f} s"
        )
        leader.signal_processes(signal.SIGCONT, "applier")


@pytest.mark.slow(seconds=30)
def test_elections_under_full_load_on_four_gateways(tmp_path: Path) -> None:
    """The load causes no election, and does not prevent one when the leader dies."""

    def wait_for_puts(count: int) -> None:
        goal = client.put("k", "").revision + count
        wait_until(lambda: client.put("k", "").revision > goal, "the load goes on", pause=0.2)

    with serving(Cluster(tmp_path, 3, "--gateways=4")) as cluster:
        leader = cluster.leader()
        urls = ",".join(f"http://{node.address}" for node in cluster.nodes)
        load = in_background(urls, "bench put --clients=1000 --conns=24 --duration=10m")
        with ExitStack() as stack:
            client = stack.enter_context(Client(cluster.endpoints, timeout=SECONDS_MAX))
            stack.callback(load.kill)
            with undisturbed(cluster):
                load.begin()
                wait_for_puts(40_000)
            leader.kill()
            wait_for_puts(10_000)
        leader.start()
        cluster.settle()


@pytest.mark.slow(seconds=90)
def test_deleting_a_million_keys_disturbs_nobody(tmp_path: Path) -> None:
    with (
        serving(Cluster(tmp_path, 3)) as cluster,
        Client(cluster.leader().endpoint, timeout=SECONDS_MAX) as client,
    ):
        for part in range(50):
            client.put_batch((b"/registry/pods/%02d/%022d" % (part, n), b"v") for n in range(20000))
        with undisturbed(cluster):
            begun = time.monotonic()
            assert client.delete("/registry/", prefix=True).deleted == 1_000_000
            print(f"\nthe delete took {time.monotonic() - begun:.1f} s")
        # A watch that has yet to read past the delete would end when its records are freed.
        with undisturbed(cluster):
            client.compact(client.put("k", "v").revision, physical=True)
            client.defragment()
