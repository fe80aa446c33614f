"""A node whose gateway must keep its memory limit."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from kvnode.base.limits import MIB
from tests.faults.memory import crowd
from tests.faults.memory.storm import metric
from tests.support.servers.node import Node
from tests.support.servers.node_log import Log
from tests.support.servers.process import anonymous_bytes


@contextmanager
def bounded(
    folder: Path, limit: int, stored: int, growth_max: int = 0, frozen: int = 0
) -> Iterator[Node]:
    """Runs a node, and checks that its gateway keeps the limit without evicting anybody.

    It may disconnect as many clients as are `frozen`.
    """
    flags = ("--gateways=1", f"--max-all-clients-bytes={limit}", f"--quota-backend-bytes={8 << 30}")
    node = Node(folder / "data", *flags, env={"KVNODE_TEST_CHECK_SUM": "1"})
    log = Log(node)
    with node, ThreadPoolExecutor(1) as thread:
        crowd.store(node, stored)
        (pid,) = node.gateway_pids()
        sizes = [anonymous_bytes(pid)]  # the resident size would include the database's pages
        is_running = True

        def sample() -> None:
            while is_running:
                sizes.append(anonymous_bytes(pid))
                time.sleep(0.005)

        thread.submit(sample)
        started = time.monotonic()
        try:
            yield node
        finally:
            is_running = False
            growth = max(sizes) - sizes[0]
            print(f"the gateway grew by {growth // MIB} MiB in {time.monotonic() - started:.0f} s")
        assert metric(node.port, "kvnode_clients_ended_total") <= frozen
        assert "reached --max-all-clients-bytes" not in log.path.read_text()
        assert growth <= (growth_max or limit)
