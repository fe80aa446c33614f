"""Compares `kvnode import` with a Go program that loads the same keys.

The import reads random keys from JSONL, and its time includes the start of its process, parsing and
the comparison with the store. The Go feeder has none of these costs. It sends the same keys to the
baseline and to kvnode, in transactions of 100 puts from 50 clients.
"""

from __future__ import annotations

import json
import os
import random
import struct
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from bench.harness.rows import Options, Row
from bench.harness.servers import running
from tests.support.servers.etcd import find
from tests.support.servers.node import Node

KEY_BYTES, VALUE_BYTES = 32, 256


def records(count: int) -> Iterator[tuple[bytes, bytes]]:
    """Yields the same random records each time."""
    rng = random.Random(1)
    for _ in range(count):
        text = rng.randbytes((KEY_BYTES + VALUE_BYTES) // 2).hex().encode()
        yield text[:KEY_BYTES], text[KEY_BYTES:]


def run_import(node: Node, path: Path, keys: int) -> float:
    """Returns the keys per second at which `kvnode import` of the node's build loads a file."""
    flags = "--endpoints", node.address, "-w", "json", "--no-progress", "--no-atomic"
    begun = time.monotonic()
    printed = subprocess.check_output(
        [node.argv[0], "-m", "kvnode", "import", str(path), *flags], env=node.env
    )
    seconds = time.monotonic() - begun
    assert json.loads(printed)["added"] == keys, printed
    return keys / seconds


def run_feeder(server: Node, path: str) -> float:
    """Returns the keys per second at which the Go feeder loads a file."""
    flags = f"-endpoints={server.address}", f"-file={path}", "-clients=50", "-batch=100"
    return float(json.loads(subprocess.check_output([str(find("feeder")), *flags]))["keys_per_s"])


def import_rows(options: Options) -> Iterator[Row]:
    """Measures the Go feeder on both stores, and a first import."""
    keys = options.keys
    source, feed = options.folder / "source.jsonl", options.folder / "feed"
    lengths = struct.pack("<II", KEY_BYTES, VALUE_BYTES)
    with source.open("wb") as file:
        file.writelines(b'{"key":"%s","value":"%s"}\n' % pair for pair in records(keys))
    with feed.open("wb") as file:
        file.writelines(lengths + key + value for key, value in records(keys))
    os.sync()
    fed_baseline, fed_kvnode, imported = [], [], []
    for _ in range(options.rounds):
        with running(options, "baseline") as side:
            fed_baseline.append(run_feeder(side.node, str(feed)))
        with running(options, "kvnode") as side:
            fed_kvnode.append(run_feeder(side.node, str(feed)))
        with running(options, "kvnode") as side:
            imported.append(run_import(side.node, source, keys))
    yield Row(f"the Go feeder with {keys:,} keys", "keys/s", fed_baseline, fed_kvnode)
    name = f"first import of {keys:,} keys, against the Go feeder"
    yield Row(name, "keys/s", fed_baseline, imported)
