"""Compares the importer with a minimal script, in the CPU time of the whole client process.

Each row is the median of several runs against one node. The node's own time is left out, because
both sides write the same keys. `--growth` instead compares a source with one of ten times its size.

FRAME_ROWS compare plans with `put_batch`, for a data frame and for files with the same rows.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from typing import NamedTuple

import kvnode
from bench.imports import script, sources
from kvnode.base.limits import PUBLISH_CHANGES_MAX
from tests.support.servers.node import Node

ROWS = {
    "import-json": "json",
    "diff-json": "json",
    "validate-json": "json",
    "import-directory": "directory",
    **{f"import-{name}": name for name in ("yaml", "csv", "toml", "env", "properties")},
}
"""The source of each row. A row's name starts with its command."""
FRAME_ROWS = ("frame", "frame-next-day", "table-parquet", "table-csv")
# A process inherits its parent's peak memory, so its parent must be small.
_LAUNCHER = """
import os, sys
_, status, usage = os.wait4(os.posix_spawn(sys.argv[1], sys.argv[1:], os.environ), 0)
print(status, usage.ru_utime + usage.ru_stime, usage.ru_maxrss)
"""


class Cost(NamedTuple):
    cpu_seconds: float
    peak_mib: float


def run(*arguments: str | Path) -> Cost:
    """Runs Python in a new process. Errors: SystemExit if it fails."""
    command = [sys.executable, "-S", "-c", _LAUNCHER, sys.executable, *arguments]
    *_, last_line = subprocess.check_output(command).splitlines()
    status, cpu_seconds, peak_kib = map(float, last_line.split())
    if status:
        sys.exit(f"This has failed: {' '.join(map(str, arguments))}")
    return Cost(cpu_seconds, peak_kib / 1024)


def median_of(costs: list[Cost]) -> Cost:
    return Cost(*map(median, zip(*costs, strict=True)))


class Trial:
    """One row's source, and the two programs that read it."""

    _numbers = count()

    def __init__(self, row: str, seed: int, parent: Path, endpoint: str, key_count: int) -> None:
        folder = Path(tempfile.mkdtemp(dir=parent))
        self._command = row.partition("-")[0]
        self._format = "yaml" if ROWS[row] == "directory" else ROWS[row]
        self._source = sources.write(ROWS[row], sources.generate(key_count, seed), folder)
        self._schema = folder / "schema.json"
        self._schema.write_text(json.dumps(sources.SCHEMA))
        self._key_count = key_count
        self._endpoint = endpoint

    def run_script(self) -> Cost:
        if self._command == "validate":
            return run(script.__file__, "schema", self._source, self._schema)
        prefix = self._new_prefix()
        cost = run(script.__file__, self._format, self._source, self._endpoint, prefix)
        self._check(prefix)
        return cost

    def run_kvnode(self) -> Cost:
        if self._command == "validate":
            return run("-m", "kvnode", "validate", self._source, "--schema", self._schema)
        prefix = self._new_prefix()
        flags = [f"--endpoints={self._endpoint}", f"--prefix={prefix}"]
        if self._format == "csv":
            flags.append("--key-template={id}")
        if self._key_count > PUBLISH_CHANGES_MAX:
            flags.append("--no-atomic")
        cost = run("-m", "kvnode", "import", self._source, *flags)
        if self._command == "diff":  # it fails unless it finds no difference
            cost = run("-m", "kvnode", "diff", self._source, *flags)
        self._check(prefix)
        return cost

    def _new_prefix(self) -> str:
        return f"/run{next(self._numbers)}/"

    def _check(self, prefix: str) -> None:
        with kvnode.connect(self._endpoint, timeout=60) as client:
            written = client.range(prefix, prefix=True, count_only=True).count
        if written != self._key_count:
            sys.exit(f"{self._source.name} gave {written:,} keys instead of {self._key_count:,}.")


class FrameTrial:
    """A data frame, and the ways to load it. See `frames`."""

    _numbers = count()

    def __init__(self, row: str, seed: int, parent: Path, endpoint: str, key_count: int) -> None:
        self._row = row
        self._endpoint = endpoint
        self._arguments = str(key_count), str(seed), endpoint
        self._path = Path(tempfile.mkdtemp(dir=parent), row.replace("-", "."))
        if row.startswith("table-"):
            self._run_way("save", str(self._path))

    def run_script(self) -> Cost:
        return self._run_way("put_batch", self._new_prefix())

    def run_kvnode(self) -> Cost:
        prefix = self._new_prefix()
        if self._row.startswith("table-"):
            flags = [f"--endpoints={self._endpoint}", f"--prefix={prefix}", "--key-template={sku}"]
            return run("-m", "kvnode", "import", self._path, *flags, "--prune", "--no-atomic")
        cost = self._run_way("plan", prefix)
        return self._run_way("next-day", prefix) if self._row == "frame-next-day" else cost

    def _new_prefix(self) -> str:
        return f"/frame{next(self._numbers)}/"

    def _run_way(self, way: str, target: str) -> Cost:
        command = [sys.executable, "-m", "bench.imports.frames", way, *self._arguments, target]
        return Cost(*map(float, subprocess.check_output(command).split()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    rows = [*ROWS, *FRAME_ROWS]
    parser.add_argument("rows", nargs="*", default=rows, help=", ".join(rows))
    parser.add_argument("--keys", type=int, help="a multiple of 200; 100000, or 1000000 in a frame")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--growth", action="store_true", help="compare with a tenth of the keys")
    options = parser.parse_args()
    if unknown := set(options.rows) - set(rows):
        parser.error(f"no such row: {', '.join(sorted(unknown))}")
    baseline = "a tenth" if options.growth else "script"
    print(f"{'':18}{baseline:>18}{'kvnode':>18}{'time':>8}{'memory':>8}")
    for row in options.rows:
        with tempfile.TemporaryDirectory() as folder:
            node = Node(Path(folder, "data"))
            with node:
                kind = FrameTrial if row in FRAME_ROWS else Trial
                key_count = options.keys or (1_000_000 if row in FRAME_ROWS else 100_000)
                sized = partial(kind, row, options.seed, Path(folder), node.endpoint)
                trial = sized(key_count)
                run_baseline = trial.run_script
                if options.growth:
                    run_baseline = sized(key_count // 10).run_kvnode
                pairs = [(run_baseline(), trial.run_kvnode()) for _ in range(options.runs)]
        base, ours = (median_of([*costs]) for costs in zip(*pairs, strict=True))
        print(
            f"{row:18}",
            *(f"{cost.cpu_seconds:7.2f} s{cost.peak_mib:5.0f} MiB" for cost in (base, ours)),
            f"{ours.cpu_seconds / base.cpu_seconds:8.2f}{ours.peak_mib / base.peak_mib:8.2f}",
            sep="",
            flush=True,
        )


if __name__ == "__main__":
    main()
