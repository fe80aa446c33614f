"""Looks for unknown bugs with inputs that no run has tried: `make explore`.

One seed decides all that is random: the fuzzer's cases, the simulator's seeds, the examples of
hypothesis, the inputs of the searches, the number of gateways, and which other slow tests run. Each
stage prints the command that repeats its failure.
"""

from __future__ import annotations

import argparse
import os
import random
import shlex
import subprocess
import sys
import time

FUZZER_SHARE = SIMULATOR_SHARE = 0.12  # of the time; the slow tests get what is left
# These slow tests search with the seed, so every run begins with them. They add to its time.
SEARCHES = (
    "tests/unit/core/shared/test_pauses.py",
    "tests/differential/test_large_store.py",
    "tests/faults/memory/test_crowds.py::test_search",
    "tests/cluster/recovery/test_corrupt_member.py::test_search_with_events",
)


def main() -> int:
    """Runs all stages, also after one has failed. Returns the exit status."""
    parser = argparse.ArgumentParser("make explore", description=__doc__)
    parser.add_argument("--seconds", type=float, default=900)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    options = parser.parse_args()
    seed, seconds = options.seed, options.seconds
    cores = len(os.sched_getaffinity(0))
    gateways = 1 + seed % 4
    failed = []

    def stage(name: str, command: str) -> None:
        print(f"\n== {name}, seed {seed}, KVNODE_TEST_GATEWAYS={gateways}", flush=True)
        done = subprocess.run(
            [sys.executable, "-m", *shlex.split(command)],
            env=os.environ | {"KVNODE_SEED": str(seed), "KVNODE_TEST_GATEWAYS": str(gateways)},
        )
        if done.returncode != 0:
            failed.append(name)

    stage("searches", f"pytest -p tools.again -m slow -n {cores + 1} {' '.join(SEARCHES)}")
    deadline = time.monotonic() + seconds
    stage("fuzzer", f"tests.fuzz.cluster --seed {seed} --seconds {FUZZER_SHARE * seconds}")
    stage(
        "simulator",
        f"tests.sim --first {seed} --seconds {SIMULATOR_SHARE * seconds} --jobs {cores}",
    )
    stage("hypothesis", "pytest -p tools.again -m 'hypothesis and not slow'")
    minutes_left = (deadline - time.monotonic()) / 60
    stage("slow tests", f"tools.slow_slice {seed} --minutes {minutes_left:.1f}")

    if failed:
        print(
            f"\nFAILED: {', '.join(failed)}. The command for each failure is above. "
            f"For the whole run: make explore SEED={seed} SECONDS={seconds:g}"
        )
        return 1
    print(f"\nSeed {seed} found nothing.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
