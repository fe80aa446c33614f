"""Measures `kvnode import`: its speed and memory, and how long a publication holds up others.

The import reads random keys from JSONL, and its time includes the start of its process, parsing and
the comparison with the store. The Go feeder has none of these costs. It sends the same keys to the
baseline and to kvnode, in transactions of 100 puts from 50 clients.
"""

from __future__ import annotations

import itertools
import json
import os
import random
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.harness.rows import Options, Row
from bench.harness.servers import SIDES, Side, run_rounds, running
from kvnode.base.limits import PUBLISH_BYTES_MAX, PUBLISH_CHANGES_MAX
from tests.support.servers.etcd import find
from tests.support.servers.node import Node

KEY_BYTES, VALUE_BYTES = 32, 256
LEASE_SECONDS = 2
# A process inherits its parent's peak memory, so a small parent measures the command.
WITH_PEAK_KIB = """import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"""


class Run(NamedTuple):
    """The duration and the peak memory of one import."""

    seconds: float
    megabytes: float


def records(count: int, value_bytes: int, change_every: int = 0) -> Iterator[tuple[bytes, bytes]]:
    """Yields the same random records each time. Every `change_every`-th value is different."""
    rng = random.Random(1)
    for number in range(count):
        text = rng.randbytes((KEY_BYTES + value_bytes + 1) // 2).hex().encode()
        value = text[KEY_BYTES : KEY_BYTES + value_bytes]
        changed = change_every and number % change_every == 0
        yield text[:KEY_BYTES], b"x" + value[1:] if changed else value


def write_jsonl(path: Path, pairs: Iterator[tuple[bytes, bytes]]) -> Path:
    """Writes a source for `kvnode import`, and returns its path."""
    with path.open("wb") as file:
        file.writelines(b'{"key":"%s","value":"%s"}\n' % pair for pair in pairs)
    return path


def run_import(node: Node, path: Path, writes: int, *flags: str) -> Run:
    """Runs `kvnode import` of the node's build, which must write exactly `writes` keys."""
    begun = time.monotonic()
    printed, peak_kib = subprocess.check_output(
        [
            sys.executable,
            "-c",
            WITH_PEAK_KIB,
            node.argv[0],
            "-m",
            "kvnode",
            "import",
            str(path),
            "--endpoints",
            node.address,
            "-w",
            "json",
            "--no-progress",
            *flags,
        ],
        env=node.env,
    ).splitlines()
    seconds, result = time.monotonic() - begun, json.loads(printed)
    assert result["added"] + result["changed"] == writes, result
    return Run(seconds, int(peak_kib) * 1024 / 1e6)


def run_feeder(server: Node, path: str) -> float:
    """Returns the keys per second at which the Go feeder loads a file."""
    flags = f"-endpoints={server.address}", f"-file={path}", "-clients=50", "-batch=100"
    return float(json.loads(subprocess.check_output([str(find("feeder")), *flags]))["keys_per_s"])


def import_rows(options: Options) -> Iterator[Row]:
    """Measures the Go feeder on both stores, a first import, and two repeated ones."""
    folder, keys = options.folder, options.keys
    original = write_jsonl(folder / "original.jsonl", records(keys, VALUE_BYTES))
    edited = write_jsonl(folder / "edited.jsonl", records(keys, VALUE_BYTES, 100))
    edits = len(range(0, keys, 100))
    with (folder / "feed").open("wb") as feed:
        lengths = struct.pack("<II", KEY_BYTES, VALUE_BYTES)
        feed.writelines(lengths + key + value for key, value in records(keys, VALUE_BYTES))
    os.sync()
    fed_baseline, fed_kvnode, first, same, changed = [], [], [], [], []
    for _ in range(options.rounds):
        with running(options, "baseline") as side:
            fed_baseline.append(run_feeder(side.node, feed.name))
        with running(options, "kvnode") as side:
            fed_kvnode.append(run_feeder(side.node, feed.name))
        with running(options, "kvnode") as side:
            first.append(run_import(side.node, original, keys, "--no-atomic"))
            same.append(run_import(side.node, original, 0))
            changed.append(run_import(side.node, edited, edits))

    def speed_row(name: str, baseline: list[float], runs: list[Run]) -> Row:
        return Row(
            name=name,
            unit="keys/s",
            baseline=baseline,
            higher=True,
            kvnode=[keys / run.seconds for run in runs],
        )

    first_rates = [keys / run.seconds for run in first]
    yield Row(f"the Go feeder with {keys:,} keys", "keys/s", fed_baseline, fed_kvnode)
    yield speed_row(f"first import of {keys:,} keys, against the Go feeder", fed_baseline, first)
    yield speed_row("again, 0 keys written, against the first", first_rates, same)
    yield speed_row(f"again, {edits:,} keys written, against the first", first_rates, changed)
    yield Row(
        name="peak memory of the import",
        unit="MB",
        baseline=[],
        higher=False,
        kvnode=[
            max(run.megabytes for run in runs) for runs in zip(first, same, changed, strict=True)
        ],
    )


def table_rows(options: Options) -> Iterator[Row]:
    """Compares first imports of tables with JSONL that has the same keys and values."""
    baseline, *tables = _write_tables(options.folder, options.keys)
    runs: dict[Path, list[Run]] = {path: [] for path in (baseline, *tables)}
    for _, path in itertools.product(range(options.rounds), runs):
        flags = [] if path == baseline else ["--key-template={region}/{sku}"]
        with running(options, "kvnode") as side:
            runs[path].append(run_import(side.node, path, options.keys, "--no-atomic", *flags))
    for path in tables:
        table = f"a {path.suffix[1:].upper()} table of {options.keys:,} rows"
        for measure, field, unit in (
            ("import time", "seconds", "s"),
            ("peak memory", "megabytes", "MB"),
        ):
            yield Row(
                name=f"{measure} for {table}, against JSONL with keys",
                unit=unit,
                baseline=[getattr(run, field) for run in runs[baseline]],
                kvnode=[getattr(run, field) for run in runs[path]],
                higher=False,
            )


def _write_tables(folder: Path, count: int) -> list[Path]:
    """Writes a price list as JSONL with keys, as a CSV table, and as a JSONL table."""
    paths = [folder / name for name in ("keys.jsonl", "table.csv", "table.jsonl")]
    row_format = b'{"region":"%s","sku":"%s","name":"%s","price":"%s","stock":"%s"}'
    with ExitStack() as stack:
        with_keys, csv, jsonl = (stack.enter_context(path.open("wb")) for path in paths)
        csv.write(b"region,sku,name,price,stock\n")
        for number, (sku, name) in enumerate(records(count, value_bytes=20)):
            region = b"eu" if number % 2 else b"us"
            fields = region, sku, name, b"%d.50" % (number % 1000), b"%d" % (number % 70)
            row = row_format % fields
            escaped = row.replace(b'"', b'\\"')
            with_keys.write(b'{"key":"%s/%s","value":"%s"}\n' % (region, sku, escaped))
            csv.write(b",".join(fields) + b"\n")
            jsonl.write(row + b"\n")
    return paths


def puts_beside_publication(options: Options) -> Iterator[Row]:
    """etcd has no publications, so only another build can be the baseline."""
    keys = min(options.keys, PUBLISH_CHANGES_MAX)
    value_bytes = (PUBLISH_BYTES_MAX // PUBLISH_CHANGES_MAX) - KEY_BYTES - len("000/")
    path = write_jsonl(options.folder / "publication.jsonl", records(keys, value_bytes))
    prefixes = (f"{number:03}/" for number in itertools.count())
    with ExitStack() as stack:
        names = SIDES if options.other_build else ["kvnode"]
        sides = [stack.enter_context(running(options, name, 3)) for name in names]
        waits = run_rounds(
            options.rounds, sides, lambda side: _longest_put(side, path, keys, next(prefixes))
        )
    yield Row(
        name=f"longest put during a publication of {keys:,} keys, three members",
        unit="s",
        baseline=waits[0] if options.other_build else [],
        kvnode=waits[-1],
        higher=False,
    )


def _longest_put(side: Side, path: Path, keys: int, prefix: str) -> float:
    """Times another client's puts to the leader. Fails on an election or a lost lease."""
    with (
        ThreadPoolExecutor() as pool,
        side.target.client(side.target.urls[0]) as client,
        client.lease(LEASE_SECONDS) as lease,
    ):
        term = client.status().raft_term
        importing = pool.submit(run_import, side.cluster.leader(), path, keys, f"--prefix={prefix}")
        longest = 0.0
        while not importing.done():
            begun = time.monotonic()
            client.put("bystander", "x", lease=lease)
            longest = max(longest, time.monotonic() - begun)
            time.sleep(0.005)
        importing.result()
        assert client.status().raft_term == term and not lease.lost
    return longest
