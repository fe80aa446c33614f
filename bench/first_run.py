"""Times the README's two commands in a fresh clone of each commit: `make bench-first-run`.

Each clone downloads its packages again. It sees this machine's programs, including a built etcd.
The commits are measured one after the other, so a shared machine can make one seem 10% slower. To
check such a result, run tools/build.py in two fresh clones at once, each on its own core and with
KVNODE_TEST_EXT=0, and compare their CPU times.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench.harness.other_build import clone
from kvnode.base.text.phrases import READY


def time_make_run(folder: Path, env: dict[str, str]) -> float:
    """Returns the seconds until the node serves. Its default ports must be free."""
    began = time.monotonic()
    make = subprocess.Popen(["make", "run"], cwd=folder, env=env, stderr=subprocess.PIPE, text=True)
    try:
        for line in make.stderr:
            seconds = time.monotonic() - began
            print(f"{seconds:6.1f} {line}", end="", flush=True)
            if READY in line:
                return seconds
        sys.exit("`make run` failed.")
    finally:
        make.terminate()
        make.communicate()


def time_make_test(folder: Path, env: dict[str, str]) -> float:
    """Returns the seconds that the tests take, with their set-up."""
    began = time.monotonic()
    if subprocess.call(["make", "test"], cwd=folder, env=env) != 0:
        sys.exit(f"`make test` failed after {time.monotonic() - began:.0f} s.")
    return time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commits", nargs="*", default=["HEAD"], help="the first is the baseline")
    env = os.environ | {
        "PYTHON": os.path.realpath(sys.executable),
        "UV_NO_CACHE": "1",
        "PIP_NO_CACHE_DIR": "1",
        "KVNODE_LOG_FORMAT": "json",
        "MAKEFLAGS": "",  # make passes its own ARGS on in these two
        "ARGS": "",
    }
    rows = []
    for commit in parser.parse_args().commits:
        with tempfile.TemporaryDirectory() as parent:
            folder = clone(commit, Path(parent))
            rows.append((commit, time_make_run(folder, env), time_make_test(folder, env)))
    _, first_run, first_test = rows[0]
    for commit, run, test in rows:
        print(
            f"{commit}: make run {run:.0f} s ({run / first_run:.2f}), "
            f"make test {test:.0f} s ({test / first_test:.2f})"
        )


if __name__ == "__main__":
    main()
