"""Compares kvnode with etcd and NATS. Each row is printed and saved as soon as it is measured.

make bench                                        the README's clusters, and NATS
make bench-large                                  the others
make bench ARGS="quiet idle --seconds 5"          some groups, in short measurements
make bench ARGS="--against HEAD~3"                compares two builds of kvnode
make bench-publish                                puts the full-size rows into the documents

The groups `zones`, `regions`, `locks` and `cores` need root. Without it, a run that names no groups
leaves them out.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.groups import BUILDS, GROUPS, LARGE, USUAL, Group
from bench.harness import network, other_build
from bench.harness.conditions import describe_run
from bench.harness.rows import FULL_KEYS, HEAD, ROOT, Options, results_path, save_rows
from bench.harness.servers import stop_filled
from tests.support.servers import etcd


def measure(groups: Mapping[str, Group], options: Options, results: Path) -> list[str]:
    """Runs all measurements, also after one has failed. Returns the groups with a failure."""
    conditions = (
        f"{describe_run(options.other_build, options.own_build)}, "
        f"`--keys {options.keys} --seconds {options.seconds:g} --rounds {options.rounds}"
        f"{''.join(f' --node-flag={flag}' for flag in options.node_flags)}`"
    )
    print(conditions)
    failed = []
    for name, group in groups.items():
        if not group.continues:
            stop_filled()
        print(f"\n## {group.title} ({name}, {time.strftime('%H:%M:%S')})\n\n{HEAD}", flush=True)
        for measurement in group.measurements:
            options.folder.mkdir()
            try:
                for row in measurement(options):
                    row.group, row.conditions = name, conditions
                    print(row.markdown(), flush=True)
                    save_rows(results, [row])
                    if row.misses_limit:
                        failed.append(name)
            except Exception:
                traceback.print_exc()
                failed.append(name)
                stop_filled()  # a server may be down
            shutil.rmtree(options.folder)
    return failed


def run(names: Sequence[str], args: argparse.Namespace, other: Path | None, parent: Path) -> int:
    """Measures the groups, with their data below `parent`. Returns the exit status."""
    results = results_path(args.keys, "builds" if other else "etcd")
    with TemporaryDirectory(dir=parent) as folder:
        options = Options(
            args.keys,
            args.seconds,
            args.rounds,
            Path(folder, "files"),
            tuple(args.node_flag),
            other,
        )
        try:
            failed = measure({name: GROUPS[name] for name in names}, options, results)
        finally:
            stop_filled()
    print(f"\nThe rows are saved in {results.relative_to(ROOT)}.", flush=True)
    if failed:
        print("Rows are missing, or miss their goal, in:", *dict.fromkeys(failed), file=sys.stderr)
    return int(bool(failed))


def main() -> int:
    parser = argparse.ArgumentParser(
        "bench", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("groups", nargs="*", help=", ".join(GROUPS))
    parser.add_argument("--large", action="store_true", help="run the other groups by default")
    parser.add_argument("--keys", type=int, default=FULL_KEYS)
    parser.add_argument("--seconds", type=float, default=10.0, help="the length of a measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--dir", type=Path, default=ROOT / "build", help="for the servers' data")
    parser.add_argument("--node-flag", action="append", default=[], help="for kvnode serve")
    parser.add_argument(
        "--against",
        metavar="COMMIT|FOLDER",
        help="the baseline is this build or unpacked tarball of kvnode, instead of etcd",
    )
    args = parser.parse_intermixed_args()
    if unknown := set(args.groups) - set(GROUPS):
        parser.error(f"{', '.join(unknown)}: the groups are {', '.join(GROUPS)}")
    names = args.groups or (LARGE if args.large else BUILDS if args.against else USUAL)
    distant = [name for name in names if GROUPS[name].emulates_network]
    local = [name for name in names if name not in distant]
    other = other_build.checkout(args.against) if args.against else None
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # also stops the servers
    if network.is_isolated():  # this is the copy that `run_isolated` starts below
        network.isolate()
        return run(distant, args, other, network.MEMORY_FOLDER)

    for name in names:
        if reason := GROUPS[name].missing():
            if args.groups:
                parser.error(f"{name}: {reason}")
            print(f"This run leaves out {name}: {reason}.")
            (distant if name in distant else local).remove(name)
    # Building these may need the real network.
    if distant and not all(map(etcd.find, ("etcd", "caller"))):
        parser.error(etcd.why_missing())
    local_status = run(local, args, other, args.dir) if local else 0
    distant_status = network.run_isolated() if distant else 0
    return local_status or distant_status


if __name__ == "__main__":
    sys.exit(main())
