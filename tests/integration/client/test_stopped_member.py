"""Locks survive when one of three members stops without closing its connections."""

import os
import signal
from contextlib import ExitStack
from itertools import permutations
from pathlib import Path

import pytest

from kvnode import Client
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.process import descendants, send_signal

TTL = 6
"""Too short for pings to notice the stopped member."""


@pytest.mark.slow(seconds=40)
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_no_lock_is_lost(role: str, tmp_path: Path) -> None:
    lost: list[bytes] = []
    with serving(Cluster(tmp_path)) as cluster, ExitStack() as stack:
        stopped = cluster.leader() if role == "leader" else cluster.followers()[0]
        held = []
        for order in permutations(cluster.nodes):
            for urls in (
                [f"http://{member.address}" for member in order],
                [member.endpoint for member in order],
            ):
                client = stack.enter_context(Client(urls, timeout=60))
                lock = client.lock(str(urls), ttl=TTL, on_lost=lambda lock: lost.append(lock.name))
                held.append((client, stack.enter_context(lock)))
        # The end of a lease that nobody renews shows that the locks have outlived their TTL.
        client.put("timer", lease=client.grant(TTL + 5).id)
        timer = client.watch("timer")
        for pid in {stopped.pid, *descendants(stopped.pid)}:
            send_signal(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGCONT)
        assert next(timer).type == "DELETE"
        assert not lost
        for client, lock in held:
            client.put("guarded", guard=lock)
