"""Uses the whole product at once while members are killed and frozen, and checks the result.

Three members with TLS and users, on slow links, serve a real kube-apiserver, a pipeline, `render`,
a continuous backup and clients of both protocols. The run fails if a response or an event was
wrong, if something crashed or stopped working, or if memory, files or descriptors keep growing.
"""

import argparse
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import pytest

from tests.soak.checks import violations
from tests.soak.evidence import Evidence
from tests.soak.run import run
from tests.support.servers.programs import program


def main() -> int:
    parser = argparse.ArgumentParser("make soak", description=__doc__)
    parser.add_argument("--seconds", type=float, default=3600, help="with faults  [3600]")
    parser.add_argument(
        "--seed", type=int, default=0, help="also sets the number of gateways: 1 + SEED mod 4  [0]"
    )
    parser.add_argument("--keep", action="store_true", help="keep the evidence after a success too")
    parser.add_argument(
        "--check", type=Path, metavar="FOLDER", help="only check the evidence of an earlier run"
    )
    options = parser.parse_args()
    if not (folder := options.check):
        try:
            program("kube-apiserver")
        except pytest.skip.Exception as error:
            parser.error(str(error))
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # so the processes are ended
        folder = Path(tempfile.mkdtemp(prefix="kvnode-soak-"))
        print(f"seed {options.seed}; logs and evidence are in {folder}", flush=True)
        run(folder, options.seconds, options.seed)
    if found := violations(Evidence(folder)):
        print("", *found, f"FAILED. To check again: make soak ARGS=--check={folder}", sep="\n")
        return 1
    if not (options.keep or options.check):
        shutil.rmtree(folder)
    print("\npassed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
