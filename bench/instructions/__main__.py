"""Counts the instructions that requests cost three members with mutual TLS, in two builds.

make bench-instructions                                     the working tree against HEAD
make bench-instructions ARGS="--against main~5 --build main"
make bench-instructions ARGS="put read --functions 20"

It needs x86-64, and valgrind 3.19 or newer with its headers. Both builds need the same Python and
compiler. The members run under callgrind, one thread at a time, on a virtual clock. Totals are
therefore reproducible within about 0.6%, even on a busy machine, but one process can vary by 5%.
They also depend on the list of workloads, which decides when each timer fires. For a whole profile
of the leader, run `callgrind_annotate build/bench/instructions/after/put.n0.gateway`.

The run fails if a workload takes over 2% more instructions.
The counts include no work of the kernel, no flush and no large database.
"""

from __future__ import annotations

import argparse
import signal
import sys

from bench.harness import other_build
from bench.harness.conditions import describe_run
from bench.harness.rows import ROOT
from bench.instructions import trial
from bench.instructions.counts import RATIO_MAX, is_regression, table
from bench.instructions.workloads import WORKLOADS

PROFILES = ROOT / "build" / "bench" / "instructions"


def main() -> int:
    """Prints tables in Markdown. Returns 1 after a regression."""
    parser = argparse.ArgumentParser(
        "bench.instructions",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("workloads", nargs="*", help=", ".join(WORKLOADS))
    add("--against", metavar="COMMIT|FOLDER", default="HEAD", help="the build before the change")
    add("--build", metavar="COMMIT|FOLDER", default=str(ROOT), help="the build after it")
    add("--functions", metavar="N", type=int, default=0, help="list the N that changed most")
    args = parser.parse_intermixed_args()
    if unknown := set(args.workloads) - set(WORKLOADS):
        parser.error(f"{', '.join(unknown)}: the workloads are {', '.join(WORKLOADS)}")
    if reason := trial.missing():
        parser.error(f"this benchmark {reason}")
    names = args.workloads or list(WORKLOADS)
    old, new = other_build.checkout(args.against), other_build.checkout(args.build)
    print(describe_run(old, new), flush=True)
    before = trial.count(old, names, PROFILES / "before")
    after = trial.count(new, names, PROFILES / "after")
    for name in names:
        print(f"\n## {name}: {WORKLOADS[name].unit}\n")
        print(*table(before[name], after[name], args.functions), sep="\n")
    print(f"\nThe profiles for callgrind_annotate are in {PROFILES.relative_to(ROOT)}.")
    slower = [name for name in names if is_regression(before[name], after[name])]
    print(f"Workloads with over {RATIO_MAX - 1:.0%} more instructions:", *slower or ["none"])
    return int(bool(slower))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # also stops the members
    sys.exit(main())
