"""Measures `kvnode lease purge` on three members, and what another client's puts feel of it.

Run `python -m bench.features.lease_purge`. It fails if a lease is left.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import kvnode
from tests.support.servers.cluster import Cluster
from tests.support.servers.node import CLI

LEASES = 30_000
GRANTS_AT_ONCE = 500


async def measure(url: str) -> int:
    """Prints the figures, and returns the number of leases that are left."""
    async with kvnode.AsyncClient(url, 60) as client:
        for _ in range(LEASES // GRANTS_AT_ONCE):
            await asyncio.gather(*(client.grant(3600) for _ in range(GRANTS_AT_ONCE)))
        started = time.monotonic()
        slowest = 0.0
        command = [*CLI, "lease", "purge", "address", "127.0.0.1", f"--endpoints={url}"]
        with subprocess.Popen(command) as purge:
            while purge.poll() is None:
                before = time.monotonic()
                await client.put("bystander", "v")
                slowest = max(slowest, time.monotonic() - before)
                await asyncio.sleep(0.01)
        print(f"{time.monotonic() - started:.1f} s; the slowest put took {slowest * 1000:.0f} ms")
        return len((await client.leases()).leases)


def main() -> int:
    with TemporaryDirectory() as folder:
        cluster = Cluster(Path(folder), 3)
        try:
            cluster.start()
            return 1 if asyncio.run(measure(f"http://{cluster.leader().address}")) else 0
        finally:
            cluster.kill()


if __name__ == "__main__":
    sys.exit(main())
