"""Attacks each listener of a running cluster with mutated conversations.

Each attack has its own cluster of three. It fails on a process's death, a traceback, memory past
the bound, a put that stops working, or a cluster that doesn't restart. A seed and a case number fix
a case's random choices. Ports, ids, tokens and timing differ between runs.
"""

import argparse
import multiprocessing
import sys
import tempfile
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from random import Random

from tests.fuzz.cluster import requests, web, zeromq, zmtp
from tests.fuzz.cluster.target import MIB, Target
from tests.fuzz.guided.build import sanitized_tree
from tests.support.servers.node import ROOT

ATTACKS = {
    "http1": web.attack_http1,
    "http2": web.attack_http2,
    "websocket": web.attack_websocket,
    "tls": web.attack_tls,
    "native": zeromq.attack_native,
    "zmtp": zmtp.attack_zmtp,
    "peer": zeromq.attack_peer,
    "admin": requests.attack_admin,
}
CASES_PER_PUT = 100


def run(options: argparse.Namespace, checkout: Path, variables: dict[str, str], name: str) -> bool:
    """Runs one attack, prints its outcome, and returns whether the cluster survived."""
    case = options.first
    with tempfile.TemporaryDirectory(prefix="kvnode-fuzz-") as folder:
        target = Target(Path(folder), checkout, variables)
        try:
            target.start()
            end = time.monotonic() + options.seconds
            while time.monotonic() < end:
                if case % CASES_PER_PUT == 0:
                    target.check_puts()
                ATTACKS[name](Random(f"{options.seed} {name} {case}"), target)
                target.check_processes()
                case += 1
            target.check_restart()
        except Exception:
            target.close()  # this waits for the last lines of the logs
            first = max(0, case - CASES_PER_PUT)
            goal = "fuzz-sanitized" if options.sanitized else "fuzz"
            print(
                f"{name}: FAILED at case {case}. Repeat it with: make {goal} SEED={options.seed} "
                f"ARGS='{name} --first {first}'",
                *target.faults()[:1] or [traceback.format_exc()],
                sep="\n",
                flush=True,
            )
            return False
        finally:
            target.close()
    print(
        f"{name}: ok, {case - options.first} cases, largest growth of a process "
        f"{target.growth_bytes // MIB} MiB",
        flush=True,
    )
    return True


def main() -> int:
    parser = argparse.ArgumentParser("make fuzz", description=__doc__)
    parser.add_argument("attacks", nargs="*", help=f"any of {', '.join(ATTACKS)}  [all]")
    parser.add_argument("--seconds", type=float, default=600, help="of each attack  [600]")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--first", type=int, default=0, help="the number of the first case  [0]")
    parser.add_argument("--jobs", type=int, help="attacks that run side by side  [all]")
    parser.add_argument(
        "--checkout",
        type=Path,
        default=ROOT,
        help="the built checkout of kvnode to attack  [this one]",
    )
    parser.add_argument("--sanitized", action="store_true", help="attack a sanitized build instead")
    options = parser.parse_args()
    names = options.attacks or list(ATTACKS)
    if unknown := set(names) - ATTACKS.keys():
        parser.error(f"there is no attack {unknown.pop()}: choose from {', '.join(ATTACKS)}")
    context = multiprocessing.get_context("fork")
    build = sanitized_tree() if options.sanitized else nullcontext((options.checkout, {}))
    with (
        build as (checkout, variables),
        ProcessPoolExecutor(options.jobs or len(names), context) as pool,
    ):
        return 0 if all(list(pool.map(partial(run, options, checkout, variables), names))) else 1


if __name__ == "__main__":
    sys.exit(main())
