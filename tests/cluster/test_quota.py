"""A member that has fallen behind doesn't judge the quota by the state that it last saw."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.base.limits import MIB
from tests.support.servers.cluster import Cluster, serving
from tests.support.waiting import wait_until

QUOTA_MIB = 32
CLIENTS = 8


def write(client: Client, mebibytes: int) -> int:
    """Puts this much under "data/", and returns the last revision."""
    results = [client.put(f"data/{n}", bytes(MIB // 4)) for n in range(4 * mebibytes)]
    return results[-1].header.revision


def test_a_follower_accepts_puts_after_a_pause(tmp_path: Path) -> None:
    flag = f"--quota-backend-bytes={QUOTA_MIB * MIB}"
    with serving(Cluster(tmp_path, 3, flag)) as cluster, ExitStack() as stack:
        follower = cluster.followers()[0]
        leader = stack.enter_context(Client(cluster.leader().endpoint, timeout=60))
        late = [stack.enter_context(Client(follower.endpoint, timeout=60)) for _ in range(CLIENTS)]
        leader.compact(write(leader, QUOTA_MIB * 3 // 4))
        for client in late:
            client.put("late", "before")
        cluster.settle()

        follower.signal_processes(signal.SIGSTOP, "applier")
        with ThreadPoolExecutor(CLIENTS) as threads:
            try:
                leader.compact(leader.delete("data/", prefix=True).header.revision, physical=True)
                wait_until(lambda: leader.status().db_size_in_use < 4 * MIB, "the space is free")
                before = write(leader, QUOTA_MIB // 2)
                index = leader.status().raft_index
                puts = [threads.submit(client.put, "late", "after") for client in late]
                wait_until(lambda: leader.status().raft_index > index, "a put is in the Raft log")
            finally:
                follower.signal_processes(signal.SIGCONT, "applier")
            assert all(put.result().header.revision > before for put in puts)

        with pytest.raises(RequestError) as refusal:
            write(late[0], QUOTA_MIB)
        assert refusal.value.code == Code.NO_SPACE
