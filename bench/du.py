"""Measures `kvnode du` on a node: `python -m bench.du`. A million keys may take at most 10 s.

Keys are written in random order, and a tenth of them twice. The times include the command's start.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Sequence
from itertools import chain, islice
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.pipelines import VALUE_BYTES, WITH_PEAK_KIB, records
from kvnode import Client
from kvnode.client.snapshot_download import save
from tests.support.node import Node

SECONDS_PER_MILLION = 10


def measure(name: str, keys: int, *flags: str) -> bool:
    """Prints a row. Returns whether the command was too slow."""
    begun = time.monotonic()
    printed, peak_kib = subprocess.check_output(
        [
            sys.executable,
            "-c",
            WITH_PEAK_KIB,
            sys.executable,
            "-m",
            "kvnode",
            "du",
            "-w",
            "json",
            "--no-progress",
            *flags,
        ]
    ).splitlines()
    seconds, found = time.monotonic() - begun, json.loads(printed)
    assert found["total"]["keys"] == keys, found["total"]
    missed = seconds > SECONDS_PER_MILLION * max(1, keys / 1e6)
    print(
        f"| {name} | {found['folder_count']:,} | {seconds:.1f} | {int(peak_kib) / 1024:.0f} | "
        f"{'**missed**' if missed else ''} |",
        flush=True,
    )
    return missed


def main(argv: Sequence[str] | None = None) -> int:
    """Prints a table in Markdown. Returns 1 if a case is too slow."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    keys = parser.parse_args(argv).keys
    pairs = (
        (b"/%s/%s/%s/k" % (key[:1], key[1:3], key[3:]), value)
        for key, value in chain(records(keys, VALUE_BYTES), records(keys // 10, VALUE_BYTES))
    )
    print(f"| {keys:,} keys | folders | s | peak MiB | |\n|---|---|---|---|---|")
    with (
        TemporaryDirectory() as folder,
        Node(Path(folder, "node")) as node,
        Client(node.endpoint, timeout=60) as client,
    ):
        while batch := list(islice(pairs, 5000)):
            revision = client.put_batch(batch).revision
        grpc, snapshot = f"--endpoints={node.address}", Path(folder, "snapshot.db")
        save(client.snapshot(), snapshot)
        missed = [
            measure("with all history", keys, grpc),
            measure("over ZeroMQ", keys, f"--endpoints={node.endpoint}"),
            measure("from a snapshot", keys, f"--snapshot={snapshot}"),
        ]
        client.compact(revision, physical=True)
        missed += [
            measure("compacted", keys, grpc),
            measure("compacted, a folder for each key", keys, grpc, "--depth=3"),
        ]
    return int(any(missed))


if __name__ == "__main__":
    sys.exit(main())
