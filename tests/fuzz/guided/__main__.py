"""Fuzzes each target in tests/fuzz, guided by coverage and under the sanitizers.

A target is a module fuzz_NAME.py with a function `fuzz(data)`. It may also have `seeds()`, which
returns valid inputs to start from. build/fuzz/NAME keeps its corpus, including the inputs that have
failed. The next run tries all of them first.
"""

import argparse
import os
import re
import subprocess
import sys
from pathlib import Path

from tests.fuzz.guided.build import FOLDER, sanitized_tree
from tests.support.paths import ROOT

TARGETS = sorted(path.stem.removeprefix("fuzz_") for path in ROOT.glob("tests/fuzz/fuzz_*.py"))
HANG_SECONDS = 60
SHOWN_CHARACTERS = 4000
PROGRESS_LINE = re.compile(r"^(INFO:|#\d|\tNEW_FUNC).*\n", re.MULTILINE)


def run(name: str, options: argparse.Namespace, tree: Path, variables: dict[str, str]) -> bool:
    """Fuzzes one target, prints the outcome, and returns whether it passed."""
    corpus, log = FOLDER / name, FOLDER / f"{name}.log"
    corpus.mkdir(parents=True, exist_ok=True)
    arguments = [
        f"-max_total_time={options.seconds}",
        f"-seed={options.seed}",
        f"-timeout={HANG_SECONDS}",
        f"-artifact_prefix={corpus}/",
    ]
    with log.open("w") as output:
        status = subprocess.call(
            [sys.executable, "-m", "tests.fuzz.guided.worker", name, corpus, *arguments],
            cwd=tree,
            env=os.environ | variables,
            stdout=output,
            stderr=output,
        )
    text = log.read_text(errors="replace")
    # A run without coverage would be blind, so it counts as a failure.
    done = re.search(r"^#(\d+)\s+DONE\s+cov: (\d+)", text, re.MULTILINE)
    if status or not done:
        print(PROGRESS_LINE.sub("", text)[:SHOWN_CHARACTERS])
        print(f"{name}: FAILED, see {log}. To repeat: make fuzz-guided ARGS={name}", flush=True)
        return False
    print(f"{name}: ok, {int(done[1]):,} executions, {int(done[2]):,} edges covered", flush=True)
    return True


def main() -> int:
    parser = argparse.ArgumentParser("make fuzz-guided", description=__doc__)
    parser.add_argument("targets", nargs="*", help=f"any of {', '.join(TARGETS)}  [all]")
    parser.add_argument("--seconds", type=int, default=180, help="for each target  [180]")
    parser.add_argument("--seed", type=int, default=0, help="[0: a random one]")
    options = parser.parse_args()
    if unknown := set(options.targets) - set(TARGETS):
        parser.error(f"there is no target {unknown.pop()}: choose from {', '.join(TARGETS)}")
    with sanitized_tree() as (tree, variables):
        passed = [run(name, options, tree, variables) for name in options.targets or TARGETS]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
