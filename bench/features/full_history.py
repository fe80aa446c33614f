"""Measures a node that keeps 256 MiB of history: `python -m bench.features.full_history`.

The store has 10 MiB of live data. Most of the 12 minutes pass while the history gets old enough.
"""

from __future__ import annotations

import random
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from kvnode import Client
from kvnode.state.compactor import SIZE_KEPT_SECONDS
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

MIB = 1 << 20
KEYS = [
    b"/config/team-%02d/service-%04d/settings" % (number % 50, number) for number in range(20_000)
]
REWRITES_THAT_FIT = 21


def rewrite(client: Client, rng: random.Random) -> None:
    """Gives each key a new value of 500 bytes, which compresses to half."""
    for start in range(0, len(KEYS), 1000):
        keys = KEYS[start : start + 1000]
        client.put_batch([(key, rng.randbytes(250).hex()) for key in keys])


def time_command(node: Node, *words: str) -> None:
    begun = time.monotonic()
    subprocess.run(
        [sys.executable, "-m", "kvnode", f"--endpoints={node.address}", *words],
        check=True,
        stdout=subprocess.DEVNULL,
        timeout=600,
    )
    print(f"kvnode {' '.join(words[:2])}: {time.monotonic() - begun:.1f} s", flush=True)


def main() -> None:
    rng = random.Random(0)
    flags = "--auto-compaction-mode=size", "--auto-compaction-retention=256MiB"
    with (
        TemporaryDirectory() as folder,
        Node(Path(folder, "node"), *flags) as node,
        Client(node.endpoint, timeout=60) as client,
    ):
        for _ in range(1 + REWRITES_THAT_FIT):
            rewrite(client, rng)
        archive = Path(folder, "archive")
        time_command(node, "history", "--limit=10", "--prefix=/config/")
        time_command(node, "history", KEYS[0].decode())
        time_command(node, "backup", "--archive", str(archive))
        backup_bytes = sum(path.stat().st_size for path in archive.rglob("*"))
        print(f"The backup has {backup_bytes / MIB:.0f} MiB.", flush=True)

        time.sleep(SIZE_KEPT_SECONDS)
        client.range(KEYS[0], revision=2)  # raises if history within the size was compacted
        full = client.status().db_size_in_use
        rewrite(client, rng)
        rewrite(client, rng)
        wait_until(lambda: client.status().db_size_in_use < full, "a compaction")
        time.sleep(30)
        print(
            f"In use: {full / MIB:.0f} MiB with a full history, and "
            f"{client.status().db_size_in_use / MIB:.0f} MiB after the compaction."
        )


if __name__ == "__main__":
    main()
